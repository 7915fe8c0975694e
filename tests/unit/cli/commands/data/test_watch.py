"""`rostra watch`: what it asks, what it prints, and how it runs a program at each change."""

import contextlib
import json
import time
from typing import Any

import pytest

from rostra.agent.definitions.watch import read_watch
from rostra.cli.api import Client
from rostra.cli.errors import Failed
from rostra.cli.jobs.follow import watch_updates

ROWS = [{"Key": "a", "Value": "MQ==", "ModifyIndex": 7}]


def test_without_a_program_the_present_state_is_printed_once(rostra_cli: Any, agent: Any) -> None:
    agent.on("GET", "/v1/kv/a", ROWS)
    done = rostra_cli("watch", "-type=key", "-key=a", "-stale", "-datacenter=dc2")
    assert json.loads(done.out) == {**ROWS[0], "Session": ""}
    assert done.status == 0
    assert agent.asked[-1].query == {"stale": "", "dc": "dc2"}
    assert len(agent.asked) == 1
    assert rostra_cli("watch", "-type=key", "-key=none").out == "null\n"


def test_the_id_of_an_agents_service_is_given_as_its_service(rostra_cli: Any, agent: Any) -> None:
    agent.on("GET", "/v1/agent/service/web-1", {"ID": "web-1"})
    assert json.loads(rostra_cli("watch", "-type=agent_service", "-service=web-1").out) == {"ID": "web-1"}


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ((), "Watch type must be specified"),
        (("-type=keys",), '-type: "keys" must be key, keyprefix'),
        (("-type=key",), "Must specify a single key to watch"),
        (("-type=service", "-service=a", "-passingonly=x"), "Failed to parse passingonly flag"),
    ],
)
def test_invalid_watch_fails_before_any_request(rostra_cli: Any, agent: Any, words: Any, said: str) -> None:
    done = rostra_cli("watch", *words)
    assert done.status == 1
    assert done.out == ""
    assert done.err.count("\n") == 1
    assert said in done.err
    assert not agent.asked


def test_an_agent_that_does_not_answer_at_the_start_ends_the_watch(rostra_cli: Any) -> None:
    done = rostra_cli("watch", "-type=nodes", "-http-addr=127.0.0.1:1", "cat")
    assert done.status == 1
    assert done.err.startswith("cannot reach the agent at http://127.0.0.1:1")


def test_a_program_reads_the_state_and_its_index_and_ends_the_watch_by_failing(
    rostra_process: Any, agent: Any, capfd: Any
) -> None:
    agent.headers = {"X-Consul-Index": "7"}
    agent.on("GET", "/v1/kv/a", ROWS)
    address = f"-http-addr={agent.address}"
    watch = ("watch", address, "-type=key", "-key=a")
    assert rostra_process(*watch, 'cat; echo "$CONSUL_INDEX"; exit 3').wait(timeout=60) == 1
    out, err = capfd.readouterr()
    assert out == '{"Key":"a","Value":"MQ==","ModifyIndex":7,"Session":""}\n7\n'
    assert err == "Error executing handler: exit status 3\n"
    assert rostra_process(*watch, "-shell=false", "no such program").wait(timeout=60) == 1
    assert capfd.readouterr().err == "Error starting handler: no such program: No such file or directory\n"


class Scripted:
    """A client whose answers were written before; the last one ends the watch."""

    def __init__(self, *answers: Any) -> None:
        self.answers = list(answers)
        self.asked: list[Any] = []
        self.decoded = Client("").decoded

    def request(self, _method: str, _path: str, query: Any) -> Any:
        from rostra.cli.api import HttpReply

        self.asked.append(query)
        answer = self.answers.pop(0)
        if isinstance(answer, BaseException):
            raise answer
        index, value = answer
        return HttpReply(200, {"X-Consul-Index": str(index)}, json.dumps(value).encode())


class Over(Exception):
    """The script has come to its end."""


def followed(monkeypatch: pytest.MonkeyPatch, *answers: Any) -> tuple[list[Any], list[Any], list[float]]:
    """(index and value of each news, queries, pauses)"""
    pauses: list[float] = []
    monkeypatch.setattr(time, "sleep", pauses.append)
    client = Scripted(*answers, Over())
    seen: list[Any] = []
    follow = watch_updates(client, read_watch({"type": "nodes"}), lambda why, again_s: None)  # type: ignore[arg-type]
    with contextlib.suppress(Over):
        seen.extend((update.at_index, update.value) for update in follow)
    assert not client.answers
    return seen, client.asked, pauses


def test_only_changed_results_are_yielded(monkeypatch: pytest.MonkeyPatch) -> None:
    seen, asked, pauses = followed(monkeypatch, (5, ["a"]), (6, ["a"]), (6, ["a"]), (7, ["b"]))
    assert seen == [(5, ["a"]), (7, ["b"])]
    assert [query.get("index") for query in asked] == [None, "5", "6", "6", "7"]
    assert pauses == [1.0]  # only after the response that repeated its index at once


def test_lower_index_resets_the_blocking_query(monkeypatch: pytest.MonkeyPatch) -> None:
    seen, asked, _ = followed(monkeypatch, (5, ["a"]), (2, ["b"]), (2, ["b"]))
    assert seen == [(5, ["a"]), (2, ["b"])]
    assert [query.get("index") for query in asked] == [None, "5", None, "2"]


def test_failures_are_retried_with_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    seen, asked, pauses = followed(monkeypatch, (5, ["a"]), *[Failed("away")] * 10, (6, ["b"]), Failed("away"))
    assert seen == [(5, ["a"]), (6, ["b"])]
    assert [query.get("index") for query in asked[1:12]] == ["5"] * 11
    assert pauses[0] < 1 < pauses[4] < pauses[9] <= 75
    assert pauses[10] < 1


def test_changes_continue_from_a_cursor(rostra_cli: Any, agent: Any) -> None:
    words = ("watch", "-type=keyprefix", "-prefix=a/", "-changes", "-cursor=one")
    page = {"Reset": False, "Changed": ROWS, "Deleted": ["a/b"], "More": False, "Cursor": "two"}
    agent.on("GET", "/v1/rostra/changes/kv/a/", page)
    assert json.loads(rostra_cli(*words).out) == page
    assert agent.asked[-1].query == {"cursor": "one"}
    assert "-changes needs -type=keyprefix" in rostra_cli("watch", "-type=nodes", "-changes").err
