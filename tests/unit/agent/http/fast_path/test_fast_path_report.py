"""When the HTTP fast path is off, the log and the API that `rostra doctor` reads say why."""

import json
from dataclasses import replace

import pytest

from rostra.agent.api.agent import info
from rostra.agent.config import Config
from rostra.agent.http.routing import Request
from rostra.runtime.observability import log


@pytest.fixture
def logged():
    lines = []
    stop_following = log.follow(lambda line: lines.append(line) if "fast path" in line else None, "info")
    yield lines
    stop_following()


async def report(api):
    return (await api.get("/v1/agent/version")).json["HTTPFastPath"]


async def test_fast_path_is_on_by_default(logged, api):
    assert api.server.fast_reads.enabled
    assert await report(api) == {"DisabledBy": [], "Problem": ""}
    assert logged == []


@pytest.mark.parametrize(
    ("changes", "setting"),
    [
        ({"rpc_rate": 100.0}, "limits.rpc_rate"),
        ({"request_limits": "enforcing", "write_rate": 100}, "limits.request_limits"),
        ({"http_block_endpoints": ("/v1/acl",)}, "http_config.block_endpoints"),
        ({"allow_write_http_from": ("127.0.0.0/8",)}, "http_config.allow_write_http_from"),
    ],
)
async def test_setting_that_turns_it_off_is_named_once(logged, api, changes, setting):
    for _ in range(2):
        api.server.follow(replace(Config(), **changes))
    assert not api.server.fast_writes.enabled
    (named,) = (await report(api))["DisabledBy"]
    assert named == setting + (" (writes only)" if api.server.fast_reads.enabled else "")
    api.server.follow(replace(Config(), request_limits="permissive", write_rate=100))
    assert api.server.fast_writes.enabled
    off, on = logged
    assert setting in off
    assert "on again" in on


async def test_report_is_not_shown_to_other_hosts(api):
    response = await info.version(Request("GET", "/v1/agent/version", {}, remote="192.0.2.1"), api.agent)
    assert "HTTPFastPath" not in json.loads(response.body)
