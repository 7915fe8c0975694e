"""Notifications to a systemd that does not read its socket, and the OOM policy of the units."""

import os
import re
import socket
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

REPO = Path(__file__).parents[4]
HANG_S = 30


@contextmanager
def stalled(tmp_path, program):
    """Run `program` while systemd's queue is full. Yield the process, and a function that returns the next message."""
    path = str(tmp_path / "notify")

    def receive():
        while (message := socket.recv_fds(manager, 4096, 1))[0] == b"filler":
            pass
        return message[0].decode(), message[1]

    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(path)
        manager.settimeout(HANG_S)
        with suppress(BlockingIOError):
            while True:
                with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sender:
                    sender.sendto(b"filler", path)
        # The alarm ends a program that blocks.
        imports = f"import os, signal, sys; signal.alarm({HANG_S}); from rostra.runtime.process import systemd\n"
        environment = {**os.environ, "NOTIFY_SOCKET": path, "WATCHDOG_USEC": "1000"}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen([sys.executable, "-c", imports + program], env=environment, **pipes) as process:
            try:
                yield process, receive
            finally:
                process.kill()


def test_event_loop_runs_while_systemd_is_stalled_and_pings_do_not_pile_up(tmp_path):
    program = """
import asyncio
async def main():
    attempts = asyncio.Queue()
    def tell(state, real=systemd._tell):
        real(state)
        attempts.put_nowait(state)
    systemd._tell = tell
    watchdog = asyncio.create_task(systemd.run_watchdog())
    for _ in range(20):
        await attempts.get()
    systemd.ready()
    print(flush=True)
    sys.stdin.read()
asyncio.run(main())
"""
    with stalled(tmp_path, program) as (process, receive):
        assert process.stdout.readline()
        pings = list(iter(lambda: receive()[0], "READY=1"))
    assert pings in (["WATCHDOG=1"], ["WATCHDOG=1"] * 2)


def test_messages_and_descriptors_arrive_in_order_although_the_process_is_exiting(tmp_path):
    program = """
systemd.DRAIN_S = 60
reader, writer = os.pipe()
os.write(writer, b"kept")
systemd.ready()
systemd.store_fd("pipe", reader)
os.close(reader)
systemd.stopping()
print(flush=True)
"""
    with stalled(tmp_path, program) as (process, receive):
        assert process.stdout.readline()
        messages = [receive() for _ in range(3)]
        assert process.wait(HANG_S) == 0
    assert [text for text, _ in messages] == ["READY=1", "FDSTORE=1\nFDNAME=pipe", "STOPPING=1"]
    with open(messages[1][1][0], "rb") as stored:
        assert stored.read() == b"kept"


def test_newest_message_is_kept_if_too_many_wait(tmp_path):
    program = "for n in range(1000): systemd.ready(str(n))\nprint(flush=True)\nsys.stdin.read()"
    with stalled(tmp_path, program) as (process, receive):
        assert process.stdout.readline()
        earlier = list(iter(lambda: receive()[0], "READY=1\nSTATUS=999"))
    assert len(earlier) <= 256


@pytest.mark.parametrize("ending", ["", "systemd.prepare_exec()"])
def test_process_exits_although_systemd_stays_stalled(tmp_path, ending):
    with stalled(tmp_path, f"systemd.DRAIN_S = 0.01\nsystemd.stopping()\n{ending}") as (process, _):
        assert process.wait(HANG_S) == 0


def test_oom_kill_of_a_child_stops_no_unit():
    files = [path for root in ("cli", "deploy", "docs") for path in (REPO / root).rglob("*")]
    sources = {path: path.read_text() for path in files if path.suffix in (".py", ".j2", ".md", ".service")}
    sections = [
        (path.name, section)
        for path, text in sources.items()
        for section in re.findall(r"\[Service\]\n(.*?)(?:\[Install\]|```|\Z)", text, re.DOTALL)
        if "ExecStart=" in section and "Type=oneshot" not in section
    ]
    assert len(sections) >= 8
    assert [name for name, section in sections if "OOMPolicy=continue\n" not in section] == []


@pytest.mark.parametrize(
    ("limit", "status"),
    [("systemd.limit_watchdog(lambda: 0.01)", 1), ("systemd.exit_within(0.01)", 1), ("pass", 0)],
    ids=["limited watchdog", "deadline", "no limit"],
)
def test_process_with_a_limit_ends_itself_if_systemd_does_not(tmp_path, limit, status):
    program = f"""
import asyncio, signal
async def main():
    watchdog = asyncio.create_task(systemd.run_watchdog())
    await asyncio.sleep(0)
    {limit}
    if {status}:
        signal.pause()
asyncio.run(main())
"""
    with stalled(tmp_path, program) as (process, _):
        assert process.wait(30) == status
