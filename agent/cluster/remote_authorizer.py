"""Resolves a request's ACL token at another datacenter, which may be the only one that knows the token.

The agent needs the permissions for the few forwarded routes that it checks or filters itself. The other datacenter's
servers still authorize every read and write.
"""

from __future__ import annotations

from rostra.acl.authorizer import EVERYTHING
from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.acl.rules import Grant
from rostra.agent.cluster.authorizers import KNOWN_MAX, Known
from rostra.agent.cluster.datacenters import Site
from rostra.server.state.ca import Roots
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Denied, NoLeader, Timeout
from rostra.wire.methods.acl import ACL_RESOLVE, TokenRules


class RemoteAuthorizer:
    """Asks the other datacenter for each request, and uses its last reply while that datacenter is unreachable."""

    def __init__(self, site: Site, down_policy: str) -> None:
        """With the `down_policy` "deny", the last reply is never used."""
        self._site, self._keeps_last = site, down_policy != "deny"
        self._last: dict[str, Known] = {}  # by token

    async def __call__(self, caller: Caller) -> Known:
        """Resolve the caller's token. Raises Denied if it does not exist, and NoLeader if it cannot be resolved."""
        try:
            told = await self._ask(Caller(caller.token))
        except BadRequest:  # servers without ACLs do not have the method
            known = Known(EVERYTHING, "provided token")
        except Denied:
            self._last.pop(caller.token, None)
            raise
        except (NoLeader, Timeout) as e:
            if caller.token not in self._last:
                raise NoLeader(e.message) from None  # only a read: the request itself has not begun
            return self._last[caller.token]
        else:
            grants = frozenset(Grant(*grant) for grant in told["grants"])
            known = Known(PolicyAuthorizer(grants, told["default_allow"], told["lists_keys"]), told["who"])
        if self._keeps_last:
            if len(self._last) >= KNOWN_MAX:
                self._last.clear()
            self._last[caller.token] = known
        return known

    async def _ask(self, caller: Caller) -> TokenRules:
        try:
            return await self._site.servers.call(ACL_RESOLVE, {}, caller=caller)
        except Denied:
            await self._site.results.fetch(Roots())  # a follower may not have a new token yet; this read waits for it
            return await self._site.servers.call(ACL_RESOLVE, {}, caller=caller)
