"""Fetches an ACL token's permissions in another datacenter, and that datacenter's default policies.

The agent needs them for the few forwarded routes that it checks or evaluates itself. Only the other datacenter may know
the token. Its servers still authorize every read and write.
"""

from rostra.acl.authorizer import EVERYTHING
from rostra.agent.cluster.access.authorizers import KNOWN_MAX, Known
from rostra.agent.cluster.access.token_rules import TokenResolver
from rostra.agent.cluster.sites.datacenters import Site
from rostra.runtime.caches.limited_map import LimitedMap
from rostra.server.state.key_value.session import SessionInfo
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Denied, NoLeader, RostraError, Timeout
from rostra.wire.methods.status import SITE_DEFAULTS, SiteDefaults


class RemotePolicy:
    """Asks the other datacenter for each request, and uses its last reply while that datacenter is unreachable."""

    def __init__(self, site: Site, down_policy: str) -> None:
        """With the `down_policy` "deny", the last known permissions of a token are never used."""
        self._site = site
        self._keeps_permissions = down_policy != "deny"
        self._last: LimitedMap[str, Known] = LimitedMap(KNOWN_MAX)  # by token
        self._resolver = TokenResolver(timeout_s=10.0)
        self._defaults: SiteDefaults | None = None

    async def authorize(self, caller: Caller) -> Known:
        """Resolve the caller's token. Raises Denied if it does not exist, and NoLeader if it cannot be resolved."""
        try:
            known = await self._resolve(Caller(caller.token))
        except Denied:
            self._last.pop(caller.token, None)
            raise
        except (NoLeader, Timeout) as e:
            if caller.token not in self._last:
                raise NoLeader(e.message, e.reason) from None  # only a read: the request itself has not begun
            return self._last[caller.token]
        if self._keeps_permissions:
            self._last[caller.token] = known
        return known

    async def defaults(self) -> SiteDefaults:
        """Return the datacenter's default policies. Raises NoLeader if it has never responded."""
        try:
            reply = await self._site.servers.call(SITE_DEFAULTS, {})
        except (NoLeader, Timeout) as e:
            if self._defaults is None:
                raise NoLeader(e.message, e.reason) from None
            return self._defaults
        if not isinstance(reply, dict) or not all(
            type(reply.get(name)) is bool for name in SiteDefaults.__annotations__
        ):
            raise self._malformed()
        self._defaults = reply
        return reply

    async def _resolve(self, caller: Caller) -> Known:
        try:
            return await self._ask(caller)
        except Denied:
            # A follower may not have a new token yet. This empty read waits until it has caught up.
            await self._site.results.fetch(SessionInfo(""))
            return await self._ask(caller)
        except BadRequest:  # servers without ACLs do not have the method
            if (await self.defaults())["acl_enabled"]:
                raise
            return Known(EVERYTHING, "provided token")

    async def _ask(self, caller: Caller) -> Known:
        try:
            can, reply = await self._resolver.resolve(self._site.servers, caller.token)
            return Known(can, str(reply["who"]))
        except AttributeError, LookupError, RecursionError, TypeError, ValueError:
            raise self._malformed() from None

    def _malformed(self) -> RostraError:
        return RostraError(f"datacenter {self._site.name} sent a malformed reply about its ACLs")
