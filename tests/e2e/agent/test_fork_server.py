"""The `processes` fixture forks plain agents (`tests/support/fork_server.py`), which must look like any other."""

import os
import signal
from pathlib import Path

import pytest

from tests.support.fork_server import Forked
from tests.support.processes import Agent, Processes, command_line, eventually

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


def seen_from_outside(agent: Agent) -> dict[str, object]:
    pid = agent.process.pid
    proc = Path(f"/proc/{pid}")
    status = dict(line.split(":", 1) for line in (proc / "status").read_text().splitlines())
    return {
        "status": [status[name] for name in ("Name", "Umask", "PPid", "Uid", "SigIgn", "SigCgt")],
        "leads": (os.getpgid(pid) == pid, os.getsid(pid) == pid),
        "command": command_line(pid),
        "limits": (proc / "limits").read_text(),
        "links": [os.readlink(proc / name) for name in ("cwd", "exe", "fd/0")],
        "writes to its log": [(proc / name).samefile(agent.process.log_path) for name in ("fd/1", "fd/2")],
        "environment": set(Path(f"/proc/{agent.server_pid()}/environ").read_bytes().split(b"\0")),
    }


def test_forked_agent_looks_like_its_successor_which_is_not_forked(processes: Processes) -> None:
    agent = processes.dev()
    assert isinstance(agent.process.popen, Forked)
    forked = seen_from_outside(agent)
    assert agent.process.stop() == 0
    assert processes.left() == []

    agent = processes.dev(host=agent.host, ports=agent.ports)
    assert not isinstance(agent.process.popen, Forked)
    assert seen_from_outside(agent) == forked


def test_forked_agent_reports_its_error_and_exit_status(processes: Processes) -> None:
    agent = processes.agent("wrong", "-no-such-flag")
    assert agent.process.wait(10) == 1
    assert "-no-such-flag" in agent.process.log


def test_cpu_time_of_a_killed_forked_agent_is_added_to_this_process(processes: Processes) -> None:
    agent = processes.agent("killed", f"-data-dir={processes.directory}/data")
    eventually("it runs", lambda: "agent is running" in agent.process.log)
    before = sum(os.times()[2:4])
    assert agent.process.stop(signal.SIGKILL) == -signal.SIGKILL
    assert sum(os.times()[2:4]) > before


def test_agent_with_a_special_environment_is_not_forked(processes: Processes) -> None:
    agent = processes.agent("special", "-no-such-flag", env={"PYTHONHASHSEED": "1"})
    assert not isinstance(agent.process.popen, Forked)
