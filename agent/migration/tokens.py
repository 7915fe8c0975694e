"""The two ACL tokens of an attached host: its own, and Consul's default token.

The **host token** reads Consul's agent, and registers the copies in Rostra. It belongs to the migration, so no rotation
of the operator's tokens affects health. Neither token is used before both clusters know it.
"""

import asyncio
import time
import uuid
from collections.abc import Awaitable, Callable
from contextlib import suppress

from rostra.agent.context import Agent
from rostra.agent.http.routing import Request
from rostra.agent.migration.attachment import Attachment
from rostra.agent.migration.consul import ConsulAgent
from rostra.agent.migration.home import Phases
from rostra.mesh.fields import Json
from rostra.mesh.gateways import MESH
from rostra.runtime import fast_json
from rostra.runtime.migration.host_policies import GATEWAY_POLICY, HOST_POLICY, RULES
from rostra.server.state.access.acl import ANONYMOUS_SECRET, MANAGEMENT, Policies, PolicyRow, SetPolicy, SetToken
from rostra.server.state.engine.rows import read_row
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Conflict, Denied, RostraError
from rostra.wire.methods.acl import ACL_TOKEN

#: How long the leader may take to copy a new token to the other cluster.
HOST_TOKEN_COPY_S = 20.0
DEFAULT_TOKEN_COPY_S = 7.0
POLL_S = 0.2
_DESCRIPTION = "Rostra's live migration needs this, and deletes it when it ends"


async def is_management(consul: ConsulAgent) -> bool:
    """Return whether `consul` uses a management token. Raises RostraError."""
    policies = (await consul.read("/v1/acl/token/self")).get("Policies") or ()
    return any(policy["ID"] == MANAGEMENT for policy in policies)


class HostToken:
    def __init__(self, agent: Agent, secret: str) -> None:
        self._agent = agent
        self._secret = secret  # the latest one, so that a retry creates no further token
        self._is_being_copied = False

    async def obtain(self, consul: ConsulAgent, management: str) -> str:
        """Return the host token, and create it if needed. `consul` uses the token `management`. Raises RostraError."""
        if self._agent.authorize is None:
            return ""
        services = await consul.read("/v1/agent/services")
        names = {HOST_POLICY, *(GATEWAY_POLICY for one in services.values() if one.get("Kind") == MESH)}
        if not self._is_being_copied:
            present = await _in_consul(consul, self._secret) if self._secret else {}
            if names != {link["Name"] for link in present.get("Policies") or ()}:
                await self._create(consul, management, names)
        self._is_being_copied = True
        until = time.monotonic() + HOST_TOKEN_COPY_S
        while time.monotonic() < until:
            known = (bool(await _in_consul(consul, self._secret)), await _is_in_rostra(self._agent, self._secret))
            self._is_being_copied = any(known) and not all(known)
            if all(known):
                return self._secret
            await asyncio.sleep(POLL_S)
        raise Conflict("this host's new token was not copied to the other cluster: see `rostra migrate status`")

    async def _create(self, consul: ConsulAgent, management: str, names: set[str]) -> None:
        secret = str(uuid.uuid4())
        description = f"Host {self._agent.config.node_name}. {_DESCRIPTION}"
        if (await Phases(self._agent).fetch()).is_consul_home:
            for name in names:
                with suppress(BadRequest):  # it exists; otherwise the token is refused too
                    policy = {"Name": name, "Description": _DESCRIPTION, "Rules": RULES[name]}
                    await _put(consul, management, "policy", policy)
            token = {"SecretID": secret, "Description": description, "Policies": [{"Name": name} for name in names]}
            await _put(consul, management, "token", token)
        else:
            policies = tuple([await self._policy_in_rostra(name, management) for name in names])
            command = SetToken(str(uuid.uuid4()), {"description": description, "policies": policies}, secret=secret)
            await self._agent.servers.write(command, caller=Caller(management))
        self._secret = secret

    async def _policy_in_rostra(self, name: str, management: str) -> str:
        """Return the ID of a policy, and create it if needed."""
        for row in (await self._agent.results.fetch(Policies((name,)), token=management)).rows.values():
            if (policy := read_row(PolicyRow, row)).name == name:
                return policy.id
        command = SetPolicy(str(uuid.uuid4()), {"name": name, "description": _DESCRIPTION, "rules": RULES[name]})
        await self._agent.servers.write(command, caller=Caller(management))
        return command.id


class DefaultToken:
    """Keeps this agent's default token equal to Consul's. It decides DNS queries and requests without a token."""

    def __init__(
        self, agent: Agent, consul: ConsulAgent, attachment: Attachment, save: Callable[[], Awaitable[None]]
    ) -> None:
        self._agent = agent
        self._consul = consul
        self._attachment = attachment
        self._save = save
        self._following = asyncio.Lock()
        self.problems: list[str] = []

    async def settle(self) -> None:
        """Wait for a token that Consul's agent was just given, because the caller may delete the old one next."""
        until = time.monotonic() + DEFAULT_TOKEN_COPY_S
        while not await self.follow() and time.monotonic() < until:
            await asyncio.sleep(POLL_S)

    async def follow(self) -> bool:
        """Adopt Consul's default token. Return False if either cluster does not know it yet, or cannot be asked."""
        if self._agent.authorize is None:
            return True
        with suppress(RostraError):
            async with self._following:
                if shown := await _in_consul(self._consul, "", "?stale"):
                    return await self._adopt("" if shown["SecretID"] == ANONYMOUS_SECRET else shown["SecretID"])
                if await self._is_unset():
                    return await self._adopt("")
        return False

    async def _is_unset(self) -> bool:
        """Tell a missing default token from an unknown one. Consul refuses to show either, but accepts the first."""
        if (await self._consul.ask("/v1/agent/checks", "")).status != 200:
            return False
        return not (self._attachment.default_token and await _in_consul(self._consul, ""))

    async def _adopt(self, secret: str) -> bool:
        tokens = self._agent.tokens
        adopted = self._attachment.default_token
        self.problems = []
        if secret and tokens.default not in ("", adopted, secret):
            self.problems = ["acl.tokens.default differs from that of Consul's agent: make them equal"]
            return True
        if secret != tokens.default and (secret or adopted):
            if secret and not await _is_in_rostra(self._agent, secret):
                return False
            await tokens.give("default", secret)
        if secret != adopted:
            self._attachment.default_token = secret
            await self._save()
        return True


async def _in_consul(consul: ConsulAgent, secret: str, query: str = "") -> Json:
    """Return the token with this secret, or {} if Consul does not know it."""
    response = await consul.ask(f"/v1/acl/token/self{query}", secret)
    if response.status not in (200, 403):
        raise BadRequest(f"Consul responds to GET /v1/acl/token/self with {response.status}: check its servers")
    return dict(fast_json.loads(response.body)) if response.status == 200 else {}


async def _is_in_rostra(agent: Agent, secret: str) -> bool:
    try:
        await agent.servers.call(ACL_TOKEN, {}, caller=Caller(secret))
    except Denied:
        return False
    return True


async def _put(consul: ConsulAgent, management: str, kind: str, body: Json) -> None:
    response = await consul.send(
        Request("PUT", f"/v1/acl/{kind}", {"X-Consul-Token": management}, fast_json.dumps(body))
    )
    if response.status != 200:
        raise BadRequest(f"Consul refuses this host's {kind}: {response.body[:200].decode(errors='replace')}")
