"""Resolves a request's ACL token to an authorizer, for the endpoints that the agent serves itself.

The agent asks the servers once per token and caches the result. Before each request it runs a read barrier: a round
trip to a server, whose reply says which tokens may have other permissions. Those are resolved again. While no
server responds, `acl.down_policy` decides. Only `AgentAuthorizers.recent` may skip the barrier.
"""

import asyncio
import hmac
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple

from rostra.acl.authorizer import DENIED, EVERYTHING, Authorizer
from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.acl.rules import Grant
from rostra.agent.cluster.access.token_changes import TokenChanges
from rostra.agent.cluster.access.token_rules import TokenResolver
from rostra.agent.cluster.access.token_watches import NOT_KNOWN_HERE, UNKNOWN_TOKEN, TokenState, TokenStore
from rostra.agent.cluster.contact import Phase
from rostra.agent.cluster.interface import Barrier, Servers
from rostra.runtime.caches.limited_map import LimitedMap
from rostra.server.state.access.acl import token_hash
from rostra.wire.caller import Caller
from rostra.wire.errors import Denied, NoLeader, Timeout
from rostra.wire.reasons import Reason

KNOWN_MAX = 4096
#: How long to wait for the servers if the token is cached.
FRESH_S = 0.2
#: How long to wait for the servers if the token is not cached.
ASK_S = 2.0
#: How long after the start of a barrier `AgentAuthorizers.recent` relies on it.
RECENT_S = 0.5


class Known(NamedTuple):
    can: Authorizer
    who: str  # the token's name in error messages
    barrier: Barrier | None = None  # the default barrier that has confirmed them for this request, if one was sent


class AgentAuthorizers:
    def __init__(
        self,
        servers: Servers,
        down_policy: str = "extend-cache",
        store: TokenStore | None = None,
        *,
        denies_by_default: bool = False,
    ) -> None:
        """`down_policy` applies while no server responds.

        "deny" denies every request and "allow" allows every request. Any other value uses the cached permissions, or
        those in `store`.
        """
        self._servers = servers
        self._down_policy = down_policy
        self._store = store
        self._resolver = TokenResolver(ASK_S, denies_by_default=denies_by_default)
        self._changes = TokenChanges()
        # token -> (its permissions, its hash, the version of `_changes` at which it was sent)
        self._known: LimitedMap[str, tuple[Known, int, int]] = LimitedMap(KNOWN_MAX)
        self._confirmed_at = -math.inf  # the start of the latest successful barrier; this clock includes suspension
        servers.on_invalidated(self._on_invalidated)

    def _on_invalidated(self, index: int, hashes: frozenset[int] | None) -> None:
        self._changes.note(hashes)

    async def __call__(self, caller: Caller) -> Known:
        """Resolve the caller's token. Raises Denied if it does not exist, and NoLeader if no leader can confirm it."""
        try:
            return await self._resolve(caller)
        except NoLeader:
            store = self._store
            if store is not None and store.phase >= Phase.CUT_OFF and store.recall(caller.token) is None:
                raise NoLeader(NOT_KNOWN_HERE) from None
            raise
        finally:
            if self._store is not None:
                await self._store.commit()

    async def recent(self, caller: Caller) -> Known:
        """Resolve the caller's token, without a round trip if a barrier has confirmed it within `RECENT_S`."""
        cached = self._known.get(caller.token)
        age_s = time.clock_gettime(time.CLOCK_BOOTTIME) - self._confirmed_at
        if cached is None or age_s >= RECENT_S or self._changes.has_changed(*cached[1:]):
            return await self(caller)
        if self._store is not None:
            await self._store.commit()
        return cached[0]

    def _fail_in_long_outage(self) -> None:
        if self._store is not None and self._store.phase is Phase.LONG_OUTAGE and not self._servers.connected:
            raise NoLeader

    async def _resolve(self, caller: Caller) -> Known:
        store = self._store
        has_leader = True
        is_stored = store is not None and store.phase >= Phase.CUT_OFF and store.recall(caller.token) is not None
        is_cached = caller.token in self._known or is_stored
        is_cached &= self._down_policy not in ("deny", "allow")
        began = time.clock_gettime(time.CLOCK_BOOTTIME)
        barrier = None
        try:
            if self._servers.barrier_now("default", only_permissions=True) is None:
                self._fail_in_long_outage()
                async with asyncio.timeout(FRESH_S if is_cached else ASK_S):
                    barrier = await self._servers.barrier("default")
            self._confirmed_at = began
        except NoLeader, TimeoutError:
            has_leader = False
            if self._down_policy == "deny":
                raise Denied(f'{DENIED}: no server is reachable, and acl.down_policy is "deny"') from None
            if self._down_policy == "allow":
                return Known(EVERYTHING, "provided token")
        if (cached := self._known.get(caller.token)) and self._changes.has_changed(*cached[1:]):
            del self._known[caller.token]
            cached = None
        # A barrier that was only slow is no reason to replace a cached state, or to skip asking the server.
        if store and not has_leader and store.phase >= Phase.CUT_OFF and (stored := store.recall(caller.token)):
            if not stored.exists:
                raise Denied(stored.cannot_act_as(""), Reason.UNKNOWN_TOKEN)
            store.note_use(caller.token)
            return Known(stored.can, stored.who)
        if store and not has_leader and store.phase >= Phase.CUT_OFF and store.is_refused(caller.token):
            raise Denied("ACL not found: the token has expired", Reason.UNKNOWN_TOKEN)
        if cached is not None:
            return cached[0] if barrier is None else Known(cached[0].can, cached[0].who, barrier)
        self._fail_in_long_outage()
        version = self._changes.version
        try:
            can, rules = await self._resolver.resolve(self._servers, caller.token)
        except Denied:
            if has_leader:
                if store:
                    store.put(caller.token, UNKNOWN_TOKEN)
                raise
            if is_cached:  # the barrier had only FRESH_S; now that the entry is gone, it gets ASK_S
                return await self(caller)
            # That server may lag behind, and a proxy or native service that gets 403 closes its connections.
            raise NoLeader from None
        state = TokenState.from_rules(rules, can)
        if store and has_leader:
            store.note_use(caller.token)
            store.put(caller.token, state)
        self._known[caller.token] = Known(state.can, state.who), token_hash(caller.token), version
        return Known(state.can, state.who, barrier)


def with_recovery_token(
    authorize: Callable[[Caller], Awaitable[Known]], node: str, token: Callable[[], str]
) -> Callable[[Caller], Awaitable[Known]]:
    """Wrap `authorize` so that the agent recovery token works even while no server responds.

    `token()` returns the value of `acl.tokens.agent_recovery`. That token gets `agent:write` on this node, and
    `node:read`. The servers are still asked first, because many configurations use the secret of a management token as
    the recovery token, and a management token must keep its permissions.
    """
    grants = frozenset({Grant("agent", node, False, "write"), Grant("node", "", True, "read")})
    recovery = Known(PolicyAuthorizer(grants, False, False), "the agent recovery token")

    async def check(caller: Caller) -> Known:
        secret = token().encode("utf-8", "surrogatepass")
        if not secret or not hmac.compare_digest(caller.token.encode("utf-8", "surrogatepass"), secret):
            return await authorize(caller)
        with suppress(Denied, NoLeader, Timeout):
            known = await authorize(caller)
            if known.can.agent_write(node) or not isinstance(known.can, PolicyAuthorizer):
                return known
            can = known.can
            return Known(PolicyAuthorizer(grants, can.default_allow, can.lists_keys, policies=can.policies), known.who)
        return recovery

    return check
