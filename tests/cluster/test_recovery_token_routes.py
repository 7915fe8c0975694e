"""Routes that the agent grants to `acl.tokens.agent_recovery`, although the servers do not know that token."""

import asyncio
from contextlib import aclosing
from types import SimpleNamespace

from rostra.agent.api.agent import monitor
from rostra.agent.cluster.access.authorizers import with_recovery_token
from rostra.wire.caller import Caller
from rostra.wire.errors import Denied
from rostra.wire.reasons import Reason
from tests.support.acl_cluster import MANAGEMENT_TOKEN, acl_cluster


async def test_members_are_listed_with_the_agents_own_token(tmp_path):
    async with acl_cluster(tmp_path) as (_, (api,)):
        agent = api.agent
        authorize = with_recovery_token(agent.authorize, "s1", lambda: agent.tokens.recovery)
        object.__setattr__(agent, "authorize", authorize)  # the agent is frozen
        await agent.tokens.give("agent_recovery", "rescue")
        await agent.tokens.give("agent", MANAGEMENT_TOKEN)
        reply = await api.call("GET", "/v1/agent/members", None, {"X-Consul-Token": "rescue"})
        assert reply.status == 200, reply.text
        assert [member["Name"] for member in reply.json] == ["s1"]
        assert (await api.call("GET", "/v1/agent/members", None, {"X-Consul-Token": "other"})).status == 403
        assert (await api.call("GET", "/v1/agent/members")).json == []


async def test_monitor_says_that_the_server_process_refuses_the_token():
    async def download(*args, **kwargs):
        raise Denied("ACL not found", Reason.UNKNOWN_TOKEN)
        yield b""

    agent = SimpleNamespace(server_process=object(), servers=SimpleNamespace(download=download))
    async with aclosing(monitor._lines(agent, "warn", False, Caller("rescue"))) as lines, asyncio.timeout(30):
        await anext(lines)
        assert b"only the agent's log" in await anext(lines)
