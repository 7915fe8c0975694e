"""An agent runs the handlers of its `watches`, and what `rostra exec` asks for; Consul's own program may ask, too."""

import json
import os
import signal
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.support.processes import (
    ROSTRA,
    Agent,
    HealthPage,
    Processes,
    command_line,
    descendants,
    eventually,
    is_alive,
    new_host,
    run,
)

CONSUL = os.environ.get("ROSTRA_CONSUL_BIN", "")
#: Ours waits no longer than until all nodes have ended.
PATIENT = "-wait=60s"
pytestmark = [pytest.mark.slow, pytest.mark.e2e]


@pytest.fixture(scope="module")
def page() -> Iterator[HealthPage]:
    page = HealthPage(new_host())
    yield page
    page.close()


@pytest.fixture(scope="module")
def seen(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the handler's recorded input: an index and a line of JSON for each call."""
    return tmp_path_factory.mktemp("watch") / "seen"


@pytest.fixture(scope="module")
def agent(module_processes: Processes, page: HealthPage, seen: Path) -> Agent:
    watches = [
        {"type": "key", "key": "a/b", "args": ["sh", "-c", f"echo $CONSUL_INDEX >> {seen}; cat >> {seen}"]},
        {"type": "services", "handler_type": "http", "http_handler_config": {"path": page.url, "header": {"X-A": "b"}}},
        {"type": "event", "name": "fail", "handler": 'echo "told $0"; exit 3'},
    ]
    file = seen.parent / "agent.json"
    file.write_text(json.dumps({"watches": watches, "disable_remote_exec": False}))
    agent = module_processes.dev("w1", f"-config-file={file}", "-log-level=debug")
    wait_until_it_takes_jobs(agent)
    return agent


def jobs_refused(agent: Agent) -> int:
    log = agent.process.log
    return log.count("remote command did not finish") + log.count("its caller is gone")


def wait_until_it_takes_jobs(agent: Agent) -> None:
    """The program that runs them starts after the agent, and passes over what was fired before its first look."""
    before = jobs_refused(agent)
    eventually(
        "it hears of jobs", lambda: agent.api.put("/v1/event/fire/_rexec") and jobs_refused(agent) > before, 20, 0.1
    )


def running(agent: Agent, line: str) -> list[int]:
    """Processes below this agent with `line` in their command lines."""
    return [pid for pid in descendants(agent.process.pid) if line in command_line(pid)]


def test_script_handler_gets_each_change_and_its_index(agent: Agent, seen: Path) -> None:
    eventually("it was told at the start", lambda: seen.read_text().endswith("null\n"))
    agent.said("kv", "put", "a/b", "1")
    eventually("it was told of the key", lambda: '"Value":"MQ=="' in seen.read_text())
    index, row = seen.read_text().splitlines()[-2:]
    assert json.loads(row) == {**agent.api.get("/v1/kv/a/b").json()[0], "Session": ""}
    assert int(index) == json.loads(row)["ModifyIndex"]


def test_http_handler_gets_each_change_by_post(agent: Agent, page: HealthPage) -> None:
    agent.said("services", "register", "-name=posted")
    eventually("it was told of the service", lambda: b"posted" in page.posted[-1][1])
    headers, body = page.posted[-1]
    assert json.loads(body) == agent.api.get("/v1/catalog/services").json()
    assert headers["X-A"] == "b"
    assert headers["Content-Type"] == "application/json"
    assert int(headers["X-Consul-Index"]) > 1


def test_http_handler_error_status_is_logged(agent: Agent, page: HealthPage) -> None:
    page.status = 500
    agent.said("services", "register", "-name=refused")
    failed = 'watch handler failed: watch=services reason="500 Internal Server Error" output="ok\\n"'
    eventually("it is told", lambda: failed in agent.process.log)
    page.status = 200


def test_failing_handler_is_logged_and_the_watch_continues(agent: Agent) -> None:
    failed = 'watch handler failed: watch=event reason="exit status 3" output="told '
    before = agent.process.log.count(failed)

    def is_told(line: str, times: int) -> bool:
        return agent.process.log.count(line) >= times

    for number in (1, 2):
        agent.said("event", "-name=fail")
        eventually("its failure was told", partial(is_told, failed, before + number))


def test_handler_runner_is_restarted(agent: Agent, seen: Path) -> None:
    (pid,) = running(agent, "handlers")
    size = seen.stat().st_size
    os.kill(pid, signal.SIGKILL)
    eventually("its successor tells the handler again", lambda: seen.stat().st_size > size, 20)
    assert pid not in running(agent, "handlers")
    wait_until_it_takes_jobs(agent)


def test_exec_runs_a_command_and_shows_what_it_writes(agent: Agent) -> None:
    done = agent.rostra("exec", PATIENT, "printf 'a\\nb'; echo c >&2; exit 3")
    told = "    w1: a\n    w1: bc\n==> w1: finished with exit code 3\n1 / 1 node(s) completed / acknowledged\n"
    assert done.status == 2
    assert done.out == told
    assert done.err == ""
    script = agent.rostra("exec", PATIENT, "-verbose", "-", stdin=b"#!/bin/sh\necho $0\n")
    assert script.status == 0
    assert "==> w1: acknowledged\n" in script.out
    assert "/rexec" in script.out
    missing = agent.rostra("exec", PATIENT, "-shell=false", "no such program")
    assert missing.status == 2
    assert "w1: cannot start no such program: No such file" in missing.out
    assert agent.api.get("/v1/kv/_rexec?keys").status == 404
    assert agent.api.get("/v1/session/list").json() == []
    assert "_rexec" not in {event["Name"] for event in agent.api.get("/v1/event/list").json()}


def test_invalid_exec_job_is_logged_and_ignored(agent: Agent) -> None:
    programs = running(agent, "rostra.cli.jobs.handlers")
    before = jobs_refused(agent)
    agent.said("kv", "put", "x/1/job", '{"Wait": 1, "Args": 5}')
    agent.said("kv", "put", "x/2/job", '{"Wait": "1"}')

    def are_told(count: int) -> bool:
        return jobs_refused(agent) >= before + count

    payloads: list[Any] = [b"", [], *({"Prefix": "x", "Session": session} for session in range(3))]
    for number, payload in enumerate(payloads, 1):
        agent.api.put("/v1/event/fire/_rexec", payload)
        eventually(f"{payload!r} is told", partial(are_told, number))
    assert running(agent, "rostra.cli.jobs.handlers") == programs
    agent.said("kv", "delete", "-recurse", "x")


def test_exec_gives_a_hint_if_no_node_responds(agent: Agent) -> None:
    done = agent.rostra("exec", "-node=nobody", "-wait=100ms", "true")
    assert done.status == 0
    assert done.out == "0 / 0 node(s) completed / acknowledged\n"
    assert "disable_remote_exec = false" in done.err
    wrong = agent.rostra("exec", "-node=((", "true")
    assert wrong.status == 1
    assert wrong.err.count("\n") == 1
    assert "Invalid node filter" in wrong.err


def test_remote_command_ends_with_its_caller(agent: Agent, module_processes: Processes) -> None:
    asking = module_processes.start([*ROSTRA, "exec", f"-http-addr={agent.api.address}", "-verbose", "exec sleep 4321"])
    (pid,) = eventually("it runs", lambda: running(agent, "sleep 4321"))
    asking.stop(signal.SIGINT)
    eventually("it has ended", lambda: not is_alive(pid))
    eventually("the log says why", lambda: "its caller is gone" in agent.process.log)


@pytest.mark.skipif(not CONSUL, reason="ROSTRA_CONSUL_BIN names no consul binary")
def test_the_real_consul_executes_commands_and_watches_here(agent: Agent) -> None:
    env = {**agent.env, "CONSUL_HTTP_ADDR": agent.api.address}
    done = run([CONSUL, "exec", "echo a; exit 3"], env=env)
    assert done.status == 2
    # Where one list brings both, Consul prints them in the order of their keys: the end comes before the output.
    assert {"    w1: a", "==> w1: finished with exit code 3"} <= set(done.out.splitlines())
    assert done.out.endswith("1 / 1 node(s) completed / acknowledged\n")
    agent.said("kv", "put", "theirs", "1")
    for words in (
        "-type=key -key=theirs",
        "-type=keyprefix -prefix=the",
        "-type=services",
        "-type=nodes",
        "-type=event",
    ):
        theirs = run([CONSUL, "watch", *words.split()], env=env)
        ours = agent.rostra("watch", *words.split())
        assert json.loads(theirs.out) == json.loads(ours.out)


@pytest.mark.long
def test_a_handler_ends_with_the_agent(processes: Processes) -> None:
    agent = processes.dev("w2", '-hcl=watches { type = "nodes" args = ["sleep", "4322"] }')
    (pid,) = eventually("it runs", lambda: running(agent, "sleep 4322"))
    assert agent.process.stop() == 0
    assert not is_alive(pid)


@pytest.mark.long
def test_jobs_are_taken_as_soon_as_the_default_token_is_set(processes: Processes, tmp_path: Path) -> None:
    acl = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": "root"}}
    started = tmp_path / "started"
    watches = [{"type": "event", "name": "none", "args": ["touch", str(started)]}]
    file = tmp_path / "agent.json"
    file.write_text(json.dumps({"acl": acl, "watches": watches, "disable_remote_exec": False}))
    agent = processes.agent("w2", "-dev", f"-config-file={file}")
    eventually("the handlers' queries have begun", started.exists)
    started.unlink()

    eventually("the token is set", lambda: agent.said("acl", "set-agent-token", "-token=root", "default", "root"))

    eventually("the queries have begun again", started.exists)
    wait_until_it_takes_jobs(agent)
