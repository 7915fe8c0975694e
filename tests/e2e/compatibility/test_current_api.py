"""What `consul_api = "1.22"` changes for checks and `force-leave`, on a real agent and across a reload."""

import json

import pytest

from tests.support.processes import Agent, eventually

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


def intervals(agent: Agent) -> dict[str, dict[str, tuple[object, object]]]:
    """Return the interval and timeout of each check, by the route that shows it."""

    def unique(pairs):
        assert len(dict(pairs)) == len(pairs)
        return dict(pairs)

    def get(path):
        return json.loads(agent.api.get(f"/v1/{path}").body, object_pairs_hook=unique)

    checks = {
        "agent/checks": get("agent/checks").values(),
        "query": get("query/q/execute")["Nodes"][0]["Checks"],
        **{path: get(path) for path in ("health/node/n", "health/checks/web", "health/state/any")},
        **{path: get(path)[0]["Checks"] for path in ("health/service/web", "health/connect/web")},
    }
    return {
        path: {one["CheckID"]: (one.get("Interval"), one.get("Timeout")) for one in found if one["ServiceID"]}
        for path, found in checks.items()
    }


def test_checks_and_force_leave_follow_the_setting(processes, tmp_path):
    file = tmp_path / "a.hcl"
    file.write_text('consul_api = "1.22"')
    agent = processes.dev("n", f"-config-file={file}")
    checks = [
        {"CheckID": "tcp", "TCP": agent.api.address, "Interval": "60s", "Timeout": "1500ms", "Status": "passing"},
        {"CheckID": "ttl", "TTL": "1h", "Status": "passing"},
    ]
    agent.api.done(
        "/v1/agent/service/register", {"Name": "web", "Port": 80, "Connect": {"Native": True}, "Checks": checks}
    )
    agent.api.request("POST", "/v1/query", {"Name": "q", "Service": {"Service": "web"}}).json()

    for _ in range(3):  # the later requests take the fast path
        found = intervals(agent)
        assert found == {path: {"tcp": ("1m0s", "1.5s"), "ttl": ("", "")} for path in found}
    done = agent.rostra("force-leave", "-prune", "n")
    assert done.status == 0
    assert "Warning: nothing was changed, because node 'n'" in done.err
    assert agent.rostra("force-leave", "unknown").status == 1
    for path, body in (("agent/service/register", {}), ("catalog/register", {"Node": "x", "Address": "127.0.0.1"})):
        service = {"Service": "ai", "AI": {"Role": "ai-agent"}}
        refused = agent.api.put(f"/v1/{path}", body | {"Service": service} if body else service)
        assert refused.status == 400
        assert "AI is not supported" in refused.text

    file.write_text('consul_api = "1.8"')
    agent.said("reload")
    without = {path: dict.fromkeys(("tcp", "ttl"), (None, None)) for path in found}
    eventually("the fields are gone", lambda: intervals(agent) == without)
    assert agent.rostra("force-leave", "n").status == 1
