"""In any environment, a process either starts or exits with one line that gives the reason."""

import base64
import os
import resource
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.marks import long_except
from tests.support.processes import ROSTRA, Agent, Processes, eventually, run
from tests.support.sandbox import has_core_dumps_disabled

pytestmark = [pytest.mark.slow, pytest.mark.e2e, pytest.mark.no_fork]

SECRET = f"-encrypt={base64.b64encode(os.urandom(32)).decode()}"


def close_all() -> None:
    for fd in (0, 1, 2):
        os.close(fd)


def close_outputs() -> None:
    os.close(1)
    os.close(2)


def full_outputs() -> None:
    full = os.open("/dev/full", os.O_WRONLY)
    os.dup2(full, 1)
    os.dup2(full, 2)


@pytest.mark.parametrize("surround", [close_all, close_outputs, full_outputs], ids=lambda f: f.__name__)
@pytest.mark.long
def test_an_agent_runs_whatever_its_standard_files_are(processes: Processes, surround: Callable[[], None]) -> None:
    agent = processes.agent("odd", "-dev", preexec_fn=surround)
    eventually("it answers", lambda: agent.api.write_key("a", "b"), 20)
    assert agent.process.stop() == 0


@pytest.mark.long
def test_paths_are_utf_8_in_every_locale(processes: Processes) -> None:
    processes.env |= {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    directory = processes.directory / "dätä"
    agent = processes.agent("c", "-server", "-bootstrap", SECRET, data_dir=directory)
    eventually("it answers", lambda: agent.api.write_key("a", "b"), 20)
    assert (directory / "server" / "raft").is_dir()


def test_non_utf8_argument_is_reported_in_one_line() -> None:
    done = subprocess.run([*ROSTRA, "agent", "-dev", b"-node=a\xff"], capture_output=True, text=True, timeout=20)
    assert done.returncode == 1
    assert done.stderr == "rostra: an argument is not UTF-8: '-node=a\\udcff'\n"


def test_development_agent_needs_no_home(processes: Processes) -> None:
    processes.env |= {"HOME": "/proc/nowhere", "XDG_STATE_HOME": ""}
    agent = processes.agent("homeless", "-dev")
    eventually("it answers", lambda: agent.api.write_key("a", "b"), 20)


def test_missing_home_is_reported_if_its_key_is_needed(processes: Processes) -> None:
    data_dir = processes.directory / "c1"
    done = processes.rostra(
        "agent", f"-data-dir={data_dir}", "-bind=127.0.0.1", HOME="/proc/nowhere", XDG_STATE_HOME=""
    )
    assert done.status == 1
    assert done.err.count("\n") == 1
    assert "local.key: cannot create this user's key for loopback clusters" in done.err
    assert "set `encrypt`, or XDG_STATE_HOME" in done.err


def few_descriptors() -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (8, 8))


def test_too_few_descriptors_are_reported_in_one_line(processes: Processes) -> None:
    agent = processes.agent("few", "-dev", preexec_fn=few_descriptors)
    assert agent.process.wait(60) == 1
    assert agent.process.log.startswith("rostra agent: 8 file descriptors are too few to start; the minimum is 64")
    assert agent.process.log.count("\n") == 1


def refused(processes: Processes, agent: Agent) -> tuple[int, list[str]]:
    """How a start ended, and what it said."""
    done = run([*ROSTRA, *agent.argv], env=processes.env)
    return done.status, [line for line in done.err.splitlines() if "[INFO]" not in line and "[WARN]" not in line]


@pytest.fixture
def stopped(processes: Processes) -> Agent:
    """A server that has lived and was stopped."""
    agent = processes.server("s1", SECRET)
    assert agent.process.stop() == 0
    return agent


@pytest.mark.long
def test_obstacle_to_the_servers_socket_is_set_aside(processes: Processes, stopped: Agent) -> None:
    assert stopped.data_dir is not None
    (stopped.data_dir / "server" / "core.sock").mkdir()
    started = processes.restart(stopped)
    eventually("the server is ready", started.is_registered, 15)
    (condition,) = started.api.get("/v1/agent/conditions").json()["Conditions"]
    assert f"{stopped.data_dir}/server/core.sock" in condition["Problem"]


@pytest.mark.skipif(os.geteuid() != 0 or shutil.which("unshare") is None, reason="needs root and unshare")
@pytest.mark.parametrize("part", long_except([".", "server/raft", "tls"], "."))
def test_read_only_file_system_is_reported_before_start(processes: Processes, stopped: Agent, part: str) -> None:
    assert stopped.data_dir is not None
    place: Path = stopped.data_dir / part
    script = 'mount --bind "$0" "$0" && mount -o remount,ro,bind "$0" && exec "$@"'
    done = run(["unshare", "-m", "sh", "-c", script, place, *ROSTRA, *stopped.argv], env=processes.env)
    assert done.status == 1
    assert done.err.count("\n") == 1
    assert "read-only file system" in done.err.lower()
    assert str(stopped.data_dir) in done.err


def test_no_process_that_holds_keys_leaves_a_core_dump(processes: Processes) -> None:
    agent = processes.agent("secret", "-dev")
    eventually("it answers", agent.answers, 20)
    agent.api.done("/v1/agent/service/register", {"Name": "web", "Port": 80, "Connect": {"SidecarService": {}}})
    proxy = eventually("the proxy runs", lambda: next(iter(agent.proxy_pids()), 0))
    pids = [agent.process.pid, agent.server_pid(), proxy]
    eventually("none may be written", lambda: all(map(has_core_dumps_disabled, pids)))
    limit = agent.said("lock", "job", "grep core /proc/self/limits")
    assert limit.strip() in Path("/proc/self/limits").read_text(), "a user's program keeps its own limit"
