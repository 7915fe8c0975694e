"""Updates the CAs that a server's TLS trusts when the state changes."""

import asyncio

from rostra.runtime.concurrency.tasks import (
    retry,
)
from rostra.server.state.engine.effects import (
    Effects,
    JoinTokensChanged,
    TrustChanged,
    may_include,
)
from rostra.server.wiring.host import Host
from rostra.server.wiring.lifetime import Lifetime
from rostra.server.wiring.parts import Parts

#: How long after its expiry a join token still passes TLS, so that its holder can be told that it has expired.
EXPIRED_JOIN_TOKEN_MS = 3_600_000


class TrustedCas:
    """Keeps the CAs that this server's TLS trusts up to date."""

    def __init__(self, host: Host, lifetime: Lifetime, parts: Parts) -> None:
        self._host = host
        self._lifetime = lifetime
        self._parts = parts
        self._pending_cas: str | None = None  # join token CAs that are waiting to be loaded into TLS

    def follow(self, effects: Effects) -> None:
        if may_include(effects, {TrustChanged}):
            self._parts.own_certificate.trust_changed()
        if may_include(effects, {JoinTokensChanged}):
            self._follow_join_tokens()

    def _follow_join_tokens(self) -> None:
        """Make the TLS listener accept the current join tokens and link tokens.

        Recently expired tokens also pass the handshake, so that a node with such a token can be told that it has
        expired.
        """
        since_ms = self._parts.node.trusted_clock.read().earliest_ms - EXPIRED_JOIN_TOKEN_MS
        tables = self._parts.node.store.tables
        cas = "".join(row.ca_pem for row in tables.join_tokens.rows.values() if row.expires_ms > since_ms)
        cas += "".join(row.ca_pem for row in tables.link_tokens.rows.values() if row.expires_ms > since_ms)
        is_following = self._pending_cas is not None
        self._pending_cas = cas
        if not is_following and not self._lifetime.tasks.stopped:
            self._lifetime.spawn(retry("join tokens", self._load_join_token_cas))

    async def _load_join_token_cas(self) -> None:
        while (cas := self._pending_cas) is not None:
            await asyncio.to_thread(self._host.identity.set_join_token_cas, cas)
            if self._pending_cas is cas:
                self._pending_cas = None
