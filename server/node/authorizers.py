"""Resolves ACL tokens to authorizers, using the tokens, roles and policies in this server's state.

`TokenAuthorizers` is consulted for every read, write and RPC method, so it caches the authorizers. An ACL change drops
the tokens that depend on it (`token_cache.py`), so a revocation applies to the next request. Tokens with the same
policies (`policies.py`) share one `PolicyAuthorizer`.
"""

import hashlib
import hmac
import time
from collections.abc import Callable
from weakref import WeakValueDictionary

from msgspec import Struct

from rostra.acl.compiled_policy import CompiledPolicy
from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.runtime.observability.metrics import durations
from rostra.server.node.policies import CompiledPolicies
from rostra.server.node.token_cache import Resolved, TokenCache
from rostra.server.state.access.acl import ANONYMOUS, ANONYMOUS_SECRET, PERMISSIONS_KEY, RoleRow, TokenRow
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.transaction import UnfilteredQuery
from rostra.server.state.store import StoreLookups
from rostra.wire.caller import Caller
from rostra.wire.errors import Denied
from rostra.wire.reasons import Reason

#: A deleted policy or role leaves no index behind. That of the last change of any permissions stands in for it.
_UNKNOWN_INDEX = 1 << 64


class AclSettings(Struct, frozen=True):
    """The settings from the `acl { … }` block of the configuration."""

    default_allow: bool = True
    lists_keys: bool = False


class TokenBlocked(Denied):
    """The token exists, but an operator has blocked it at this site."""


def secret_hash(key: str, secret: str) -> str:
    return hmac.new(bytes.fromhex(key), secret.encode(), hashlib.sha256).hexdigest()


def stored_hash(tables: Lookups, secret: str) -> str:
    """Return the hash under which the token with this secret is stored, or else the hash under this site's own key.

    Replicated tokens are hashed with the key of the primary that created them. The result is "" without any key.
    """
    state = tables.acl.get("")
    own = secret_hash(state.key, secret) if state is not None else ""
    if own in tables.accessors:
        return own
    hashes = (secret_hash(key, secret) for key in tables.hash_keys.rows)
    return next((one for one in hashes if one in tables.accessors), own)


def _changed_index(tables: Lookups, token: TokenRow) -> int:
    """Return the index of the last change of a token, its roles or their policies since its creation, or 0."""
    index = token.modify_index
    for holder in (token, *map(tables.roles.get, token.roles)):
        if holder is None:
            return _UNKNOWN_INDEX
        for row in (holder, *map(tables.policies.get, holder.policies)):
            index = max(index, _UNKNOWN_INDEX if row is None else row.modify_index)
    return index if index > token.create_index else 0


class TokenAuthorizers:
    """Resolves a caller's token, with a cache. `store()` returns the current state, and `wall()` Unix time in
    seconds.
    """

    def __init__(
        self,
        store: Callable[[], StoreLookups],
        settings: AclSettings,
        datacenter: str,
        wall: Callable[[], float] = time.time,
    ) -> None:
        self._store = store
        self._settings = settings
        self._datacenter = datacenter
        self._wall = wall
        self.policies = CompiledPolicies(store, datacenter)
        self.cache = TokenCache(store)
        self._shared: WeakValueDictionary[tuple[CompiledPolicy, ...], PolicyAuthorizer] = WeakValueDictionary()
        self.resolving = durations()  # the time taken by cache misses

    def __call__(self, caller: Caller) -> PolicyAuthorizer:
        """Return the caller's authorizer. Raises Denied for an unknown token, and Compiling."""
        known = self.cache.get(caller.token)
        if known is None:
            began = time.perf_counter()
            row = self.token(caller)
            tables = self._store().tables
            can = self.authorizer(tables, row)
            known = Resolved(caller.token, row.accessor, row.expires_ms, can, row.subject, _changed_index(tables, row))
            self.cache.add(known)
            self.resolving.add(time.perf_counter() - began)
        if known.expires_ms and self._wall() * 1000 >= known.expires_ms:
            self.token(caller)  # raises Denied
        return known.can

    def permissions_index(self, query: Query[object] | None, caller: Caller) -> int:
        """Return the lowest index of a result for a caller who has just been authorized.

        Other permissions show other rows, so their change must raise the index. `query` is None for any filtered query.
        """
        known = self.cache.peek(caller.token)
        changed_index = _UNKNOWN_INDEX if known is None else known.changed_index
        if not changed_index or isinstance(query, UnfilteredQuery):
            return 0
        return min(changed_index, self._store().tables.table_index(PERMISSIONS_KEY))

    def authorizer(self, tables: Lookups, row: TokenRow | RoleRow) -> PolicyAuthorizer:
        """Return the permissions of a token or role. Raises Compiling."""
        policies = tuple(policy for policy, _ in self.policies.of(tables, row))
        found = self._shared.get(policies)
        if found is None:
            found = PolicyAuthorizer((), self._settings.default_allow, self._settings.lists_keys, policies=policies)
            self._shared[policies] = found
        return found

    def token(self, caller: Caller) -> TokenRow:
        """Return the caller's token. Raises Denied if it is unknown, and TokenBlocked if it is blocked."""
        tables = self._store().tables
        if caller.token in ("", ANONYMOUS_SECRET):
            return tables.tokens.get(ANONYMOUS) or TokenRow(ANONYMOUS)
        accessor = tables.accessors.get(stored_hash(tables, caller.token))
        if accessor is None:
            raise Denied("ACL not found", Reason.UNKNOWN_TOKEN)
        row = tables.tokens.rows[accessor]
        if tables.block_of(row):
            raise TokenBlocked(
                f"Permission denied: the token with AccessorID '{accessor}' is blocked in {self._datacenter}"
            )
        if row.expires_ms and (late_ms := self._wall() * 1000 - row.expires_ms) >= 0:
            raise Denied(
                f"ACL not found: the token with AccessorID '{accessor}' expired {late_ms / 1000:.0f} s ago",
                Reason.UNKNOWN_TOKEN,
            )
        return row

    def is_blocked(self, caller: Caller) -> bool:
        """Return True if an operator has blocked the caller's token at this site."""
        if not self._store().tables.blocks.rows:
            return False
        try:
            self.token(caller)
        except Denied as e:
            return isinstance(e, TokenBlocked)
        return False

    def author(self, caller: Caller) -> tuple[str, str]:
        """Return the AccessorID and the subject of the caller's token. Both are empty if it is not in the cache.

        Call this right after resolving the token, while it is still cached.
        """
        known = self.cache.peek(caller.token)
        return (known.accessor, known.subject) if known is not None else ("", "")

    def who(self, caller: Caller) -> str:
        """Name the caller's token for a permission error."""
        try:
            accessor = self.token(caller).accessor
        except Denied:
            return "provided token"
        return "anonymous token" if accessor == ANONYMOUS else f"token with AccessorID '{accessor}'"
