"""An event handler gets each event once, and none from before its agent started."""

import json
import os
import signal

import pytest

from tests.support.processes import ROSTRA, command_line, descendants, eventually

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


def runs(file):
    """Return the event names of each run of a handler that appends its input to `file`."""
    lines = file.read_text().splitlines() if file.exists() else []
    return [[event["Name"] for event in json.loads(line)] for line in lines]


def wait_for_runs(file, expected):
    eventually(f"the handler has run {len(expected)} times", lambda: len(runs(file)) >= len(expected), 30)
    assert runs(file) == expected


def test_each_event_is_delivered_once(processes, tmp_path):
    seen = tmp_path / "seen"
    seen_by_command = tmp_path / "seen-by-command"
    config = tmp_path / "agent.json"
    config.write_text(json.dumps({"watches": [{"type": "event", "handler": f"cat >> {seen}"}]}))
    agent = processes.server("s1", f"-config-file={config}")
    expected = []

    def next_run_gets(*names):
        expected.append(list(names))
        wait_for_runs(seen, expected)

    next_run_gets()
    for name in ("first", "second"):
        agent.api.put(f"/v1/event/fire/{name}")
        next_run_gets(name)

    config.write_text(json.dumps({"watches": [{"type": "event", "handler": f"exec cat >> {seen}"}]}))
    agent.api.put("/v1/agent/reload")
    next_run_gets()

    (runner,) = (pid for pid in descendants(agent.process.pid) if "jobs.handlers" in command_line(pid))
    os.kill(runner, signal.SIGSTOP)
    agent.api.put("/v1/event/fire/missed")
    os.kill(runner, signal.SIGKILL)
    next_run_gets("missed")

    agent.process.stop()
    agent = processes.restart(agent)
    next_run_gets()
    processes.start([*ROSTRA, "watch", f"-http-addr={agent.api.address}", "-type=event", f"cat >> {seen_by_command}"])
    wait_for_runs(seen_by_command, [[]])
    agent.api.put("/v1/event/fire/third")
    next_run_gets("third")
    wait_for_runs(seen_by_command, [[], ["third"]])


def test_edited_watch_finishes_its_handler_and_keeps_its_pending_events(processes, tmp_path):
    started, finished, other, hold, config = (tmp_path / name for name in ("started", "end", "other", "hold", "a.json"))
    script = f'read -r x; echo "$x" >> {started}; while [ -e {hold} ]; do sleep 0.1; done; echo "$x" >> {finished}'
    watches = [
        {"type": "event", "name": "slow", "handler": script},
        {"type": "event", "name": "other", "handler": f"cat >> {other}"},
    ]
    config.write_text(json.dumps({"watches": watches}))
    agent = processes.dev("dev", f"-config-file={config}")
    wait_for_runs(finished, [[]])
    wait_for_runs(other, [[]])
    hold.touch()
    agent.api.put("/v1/event/fire/slow")
    wait_for_runs(started, [[], ["slow"]])
    agent.api.put("/v1/event/fire/slow")
    agent.api.put("/v1/event/fire/other")
    wait_for_runs(other, [[], ["other"]])

    watches[0]["token"] = "rotated"
    config.write_text(json.dumps({"watches": watches}))
    agent.api.done("/v1/agent/reload")
    hold.unlink()

    wait_for_runs(other, [[], ["other"], []])
    eventually("both events are handled", lambda: runs(finished).count(["slow"]) == 2)
