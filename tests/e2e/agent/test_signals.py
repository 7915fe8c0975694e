"""Signals during a start, SIGUSR1, the program of `rostra lock`, and the dispositions that programs inherit."""

import json
import signal
import subprocess
from pathlib import Path

import pytest

from rostra.runtime.process.signals import FATAL
from tests.support.processes import ROSTRA, Agent, Processes, eventually, gone, live_processes, new_host

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.no_fork]

#: Sends signals to its own process when the CLI imports the module of the command.
EARLY_SIGNALS = """
import os, signal, sys

class Finder:
    def find_spec(self, name, *_):
        if name == "rostra.cli.commands":
            os.kill(os.getpid(), signal.SIGHUP)
            os.kill(os.getpid(), signal.SIGUSR1)

sys.meta_path.insert(0, Finder())
"""
#: Ignores the signals that it is given, and has a child, as a shell's pipeline has.
PROGRAM = "trap '' {ignored}; sleep 600 & echo started; wait"


@pytest.fixture(scope="module")
def agent(module_processes: Processes) -> Agent:
    return module_processes.dev("signals", "-log-level=err", "-log-json", "-enable-script-checks")


@pytest.mark.parametrize("command", ["agent -server -bootstrap", "server -bootstrap", "connect proxies"])
def test_reload_during_the_imports_is_harmless(processes, tmp_path, command):
    (tmp_path / "sitecustomize.py").write_text(EARLY_SIGNALS)
    flags = [f"-bind={(host := new_host())}", f"-client={host}", f"-data-dir={processes.directory}/d"]
    process = processes.start([*ROSTRA, *command.split(), *flags], env={"PYTHONPATH": str(tmp_path)})
    eventually("it has its data directory", lambda: list((processes.directory / "d").iterdir()), 30)
    if command.startswith("agent"):
        eventually("both signals take effect", lambda: "reload" in process.log and "agent.metrics" in process.log, 30)
    assert process.popen.poll() is None


def test_sigusr1_logs_the_metrics_at_any_log_level(agent):
    def logged() -> set[str]:
        return {json.loads(line).get("name") for line in agent.process.lines if '"agent.metrics"' in line}

    gauges = {one["Name"] for one in agent.api.get("/v1/agent/metrics").json()["Gauges"]}
    agent.process.send(signal.SIGUSR1)
    eventually("all gauges are logged", lambda: gauges and gauges <= logged())


def handles_sigtstp(pid: int) -> bool:
    mask = int(Path(f"/proc/{pid}/status").read_text().partition("SigCgt:")[2].split()[0], 16)
    return bool(mask >> (signal.SIGTSTP - 1) & 1)


def holder(processes: Processes, agent: Agent, ignored: str = "USR1"):
    """Start `rostra lock` with a new key. Return its process, the processes of its program, and the key."""
    key = new_host()
    argv = [*ROSTRA, "lock", key, PROGRAM.format(ignored=ignored)]
    lock = processes.start(argv, env={"CONSUL_HTTP_ADDR": agent.api.address, "SHELL": "/bin/sh"})
    eventually("the program runs", lambda: "started" in lock.log, 30)
    return lock, lock.tree()[1:], key


@pytest.mark.parametrize("number", sorted(FATAL), ids=lambda number: number.name)
def test_lock_ends_its_program_and_releases_before_it_dies_of_a_signal(processes, agent, number):
    lock, program, key = holder(processes, agent)
    lock.send(number)
    assert lock.wait(10) == -number
    eventually("the program has ended", lambda: gone(program))
    assert not any(row.get("Session") for row in json.loads(agent.api.get(f"/v1/kv/{key}?recurse").body or "[]"))


@pytest.mark.long
def test_lock_kills_a_program_that_ignores_sigterm_before_it_dies_of_a_signal(processes, agent):
    lock, program, _ = holder(processes, agent, ignored="TERM")
    lock.send(signal.SIGSEGV)
    lock.wait(20)
    eventually("the program has ended", lambda: gone(program))


def test_all_of_the_program_gets_sigterm_if_lock_is_killed(processes, agent):
    lock, program, _ = holder(processes, agent)
    assert len(program) == 3  # with the keeper
    eventually("lock is monitoring", lambda: handles_sigtstp(lock.pid))
    lock.send(signal.SIGKILL)
    eventually("the program has ended", lambda: gone(program))


def test_program_is_suspended_and_continued_with_lock(processes, agent, tmp_path):
    def states() -> set[str]:
        return {live_processes()[pid][1] for pid in (lock.pid, int(started.read_text()))}

    started = tmp_path / "pid"
    argv = [*ROSTRA, "lock", f"-http-addr={agent.api.address}", "job", f"echo $$ >{started}; exec sleep 600"]
    # The kernel discards SIGTSTP for the leader of a new session.
    with subprocess.Popen(argv, stdin=subprocess.DEVNULL, env=processes.env, process_group=0) as lock:
        try:
            eventually("the program runs", lambda: started.read_text() and handles_sigtstp(lock.pid))
            lock.send_signal(signal.SIGTSTP)
            eventually("both are suspended", lambda: states() == {"T"})
            lock.send_signal(signal.SIGCONT)
            eventually("both continue", lambda: "T" not in states())
        finally:
            lock.send_signal(signal.SIGCONT)
            lock.terminate()


def ignore_some_signals() -> None:
    for number in (signal.SIGTERM, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM):
        signal.signal(number, signal.SIG_IGN)


def test_programs_inherit_no_ignored_or_blocked_signal(processes, tmp_path):
    def copy(name: str) -> list[str]:
        return ["cp", "/proc/self/status", str(tmp_path / name)]

    config = {
        "check": {"name": "c", "args": copy("check"), "interval": "1s"},
        "watches": [{"type": "nodes", "args": copy("handler")}],
    }
    (tmp_path / "a.json").write_text(json.dumps(config))
    flags = ("-dev", "-enable-script-checks", f"-config-file={tmp_path}/a.json")
    agent = processes.agent("a", *flags, preexec_fn=ignore_some_signals)
    eventually("the agent runs", agent.is_registered, 30)
    env = {"CONSUL_HTTP_ADDR": agent.api.address}
    processes.start([*ROSTRA, "lock", "-shell=false", "a", *copy("lock")], env=env, preexec_fn=ignore_some_signals)
    argv = [*ROSTRA, "watch", "-shell=false", "-type=nodes", *copy("watch")]
    watch = processes.start(argv, env=env, preexec_fn=ignore_some_signals)
    for name in ("check", "handler", "lock", "watch"):
        status = eventually(name, Path(tmp_path, name).read_text, 30)
        for field in ("SigIgn:", "SigBlk:"):
            mask = int(status.partition(field)[2].split()[0], 16)
            assert [number for number in signal.valid_signals() if mask >> (number - 1) & 1] == [], (name, field)
    watch.stop(signal.SIGINT)
