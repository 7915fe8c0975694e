"""The API request of each watch type, and the errors for invalid parameters."""

from typing import Any

import pytest

from rostra.agent.definitions.schema import WATCH
from rostra.agent.definitions.watch import TYPES, handler_problem, read_watch

ASKED: list[tuple[dict[str, Any], str, dict[str, Any]]] = [
    ({"type": "key", "key": "a/b"}, "kv a/b", {}),
    ({"type": "keyprefix", "prefix": "a/"}, "kv a/", {"recurse": ""}),
    ({"type": "services"}, "catalog services", {}),
    ({"type": "nodes"}, "catalog nodes", {}),
    ({"type": "service", "service": "web"}, "health service web", {"tag": [], "passing": None}),
    ({"type": "service", "service": "web", "tag": ["a", "b"], "passingonly": True}, "health service web",
     {"tag": ["a", "b"], "passing": "1"}),
    ({"type": "checks"}, "health state any", {}),
    ({"type": "checks", "state": "critical"}, "health state critical", {}),
    ({"type": "checks", "service": "web"}, "health checks web", {}),
    ({"type": "event"}, "event list", {"name": None}),
    ({"type": "event", "name": "deploy"}, "event list", {"name": "deploy"}),
    ({"type": "connect_roots"}, "agent connect ca roots", {}),
    ({"type": "connect_leaf", "service": "web"}, "agent connect ca leaf web", {}),
    ({"type": "agent_service", "service_id": "web-1"}, "agent service web-1", {}),
]  # fmt: skip


@pytest.mark.parametrize(("given", "path", "query"), ASKED)
def test_each_watch_type_builds_its_query(given: dict[str, Any], path: str, query: dict[str, Any]) -> None:
    watch = read_watch(given)
    assert " ".join(watch.parts) == path
    assert watch.query == query


def test_every_watch_type_is_tested_and_documented() -> None:
    assert {given["type"] for given, _, _ in ASKED} == set(TYPES)
    assert all(f"`{name}`" in WATCH.in_files["type"].help for name in TYPES)


@pytest.mark.parametrize(
    ("given", "problem"),
    [
        ({}, "Watch type must be specified"),
        ({"type": "keys"}, "Unsupported watch type: keys; the types are key, keyprefix"),
        ({"type": "key"}, "Must specify a single key to watch"),
        ({"type": "service", "service": ""}, "Must specify a single service to watch"),
        (
            {"type": "nodes", "service": "a", "key": "b"},
            r"Invalid parameters: \[key service\]; type nodes takes filter",
        ),
        ({"type": "checks", "service": "a", "state": "passing"}, "Cannot specify service and state"),
    ],
)
def test_invalid_watch_parameters_are_refused(given: dict[str, Any], problem: str) -> None:
    with pytest.raises(ValueError, match=problem):
        read_watch(given)


def test_a_key_is_shown_alone_and_with_its_session() -> None:
    row = {"Key": "a", "Value": "MQ=="}
    assert read_watch({"type": "key", "key": "a"}).shown([row]) == {**row, "Session": ""}
    assert read_watch({"type": "keyprefix", "prefix": "a"}).shown([row]) == [{**row, "Session": ""}]
    assert read_watch({"type": "key", "key": "a"}).shown(None) is None


@pytest.mark.parametrize(
    ("given", "problem"),
    [
        ({}, "Must define a watch handler"),
        ({"args": ["x"]}, ""),
        ({"handler": "x"}, ""),
        ({"args": ["x"], "handler": "x"}, "Only one watch handler allowed"),
        ({"args": ["x"], "handler_type": "http"}, "requires 'http_handler_config'"),
        ({"args": ["x"], "http_handler_config": {"path": "http://x"}}, "Only one watch handler allowed"),
        ({"handler_type": "ftp", "args": ["x"]}, "Handler type 'ftp' not recognized"),
        ({"handler_type": "http"}, "requires 'http_handler_config'"),
        ({"handler_type": "http", "http_handler_config": {"path": "x"}}, "http:// or https://"),
        ({"handler_type": "http", "http_handler_config": {"path": "https://x"}}, ""),
        ({"http_handler_config": {"path": "https://x"}}, "handler_type"),
    ],
)
def test_a_watch_of_a_file_needs_one_handler(given: dict[str, Any], problem: str) -> None:
    found = handler_problem(given)
    assert problem in found
    assert bool(problem) == bool(found)
