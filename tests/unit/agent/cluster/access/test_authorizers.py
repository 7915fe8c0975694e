"""Authorization of the requests that an agent serves itself, including while no server is reachable."""

from typing import Any

import pytest

from rostra.agent.cluster.access.authorizers import AgentAuthorizers
from rostra.wire.caller import Caller
from rostra.wire.errors import Denied, NoLeader

TOLD = {"who": "token", "grants": [("service", "web", False, "write")], "default_allow": False, "lists_keys": False}


class Servers:
    """They know one token, until they are gone."""

    is_there = True

    def on_invalidated(self, callback: Any) -> None:
        pass

    def barrier_now(self, mode: str, *, only_permissions: bool) -> None:
        return None

    async def barrier(self, mode: str) -> None:
        if not self.is_there:
            raise NoLeader

    async def call(self, kind: str, args: dict[str, Any], *, caller: Caller, timeout_s: float) -> Any:
        if not self.is_there:
            raise NoLeader
        if caller.token != "known":
            raise Denied("ACL not found")
        return TOLD


@pytest.mark.parametrize("policy", ["extend-cache", "async-cache"])
async def test_last_known_permissions_apply_without_servers(policy: str) -> None:
    servers = Servers()
    rights = AgentAuthorizers(servers, policy)  # type: ignore[arg-type]
    assert (await rights(Caller("known"))).can.service_write("web")
    servers.is_there = False
    can = (await rights(Caller("known"))).can
    assert can.service_write("web") is True
    assert can.service_write("db") is False
    with pytest.raises(NoLeader):
        await rights(Caller("new"))


async def test_the_down_policy_may_deny_or_allow_everything_instead() -> None:
    servers = Servers()
    strict = AgentAuthorizers(servers, "deny")  # type: ignore[arg-type]
    open_ = AgentAuthorizers(servers, "allow")  # type: ignore[arg-type]
    assert not (await strict(Caller("known"))).can.service_write("db")
    assert not (await open_(Caller("known"))).can.service_write("db")
    servers.is_there = False
    with pytest.raises(Denied, match=r"acl\.down_policy"):
        await strict(Caller("known"))
    assert (await open_(Caller("new"))).can.service_write("db")


async def test_a_server_without_a_leader_cannot_say_that_a_token_does_not_exist() -> None:
    class Lagging(Servers):
        async def call(self, kind: str, args: dict[str, Any], *, caller: Caller, timeout_s: float) -> Any:
            raise Denied("ACL not found")

    servers = Lagging()
    rights = AgentAuthorizers(servers)  # type: ignore[arg-type]
    with pytest.raises(Denied):
        await rights(Caller("new"))
    servers.is_there = False
    with pytest.raises(NoLeader):
        await rights(Caller("new"))
