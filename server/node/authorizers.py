"""Resolves ACL tokens to authorizers, using the tokens, roles and policies in this server's state.

`TokenAuthorizers` is consulted for every read, write and RPC method, so it caches the authorizers. The cache is cleared
whenever a token changes, or a role or policy that is in use, so a revocation applies to the next request. Tokens with
equal rules share one `PolicyAuthorizer`.
"""

from __future__ import annotations

import hashlib
import hmac
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from rostra.acl.authorizer import Authorizer
from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.acl.rules import Grant, read_rules
from rostra.acl.templates import grants_of
from rostra.runtime.limited_map import LimitedMap
from rostra.runtime.metrics import durations
from rostra.server.state.acl import ANONYMOUS, ANONYMOUS_SECRET, Identity, RoleRow, TokenRow
from rostra.server.state.store import Store
from rostra.server.state.tables import Tables
from rostra.wire.caller import Caller
from rostra.wire.errors import Denied, NoLeader
from rostra.wire.hcl import SyntaxProblem, parse_entries
from rostra.wire.reasons import Reason
from rostra.wire.sized_cache import sized_cache

#: The number of cached tokens. The limit protects memory, yet allows for a token per node of a large fleet.
KNOWN_MAX = 32_768


@dataclass(frozen=True, slots=True)
class AclSettings:
    """The settings from the `acl { … }` block of the configuration."""

    default_allow: bool = True
    lists_keys: bool = False


class TokenBlocked(Denied):
    """The token exists, but an operator has blocked it at this site."""


class Granted(NamedTuple):
    """A rule and its source, such as `policy web`, `role ops, policy web` or `service identity web`."""

    grant: Grant
    source: str


def secret_hash(key: str, secret: str) -> str:
    return hmac.new(bytes.fromhex(key), secret.encode(), hashlib.sha256).hexdigest()


def stored_hash(tables: Tables, secret: str) -> str:
    """Return the hash under which the token with this secret is stored, or else the hash under this site's own key.

    Replicated tokens are hashed with the key of the primary that created them. The result is "" without any key.
    """
    state = tables.acl.get("")
    own = secret_hash(state.key, secret) if state is not None else ""
    if own in tables.accessors:
        return own
    hashes = (secret_hash(key, secret) for key in tables.hash_keys.rows)
    return next((one for one in hashes if one in tables.accessors), own)


@sized_cache(32 << 20)
def grants_in(rules: str) -> tuple[Grant, ...]:
    """Return what a stored policy grants. Its syntax was checked when it was written."""
    try:
        return read_rules(parse_entries(rules, is_stored=True).entries, is_stored=True).grants
    except SyntaxProblem:
        return ()


def granted(tables: Tables, row: TokenRow | RoleRow, datacenter: str, via: str = "") -> Iterator[Granted]:
    """Return all rules of a token or a role that apply in this datacenter."""
    for policy_id in row.policies:
        policy = tables.policies.get(policy_id)
        if policy is not None and (not policy.datacenters or datacenter in policy.datacenters):
            yield from (Granted(grant, f"{via}policy {policy.name}") for grant in grants_in(policy.rules))
    yield from _of_identities(row.identities, datacenter, via)
    for role_id in row.roles if isinstance(row, TokenRow) else ():
        role = tables.roles.get(role_id)
        if role is not None:
            yield from granted(tables, role, datacenter, f"role {role.name}, ")


def _of_identities(identities: Iterable[Identity], datacenter: str, via: str) -> Iterator[Granted]:
    for template, name, datacenters in identities:
        if not datacenters or datacenter in datacenters:
            source = f"{via}{template}{' identity' if '/' not in template else ''} {name}".rstrip()
            yield from (Granted(grant, source) for grant in grants_of(template, name))


class TokenAuthorizers:
    """Resolves a caller's token, with a cache. `store()` returns the current state, and `wall()` Unix time in
    seconds.
    """

    def __init__(
        self, store: Callable[[], Store], settings: AclSettings, datacenter: str, wall: Callable[[], float] = time.time
    ) -> None:
        self._store = store
        self._settings = settings
        self._datacenter = datacenter
        self._wall = wall
        self._of: tuple[Tables | None, int] = (None, -1)  # the state for which `_known` is valid
        # secret -> (authorizer, expiry, accessor)
        self._known: LimitedMap[str, tuple[PolicyAuthorizer, int, str]] = LimitedMap(KNOWN_MAX)
        self._equal: dict[PolicyAuthorizer, PolicyAuthorizer] = {}
        self.resolving = durations()  # the time taken by cache misses

    def __call__(self, caller: Caller) -> Authorizer:
        """Return the caller's authorizer. Raises Denied for an unknown token."""
        tables = self._store().tables
        if self._of[0] is not tables or self._of[1] != tables.acl_changes:
            self._of = tables, tables.acl_changes
            self._known.clear()
            self._equal.clear()
        known = self._known.get(caller.token)
        if known is None:
            began = time.perf_counter()
            row = self.token(caller)
            rights = self.rights(tables, row)
            self.resolving.add(time.perf_counter() - began)
            known = self._known[caller.token] = (
                self._equal.setdefault(rights, rights),
                row.expires_ms,
                row.accessor,
            )
        rights, ends_ms, _ = known
        if ends_ms and self._wall() * 1000 >= ends_ms:
            self.token(caller)  # raises Denied
        return rights

    def rights(self, tables: Tables, row: TokenRow | RoleRow) -> PolicyAuthorizer:
        grants = frozenset(one.grant for one in granted(tables, row, self._datacenter))
        return PolicyAuthorizer(grants, self._settings.default_allow, self._settings.lists_keys)

    def token(self, caller: Caller) -> TokenRow:
        """Return the caller's token. Raises Denied if it is unknown, and TokenBlocked if it is blocked."""
        tables = self._store().tables
        if tables.is_partly_replicated:
            raise NoLeader("No cluster leader: this server is applying a large change of the primary datacenter")
        if caller.token in ("", ANONYMOUS_SECRET):
            return tables.tokens.get(ANONYMOUS) or TokenRow(ANONYMOUS)
        accessor = tables.accessors.get(stored_hash(tables, caller.token))
        if accessor is None:
            raise Denied("ACL not found", Reason.UNKNOWN_TOKEN)
        if accessor in tables.blocks.rows:
            raise TokenBlocked(
                f"Permission denied: the token with AccessorID '{accessor}' is blocked in {self._datacenter}"
            )
        row = tables.tokens.rows[accessor]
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

    def accessor(self, caller: Caller) -> str:
        """Return the AccessorID of the caller's token, or "" if the token is not in the cache.

        Call this right after resolving the token, while it is still cached.
        """
        known = self._known.get(caller.token)
        return known[2] if known is not None else ""

    def who(self, caller: Caller) -> str:
        """Name the caller's token for a permission error."""
        try:
            accessor = self.token(caller).accessor
        except Denied:
            return "provided token"
        return "anonymous token" if accessor == ANONYMOUS else f"token with AccessorID '{accessor}'"
