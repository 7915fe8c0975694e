"""The servers select by check status and node metadata, and count."""

import asyncio

import pytest

from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.acl.rules import read_rules
from rostra.server.state.discovery.catalog import Deregister, Register
from tests.support.waiting import eventually

BY_META = [
    f"/v1/{path}?node-meta=rack:r1&node-meta=zone:a"
    for path in (
        "catalog/nodes",
        "catalog/services",
        "catalog/service/web",
        "catalog/connect/web",
        "health/service/web",
        "health/connect/web",
        "health/checks/web",
        "health/state/any",
        "health/state/critical",
    )
]
SELECTIVE = [*BY_META, f"{BY_META[1]}&filter=ServicePort==0", "/v1/health/state/critical", "/v1/operator/usage"]


def node(number, rack, **more):
    return Register(f"n{number}", "10.0.0.1", node_meta={"rack": f"r{rack}", "zone": "a"}, **more)


@pytest.fixture(autouse=True)
def catalog(api):
    for number in range(10):
        service = {"id": "w", "name": "web", "tags": (f"n{number}",), "native": True}
        check = {
            "id": "c",
            "service_id": "w",
            "status": {1: "critical", 2: "critical", 3: "warning"}.get(number, "passing"),
        }
        api.servers.apply(node(number, number, service=service, checks=(check,)))
    api.servers.apply(Deregister("n9"))


@pytest.mark.parametrize("hidden", [{}, {"node": "n1"}, {"service": "web"}])
async def test_selection_leaves_out_what_the_token_may_not_read(api, hidden):
    rules = read_rules({kind: {name: {"policy": "deny"}} for kind, name in hidden.items()})
    api.servers.reader = PolicyAuthorizer(rules.grants, default_allow=True)
    assert (await api.get(BY_META[1])).json == ({} if hidden else {"web": ["n1"]})
    for path in ("/v1/health/service/web", "/v1/health/state/any"):
        assert ('"n1"' in (await api.get(f"{path}?node-meta=rack:r1")).text) == (not hidden)


async def test_only_the_selected_rows_are_sent(api, monkeypatch):
    read = api.servers.read
    sent = []

    async def counted(query, **more):
        answer = await read(query, **more)
        sent.append(len(answer.rows))
        return answer

    monkeypatch.setattr(api.servers, "read", counted)
    for path in SELECTIVE:
        assert (await api.get(path)).json
        assert max(sent) <= 2, path


@pytest.mark.parametrize("path", BY_META)
async def test_blocking_query_follows_a_change_of_metadata(api, path):
    reply = await api.get(path)
    for rack, is_selected in ((1, True), (2, False)):
        waiting = asyncio.create_task(api.get(f"{path}&index={reply.index}"))
        await eventually(lambda: any(one.held and one.is_ready for one in api.agent.results._lives.values()))
        api.servers.apply(node(2, rack))
        reply = await waiting
        assert ('"n2"' in reply.text) == is_selected
