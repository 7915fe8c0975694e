"""What each caller may do, by the tokens, roles and policies in this server's state.

`TokenAuthorizers` answers for every read, write and act. It caches the result until a token, or a role or policy in
use, changes, so a revoked permission is gone with the next request. Tokens with equal rules have one
`PolicyAuthorizer`.
"""

from __future__ import annotations

import functools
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
from rostra.runtime.metrics import durations
from rostra.server.state.acl import ANONYMOUS, ANONYMOUS_SECRET, Identity, RoleRow, TokenRow
from rostra.server.state.store import Store
from rostra.server.state.tables import Tables
from rostra.wire.caller import Caller
from rostra.wire.errors import Denied
from rostra.wire.hcl import SyntaxProblem, parse_entries

#: Secrets whose rights are remembered. Whoever guesses must not fill the memory. Each node of a fleet may have its own.
KNOWN_MAX = 32_768


@dataclass(frozen=True, slots=True)
class AclSettings:
    """As in `acl { … }` of the configuration."""

    default_allow: bool = True
    lists_keys: bool = False


class Granted(NamedTuple):
    """A rule, and where the token has it from: `policy web`, `role ops, policy web`, `service identity web`."""

    grant: Grant
    source: str


def secret_hash(key: str, secret: str) -> str:
    return hmac.new(bytes.fromhex(key), secret.encode(), hashlib.sha256).hexdigest()


@functools.lru_cache(maxsize=512)
def grants_in(rules: str) -> tuple[Grant, ...]:
    """Return what a stored policy grants. Its syntax was checked when it was written."""
    try:
        return read_rules(parse_entries(rules, is_stored=True).entries, is_stored=True).grants
    except SyntaxProblem:
        return ()


def granted(tables: Tables, row: TokenRow | RoleRow, datacenter: str, via: str = "") -> Iterator[Granted]:
    """All rules of a token or a role that count in this datacenter."""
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
    """`store()` is the state at the moment; `wall()` gives seconds since 1970."""

    def __init__(
        self, store: Callable[[], Store], settings: AclSettings, datacenter: str, wall: Callable[[], float] = time.time
    ) -> None:
        self._store, self._settings, self._datacenter, self._wall = store, settings, datacenter, wall
        self._of: tuple[Tables | None, int] = (None, -1)  # the state of which `_known` tells
        self._known: dict[
            str, tuple[PolicyAuthorizer, int, str]
        ] = {}  # secret -> (its rights, when it ends, its accessor)
        self._equal: dict[PolicyAuthorizer, PolicyAuthorizer] = {}
        self.resolving = durations()  # of tokens that were not remembered

    def __call__(self, caller: Caller) -> Authorizer:
        """Raises Denied for a token that is not known."""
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
            if len(self._known) >= KNOWN_MAX:
                self._known.clear()
            known = self._known[caller.token] = (
                self._equal.setdefault(rights, rights),
                row.expires_ms,
                row.accessor,
            )
        rights, ends_ms, _ = known
        if ends_ms and self._wall() * 1000 >= ends_ms:
            self.token(caller)  # says so
        return rights

    def rights(self, tables: Tables, row: TokenRow | RoleRow) -> PolicyAuthorizer:
        grants = frozenset(one.grant for one in granted(tables, row, self._datacenter))
        return PolicyAuthorizer(grants, self._settings.default_allow, self._settings.lists_keys)

    def token(self, caller: Caller) -> TokenRow:
        """Raises Denied."""
        tables = self._store().tables
        state = tables.acl.get("")
        if caller.token in ("", ANONYMOUS_SECRET):
            return tables.tokens.get(ANONYMOUS) or TokenRow(ANONYMOUS)
        accessor = tables.accessors.get(secret_hash(state.key, caller.token)) if state is not None else None
        if accessor is None:
            raise Denied("ACL not found")
        row = tables.tokens.rows[accessor]
        if row.expires_ms and (late_ms := self._wall() * 1000 - row.expires_ms) >= 0:
            raise Denied(f"ACL not found: the token with AccessorID '{accessor}' expired {late_ms / 1000:.0f} s ago")
        return row

    def accessor(self, caller: Caller) -> str:
        """Of a caller that was asked about just before: the AccessorID of its token."""
        known = self._known.get(caller.token)
        return known[2] if known is not None else ""

    def who(self, caller: Caller) -> str:
        """As refusals call it."""
        try:
            accessor = self.token(caller).accessor
        except Denied:
            return "provided token"
        return "anonymous token" if accessor == ANONYMOUS else f"token with AccessorID '{accessor}'"
