"""The program: flags, signals, the lifeline, what it imports and what it weighs."""

import contextlib
import json
import os
import resource
import select
import signal
import socket
import subprocess
import sys
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from rostra.connect_proxy.run import UsageError, parse_options
from rostra.connect_proxy.snapshot import Address

SRC = str(Path(__file__).parents[3] / "src")


@pytest.fixture
def start(mesh, tmp_path, eventually):
    """Starts `python -m rostra.connect_proxy` on a snapshot; (process, wait for a log line)."""
    started: list[subprocess.Popen[bytes]] = []

    def start(*flags: str, snapshot=None, ready=" proxy: ready", pass_fds=(), preexec_fn=None):
        snapshot = snapshot or mesh.snapshot("web", public=Address("127.0.0.1", 0))
        path = tmp_path / f"{len(started)}.json"
        path.write_bytes(snapshot.to_json())
        log = tmp_path / f"{len(started)}.log"
        env = {**os.environ, "PYTHONPATH": SRC}
        argv = [sys.executable, "-P", "-m", "rostra.connect_proxy", f"-snapshot={path}", *flags]
        with log.open("wb") as out:
            process = subprocess.Popen(argv, stderr=out, stdout=out, env=env, pass_fds=pass_fds, preexec_fn=preexec_fn)
        started.append(process)
        process.log = log  # type: ignore[attr-defined]
        if ready:
            eventually(lambda: ready in log.read_text() or process.poll() is not None, 15)
        return process

    yield start
    for process in started:
        process.kill()
        process.wait()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_exits_with_status_0(start, number):
    process = start("-log-level=debug")
    process.send_signal(number)
    assert process.wait(30) == 0
    assert "stopped: proxy-id=web-sidecar-proxy" in process.log.read_text()


def test_it_dies_with_its_parent_and_ignores_sigint_as_a_child(start):
    ours, theirs = socket.socketpair()
    process = start("-lifeline-fd", str(theirs.fileno()), pass_fds=(theirs.fileno(),))
    theirs.close()
    process.send_signal(signal.SIGINT)
    with pytest.raises(subprocess.TimeoutExpired):
        process.wait(0.3)
    ours.close()
    assert process.wait(60) == 0


def test_a_changed_file_is_a_new_snapshot_and_a_bad_one_is_ignored(start, mesh, tmp_path, eventually):
    process = start()
    (tmp_path / "0.json").write_text("{}")
    eventually(lambda: "snapshot file ignored" in process.log.read_text())
    (tmp_path / "0.json").write_bytes(mesh.snapshot("web").to_json())
    eventually(lambda: "listener closed" in process.log.read_text())


def test_invalid_snapshot_file_is_reported_and_fatal(start, tmp_path):
    process = start("-snapshot", str(tmp_path / "none.json"), ready="")
    assert process.wait(10) == 1
    assert "none.json" in process.log.read_text()


def test_low_descriptor_limit_is_logged(start):
    process = start(preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (128, 128)))
    assert process.log.read_text().count("low file descriptor limit: limit=128") == 1


def admin_port(process) -> int:
    line = next(x for x in process.log.read_text().splitlines() if "admin listening" in x)
    return int(line.rpartition(":")[2])


def test_the_admin_address_answers_stats_and_ready(start, eventually):
    base = f"http://127.0.0.1:{admin_port(start('-admin-addr=127.0.0.1:0'))}"
    for method in ("GET", "HEAD"):
        assert urllib.request.urlopen(urllib.request.Request(base + "/ready", method=method), timeout=60).status == 200
    stats = json.load(urllib.request.urlopen(base + "/stats", timeout=60))
    assert stats["service"] == "web"
    assert stats["inbound_open"] == 0


def test_admin_address_refuses_a_browser_under_a_foreign_name(start):
    port = admin_port(start("-admin-addr=127.0.0.1:0"))
    url = f"http://127.0.0.1:{port}/stats"
    browser = {"User-Agent": "Mozilla/5.0 (X11) Gecko/20100101"}
    foreign = {"Host": f"page.test:{port}"}
    for headers in (browser, foreign):
        with urllib.request.urlopen(urllib.request.Request(url, headers=headers), timeout=60) as reply:
            assert reply.status == 200
    with pytest.raises(urllib.error.HTTPError, match="403") as refused:
        urllib.request.urlopen(urllib.request.Request(url, headers=browser | foreign), timeout=60)
    refused.value.close()


def test_the_admin_address_answers_again_after_a_time_without_descriptors(start):
    process = start("-admin-addr=127.0.0.1:0")
    url = f"http://127.0.0.1:{admin_port(process)}/ready"
    limits = resource.prlimit(process.pid, resource.RLIMIT_NOFILE)
    resource.prlimit(process.pid, resource.RLIMIT_NOFILE, (1, limits[1]))
    with contextlib.suppress(TimeoutError):  # an accept that waits already has its descriptor
        urllib.request.urlopen(url, timeout=0.3).close()
    with pytest.raises(TimeoutError):
        urllib.request.urlopen(url, timeout=0.3)

    resource.prlimit(process.pid, resource.RLIMIT_NOFILE, limits)

    assert urllib.request.urlopen(url, timeout=20).status == 200


def test_slow_client_does_not_block_the_admin_endpoint(start):
    port = admin_port(start("-admin-addr=127.0.0.1:0"))
    with socket.create_connection(("127.0.0.1", port)) as drips, socket.create_connection(("127.0.0.1", port)) as waits:
        waits.sendall(b"GET /ready HTTP/1.1\r\n\r\n")
        for _ in range(60):
            with contextlib.suppress(OSError):
                drips.send(b"G")
            if select.select([waits], [], [], 0.3)[0]:
                break
        assert waits.recv(12, socket.MSG_DONTWAIT) == b"HTTP/1.1 200"


def test_the_admin_address_must_be_loopback(start):
    process = start("-admin-addr=0.0.0.0:0", ready="")
    assert process.wait(10) == 1
    assert "only loopback" in process.log.read_text()


def test_it_is_small_and_starts_without_the_heavy_libraries(start, eventually):
    process = start()
    resident = int(Path(f"/proc/{process.pid}/statm").read_text().split()[1]) * 4096
    assert resident < 30 << 20
    loaded = subprocess.run(
        [sys.executable, "-P", "-X", "importtime", "-m", "rostra.connect_proxy", "-h"],
        env={**os.environ, "PYTHONPATH": SRC},
        capture_output=True,
        text=True,
        check=True,
    )
    modules = {line.rpartition("|")[2].strip() for line in loaded.stderr.splitlines()}
    heavy = ("aiohttp", "asyncio", "structlog", "cryptography", "http.client", "email", "msgpack", "uvloop", "logging")
    assert not modules & set(heavy)
    assert "Usage: rostra connect proxy" in loaded.stdout


def test_flags_take_one_dash_or_two_and_either_form():
    for argv in (["-sidecar-for", "web"], ["--sidecar-for=web"], ["-sidecar-for=web"]):
        assert parse_options(argv, {}).sidecar_for == "web"


def test_the_environment_fills_in_what_flags_do_not_say():
    env = {"CONSUL_HTTP_ADDR": "10.0.0.1:8500", "CONSUL_HTTP_TOKEN": "t", "CONSUL_HTTP_SSL": "true"}
    options = parse_options(["-proxy-id=p"], env)
    assert options.http_addr == "https://10.0.0.1:8500"
    assert options.token == "t"
    assert parse_options(["-proxy-id=p"], env | {"CONSUL_HTTP_SSL": "T"}).http_addr == "https://10.0.0.1:8500"
    assert parse_options(["-proxy-id=p", "-http-addr=unix:///s", "-token=u"], env).http_addr == "unix:///s"


@pytest.mark.parametrize(
    ("argv", "told"),
    [
        ([], "one of -sidecar-for, -proxy-id and -service"),
        (["-proxy-id=a", "-sidecar-for=b"], "one of"),
        (["-proxy-id"], "flag needs an argument: -proxy-id"),
        (["-proxy-id=a", "-lifeline-fd=x"], "not a number"),
        (["-proxy-id=a", "-nonsense=1"], "flag provided but not defined: -nonsense"),
        (["-proxy-id=a", "-http_addr=1"], "not defined: -http_addr"),
        (["-proxy-id=a", "-log-level=loud"], "not one of trace"),
        (["-proxy-id=a", "-idle-timeout=-1"], "positive"),
        (["-proxy-id=a", "-upstream=db:1"], "belong to -service"),
        (["web"], "unexpected argument"),
    ],
)
def test_a_wrong_flag_is_named(argv, told):
    with pytest.raises(UsageError, match=told):
        parse_options(argv, {})
