"""ACL policies, roles and tokens in the replicated state. The package `acl/` decides what they allow.

The state stores a keyed hash of each token's secret. The leader computes the hash before it appends the command to the
Raft log, so the log never contains the secret. If the cluster is set to keep secrets
(`server/methods/token_secrets.py`), the leader adds an encrypted ("sealed") copy, which no query reads. A policy is
stored as text; authorizers are built on demand, outside the state. Any change of a token's permissions invalidates the
watch key PERMISSIONS_KEY, so that cached query results are not served under outdated permissions.
"""

import re
from collections import deque
from collections.abc import Iterable, Mapping
from hashlib import sha256
from itertools import islice
from typing import Annotated, ClassVar, NamedTuple

from msgspec import Struct
from msgspec.structs import replace
from sortedcontainers import SortedList

from rostra.acl import templates
from rostra.acl.authorizer import Authorizer
from rostra.server.state import replay_rules
from rostra.server.state.engine.cursors import scan
from rostra.server.state.engine.effects import PermissionsChanged
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.resource import Resource, Table, regroup
from rostra.server.state.engine.rows import WireRow, wire_row
from rostra.server.state.engine.transaction import (
    AclCommand,
    Leader,
    PublicQuery,
    ServerCommand,
    Tables,
    Tx,
    UnfilteredQuery,
    View,
    watch_key_index,
)
from rostra.wire.codec import decode_row
from rostra.wire.errors import BadRequest, Conflict, Denied, TooLarge
from rostra.wire.feature_level import Since

PERMISSIONS_KEY = "table:rights"
#: Marks a read barrier that lists the `token_hash` of each token that PERMISSIONS_KEY concerns. No command uses it.
TOKENS_LISTED_KEY = "table:tokens-listed"
#: Stands in `AclResource.acl_changed` for a change that may affect every token.
ANY_TOKEN = ""
NO_ACLS = "this cluster has no ACLs yet: servers need acl.enabled = true"
#: Built in, with Consul's ids.
MANAGEMENT = "00000000-0000-0000-0000-000000000001"
READ_ONLY = "00000000-0000-0000-0000-000000000002"
ANONYMOUS = "00000000-0000-0000-0000-000000000002"
#: The secret of the anonymous token, if one must be named.
ANONYMOUS_SECRET = "anonymous"  # noqa: S105
#: The placeholder for a redacted secret.
HIDDEN = "<hidden>"
#: The prefix of the name under which a token key is sealed. The key's ID follows.
TOKEN_KEY = "token-key:"  # noqa: S105
#: How many sealed secrets an agent may ask for in one request.
SECRETS_AT_ONCE_MAX = 1000
#: The size limit of a policy's rules, as of a KV value.
RULES_BYTES_MAX = 512 << 10
#: The limit below `replay_rules.LARGE_POLICIES`.
SMALL_RULES_CHARS_MAX = 65_536
TEXT_CHARS_MAX = 1024
LINKS_MAX = 256
#: More linked tokens than this are not sorted in one step, but selected from the whole table.
_SORTED_TOKENS_MAX = 4096
_NAME = re.compile(r"[A-Za-z0-9_/-]{1,128}")
#: Not shared with `acl/rules.py`: a log entry must have the same effect in every version.
_NAMED = ("agent", "event", "key", "node", "query", "service", "session")

#: (template, the name that it is for, datacenters or none for all); see `acl/templates.py`.
Identity = tuple[str, str, tuple[str, ...]]
TOKEN_NAME_CHARS_MAX = 256


class PolicyRow(NamedTuple):
    id: str
    name: str
    description: str = ""
    rules: str = ""
    datacenters: tuple[str, ...] = ()  # the datacenters in which the policy applies; empty: all
    create_index: int = 0
    modify_index: int = 0


class RoleRow(NamedTuple):
    id: str
    name: str
    description: str = ""
    policies: tuple[str, ...] = ()  # policy IDs
    identities: tuple[Identity, ...] = ()
    create_index: int = 0
    modify_index: int = 0


class TokenRow(NamedTuple):
    accessor: str
    hash: str = ""  # the keyed hash of the token's secret
    description: str = ""
    policies: tuple[str, ...] = ()
    roles: tuple[str, ...] = ()
    identities: tuple[Identity, ...] = ()
    is_local: bool = False
    created_ms: int = 0
    expires_ms: int = 0  # 0: never
    create_index: int = 0
    modify_index: int = 0
    method: str = ""  # the auth method of the login that made it
    name: Annotated[str, Since(4)] = ""  # a display name; need not be unique
    subject: Annotated[str, Since(7)] = ""  # the user that the login verified


_NO_TOKEN = TokenRow("")


class TokenKeyRow(NamedTuple):
    """A key that encrypts the secrets of tokens. The key is itself stored encrypted, like the mesh CA's private
    keys.
    """

    id: str
    sealed: str


class TokenSecretRow(NamedTuple):
    accessor: str
    sealed: str  # the ID of a token key, a colon, and the encrypted secret


class AclRow(NamedTuple):
    """The ACL system's state: the hex `key` for hashing secrets, and the index of the last bootstrap (0: never)."""

    key: str
    bootstrapped: int = 0


class HashKeyRow(NamedTuple):
    """The hex hash key of a current or previous primary datacenter, which replicated tokens may need."""

    key: str


class BeginAcls(Struct, ServerCommand, frozen=True):
    """Initialize ACLs with the hash key, the built-in policies and the anonymous token. The leader proposes it once."""

    kind: ClassVar[str] = "acl.begin"
    key: str

    def apply(self, tx: Tx) -> bool:
        tables = tx.tables
        if tables.acl.get("") is not None:
            return False
        tx.put(tables.acl, "", AclRow(self.key))
        if tables.hash_keys.rows:  # a secondary that already has the primary's built-in objects
            permissions_changed(tx)
            return True
        for policy_id, name, level, description in (
            (MANAGEMENT, "global-management", "write", "Builtin Policy that grants unlimited access"),
            (READ_ONLY, "builtin/global-read-only", "read", "Reads everything, tokens and policies included"),
        ):
            row = PolicyRow(policy_id, name, description, _everything(level), (), tx.index, tx.index)
            tx.put(tables.policies, policy_id, row)
        anonymous = TokenRow(ANONYMOUS, description="Anonymous Token", created_ms=tx.at_ms)
        tx.put(tables.tokens, ANONYMOUS, anonymous._replace(create_index=tx.index, modify_index=tx.index))
        permissions_changed(tx)
        return True


def _everything(level: str) -> str:
    single = [f'{resource} = "{level}"' for resource in ("acl", "keyring", "mesh", "operator", "peering")]
    intentions = f' intentions = "{level}"'
    return "\n".join(
        single
        + [
            f'{resource}_prefix "" {{ policy = "{level}"{intentions if resource == "service" else ""} }}'
            for resource in _NAMED
        ]
    )


class BootstrapAcls(Struct, frozen=True):
    """Create the first management token. This needs no permission, and works only once.

    To bootstrap again, an operator writes the last bootstrap's index into the file `acl-bootstrap-reset` on the leader.
    The leader copies that index into `reset`.
    """

    kind: ClassVar[str] = "acl.bootstrap"
    accessor: str
    secret: str
    hash: str = ""
    reset: int = 0
    sealed: str = ""

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        return True

    def before_log(self, leader: Leader) -> BootstrapAcls:
        hashed = leader.hash_of(self.secret)
        sealed = leader.seal_secret(self.accessor, self.secret)
        return replace(self, secret="", hash=hashed, reset=leader.acl_reset(), sealed=sealed)

    def apply(self, tx: Tx) -> WireRow[TokenRow]:
        """Return the new token, without the hash of its secret."""
        tables = tx.tables
        state = begun(tables)
        # A promoted secondary has the tokens of its previous primary, so it is not open to anyone either.
        bootstrapped = state.bootstrapped or (1 if tables.hash_keys.rows else 0)
        if bootstrapped and bootstrapped != self.reset:
            raise Denied(f"Permission denied: ACL bootstrap no longer allowed (reset index: {bootstrapped})")
        row = TokenRow(
            self.accessor,
            self.hash,
            "Bootstrap Token (Global Management)",
            (MANAGEMENT,),
            created_ms=tx.at_ms,
            create_index=tx.index,
            modify_index=tx.index,
        )
        _check_secret(tables, row)
        tx.put(tables.tokens, row.accessor, row)
        _keep_secret(tx, row.accessor, self.sealed)
        tx.put(tables.acl, "", state._replace(bootstrapped=tx.index))
        permissions_changed(tx)
        return _as_result(tx.tables, row)


class SetPolicy(Struct, AclCommand, frozen=True):
    """Create or replace a policy. `policy` has the fields of PolicyRow by name, without id and indexes.

    `id` is generated before the command enters the Raft log. If `exists` is set, the policy must exist and is replaced.
    `needs_new_parser` has no effect. Stored entries have it, and 0.7.0 sends it.
    """

    kind: ClassVar[str] = "acl.set-policy"
    maps: ClassVar[dict[str, type]] = {"policy": PolicyRow}
    id: str
    policy: dict[str, object]
    exists: bool = False
    cas: int | None = None
    needs_new_parser: bool = False
    #: The ID is that of a deleted policy, so tokens and roles may still refer to it.
    is_restored: bool = False

    def before_log(self, leader: Leader) -> SetPolicy:
        check_rules_size(str(self.policy.get("rules", "")))
        return self

    def apply(self, tx: Tx) -> None:
        _check_index(tx.tables.policies.get(self.id), self.cas)
        table = tx.tables.policies
        row, old = _row(tx, table, PolicyRow, self.id, self.policy, self.exists, "policy")
        if not row.name:
            raise BadRequest("Invalid Policy: no Name is set")
        if not _NAME.fullmatch(row.name) or ("/" in row.name and (old is None or old.name != row.name)):
            raise BadRequest("Invalid Policy: invalid Name. Only alphanumeric characters, '-' and '_' are allowed")
        if tx.tables.policy_ids.get(row.name, row.id) != row.id:
            what = "policy with name" if self.exists else "Policy with Name"  # clients match both
            raise BadRequest(f'Invalid Policy: A {what} "{row.name}" already exists')
        if old is not None and row.id in (MANAGEMENT, READ_ONLY) and (row.rules, row.datacenters) != (old.rules, ()):
            raise BadRequest(f"Changing the Rules and Datacenters of the builtin {old.name} policy is not permitted")
        chars_max = rules_chars_max(tx.tables.level)
        if len(row.rules) > chars_max or len(row.description) > TEXT_CHARS_MAX:
            raise BadRequest(f"Invalid Policy: its rules have more than {chars_max} characters, or its description")
        tx.put(table, row.id, row)
        permissions_changed(tx, only=[row.id], permissions=old is not None or self.is_restored)


class DeletePolicy(Struct, AclCommand, frozen=True):
    """Delete a policy. Tokens and roles that link to the policy remain, but lose its permissions."""

    kind: ClassVar[str] = "acl.delete-policy"
    id: str
    cas: int | None = None

    def apply(self, tx: Tx) -> bool:
        """Return True if the policy existed."""
        _check_index(tx.tables.policies.get(self.id), self.cas)
        old = tx.tables.policies.get(self.id)
        if self.id in (MANAGEMENT, READ_ONLY):
            name = old.name if old is not None else ""
            raise BadRequest(f"Delete operation not permitted on the builtin {name} policy")
        tx.delete(tx.tables.policies, self.id)
        permissions_changed(tx, only=[self.id], permissions=old is not None)
        return old is not None


class SetRole(Struct, AclCommand, frozen=True):
    """Create or replace a role. The fields correspond to those of SetPolicy."""

    kind: ClassVar[str] = "acl.set-role"
    maps: ClassVar[dict[str, type]] = {"role": RoleRow}
    id: str
    role: dict[str, object]
    exists: bool = False
    cas: int | None = None

    def before_log(self, leader: Leader) -> SetRole:
        _check_identities(self.role)
        return self

    def apply(self, tx: Tx) -> None:
        _check_index(tx.tables.roles.get(self.id), self.cas)
        table = tx.tables.roles
        row, old = _row(tx, table, RoleRow, self.id, self.role, self.exists, "role")
        if not row.name:
            raise BadRequest("Invalid Role: no Name is set")
        if not _NAME.fullmatch(row.name) or "/" in row.name:
            raise BadRequest("Invalid Role: invalid Name. Only alphanumeric characters, '-' and '_' are allowed")
        if tx.tables.role_ids.get(row.name, row.id) != row.id:
            raise BadRequest(f'Invalid Role: A Role with Name "{row.name}" already exists')
        _check_links(tx.tables, row)
        tx.put(table, row.id, row)
        permissions_changed(tx, only=[row.id], permissions=old is not None)


class DeleteRole(Struct, AclCommand, frozen=True):
    """Delete a role. Tokens that link to the role remain, but lose its permissions."""

    kind: ClassVar[str] = "acl.delete-role"
    id: str
    cas: int | None = None

    def apply(self, tx: Tx) -> bool:
        """Return True if the role existed."""
        _check_index(tx.tables.roles.get(self.id), self.cas)
        was_there = tx.delete(tx.tables.roles, self.id) is not None
        permissions_changed(tx, only=[self.id], permissions=was_there)
        return was_there


class SetToken(Struct, AclCommand, frozen=True):
    """Create or replace an ACL token.

    `secret` is the SecretID of a new token. `ttl_ms` is the token's lifetime, or 0 if it never expires. If `ttl_ms` is
    set, `token` may also give the exact expiry time as `expires_ms`.

    The leader fills in `sealed`, the encrypted copy of the secret. An update may repeat the token's `secret`, to add an
    encrypted copy to a token that so far has only a hash.
    """

    kind: ClassVar[str] = "acl.set-token"
    maps: ClassVar[dict[str, type]] = {"token": TokenRow}
    accessor: str
    token: Mapping[str, object]
    exists: bool = False
    secret: str = ""
    ttl_ms: int = 0
    cas: int | None = None
    sealed: str = ""

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        return can.acl_write() and "subject" not in self.token  # only a server's login verifies a subject

    def check_secrets_stay_private(self, leader: Leader) -> None:
        """Refuse a new token whose secret is an existing AccessorID, or whose AccessorID is an existing secret.

        AccessorIDs are shown in lists and logs, so either case would reveal a secret. The leader calls this for
        clients' writes only, so that a secret from the configuration always works.
        """
        if self.exists:
            return
        if self.secret and self.secret.lower() in leader.tables.tokens.rows:
            raise BadRequest("Invalid Token: SecretID is already in use")
        if self.secret and leader.hash_of(self.accessor) in leader.tables.accessors:
            raise BadRequest("Invalid Token: AccessorID is already in use")

    def before_log(self, leader: Leader) -> SetToken:
        _check_identities(self.token)
        name = self.token.get("name", "")
        if type(name) is str and len(name) > TOKEN_NAME_CHARS_MAX:
            raise BadRequest(f"Invalid Token: Name has more than {TOKEN_NAME_CHARS_MAX} characters")
        token = {name: value for name, value in self.token.items() if name not in ("hash", "expires_ms")}
        sealed = ""
        if self.secret:
            token["hash"] = secret_hash = leader.hash_of(self.secret)
            if not self.exists or leader.tables.accessors.get(secret_hash) == self.accessor:
                sealed = leader.seal_secret(self.accessor, self.secret)
        if self.ttl_ms:
            token["expires_ms"] = self.token.get("expires_ms") or leader.wall_ms() + self.ttl_ms
        return SetToken(self.accessor, token, self.exists, cas=self.cas, sealed=sealed)

    def apply(self, tx: Tx) -> WireRow[TokenRow]:
        """Return the stored token, without the hash of its secret."""
        _check_index(tx.tables.tokens.get(self.accessor), self.cas)
        tables = tx.tables
        row, old = _row(tx, tables.tokens, TokenRow, self.accessor, self.token, self.exists, "token")
        if old is not None:
            row = row._replace(hash=old.hash, created_ms=old.created_ms, expires_ms=old.expires_ms, method=old.method)
            row = row._replace(subject=old.subject)
            if row.is_local != old.is_local:
                raise BadRequest(f"cannot toggle local mode of {row.accessor}")
        else:
            row = row._replace(created_ms=tx.at_ms)
            _check_secret(tables, row)
            if row.method and row.method not in tables.methods.rows:
                raise BadRequest("its auth method is gone")
        _check_links(tables, row)
        if old is None:  # it replaces a suspended token with the same AccessorID or secret
            for accessor in (row.accessor, tables.suspended_accessors.get(row.hash, "")):
                if accessor in tables.suspended_tokens.rows and accessor not in tables.tokens.rows:
                    delete_token(tx, accessor)
        tx.put(tables.tokens, row.accessor, row)
        if old is None or old.hash == self.token.get("hash"):  # another token may have taken its place meanwhile
            _keep_secret(tx, row.accessor, self.sealed)
        permissions_changed(tx, only=[row.accessor], permissions=old is not None)
        return _as_result(tables, row)


class DeleteToken(Struct, AclCommand, frozen=True):
    """Delete a token, which revokes its secret."""

    kind: ClassVar[str] = "acl.delete-token"
    accessor: str
    cas: int | None = None

    def apply(self, tx: Tx) -> bool:
        """Return True if the token existed."""
        _check_index(tx.tables.tokens.get(self.accessor), self.cas)
        if self.accessor == ANONYMOUS:
            raise BadRequest("Delete operation not permitted on the anonymous token")
        was_there = delete_token(tx, self.accessor)
        permissions_changed(tx, only=[self.accessor], permissions=was_there)
        return was_there


class DeleteTokens(Struct, ServerCommand, frozen=True):
    """Delete expired or logged-out tokens in one batch, so that the agents' caches are invalidated only once."""

    kind: ClassVar[str] = "acl.delete-tokens"
    accessors: tuple[str, ...]

    def apply(self, tx: Tx) -> None:
        for accessor in self.accessors:
            delete_token(tx, accessor)
        permissions_changed(tx, only=self.accessors)


class AddTokenKey(Struct, ServerCommand, frozen=True):
    """Add a key for encrypting token secrets.

    While such a key exists, the leader stores an encrypted copy of each new token's secret.
    """

    kind: ClassVar[str] = "acl.add-token-key"
    id: str
    sealed: str

    def apply(self, tx: Tx) -> None:
        tx.put(tx.tables.token_keys, self.id, TokenKeyRow(self.id, self.sealed))


class EraseTokenSecrets(Struct, ServerCommand, frozen=True):
    """Remove all encrypted token secrets and their keys. The tokens keep working, because their hashes remain."""

    kind: ClassVar[str] = "acl.erase-token-secrets"

    def apply(self, tx: Tx) -> None:
        for accessor in sorted(tx.tables.token_secrets.rows):
            tx.delete(tx.tables.token_secrets, accessor)
        for key_id in sorted(tx.tables.token_keys.rows):
            tx.delete(tx.tables.token_keys, key_id)


class AclQuery(UnfilteredQuery):
    """The base class of queries that list ACL objects of one type, optionally narrowed by filter fields."""

    __slots__ = ()

    def allowed(self, can: Authorizer, tables: Lookups) -> bool:
        return can.acl_read()

    def sees_all(self, can: Authorizer) -> bool:
        return can.acl_read()


def keys_among[R](
    view: View, table: Table[str, R], only: Iterable[str] | None, ids: Mapping[str, str] | None = None
) -> Iterable[str]:
    """Implement `Query.keys` for an ACL table, restricted to the keys in `only` unless `only` is None.

    If `ids` maps names to keys, `only` may also select rows by name.
    """
    if only is None:
        view.reads("table:acl")
        return scan(table.order)
    view.reads_broadly("table:acl")
    return sorted({key for one in only for key in (one, (ids or {}).get(one)) if key and key in table.rows})


def _first(group: Iterable[str], limit: int) -> list[str]:
    return sorted(islice(group, limit) if limit > 0 else group)


class Policies(Struct, AclQuery, frozen=True):
    """Query {id: PolicyRow} of all policies, or only of those whose ID or name is in `only`."""

    kind: ClassVar[str] = "acl.policies"
    only: tuple[str, ...] | None = None

    def keys(self, view: View) -> Iterable[str]:
        return keys_among(view, view.tables.policies, self.only, view.tables.policy_ids)

    def row(self, view: View, key: str) -> PolicyRow | None:
        return view.tables.policies.get(key)


class Roles(Struct, AclQuery, frozen=True):
    """Query {id: RoleRow} of all roles, or only of those whose ID or name is in `only`.

    `linked_to` selects the roles that have the policy with this ID: at most `limit` of them, unless `limit` is 0.
    """

    kind: ClassVar[str] = "acl.roles"
    only: tuple[str, ...] | None = None
    linked_to: str = ""
    limit: int = 0

    def keys(self, view: View) -> Iterable[str]:
        if self.linked_to:
            view.reads_broadly("table:acl")
            return _first(view.tables.roles_linked_to.get(self.linked_to, ()), self.limit)
        return keys_among(view, view.tables.roles, self.only, view.tables.role_ids)

    def row(self, view: View, key: str) -> RoleRow | None:
        return view.tables.roles.get(key)


class Tokens(Struct, AclQuery, frozen=True):
    """Query {accessor: TokenRow} of all tokens, or only of those in `only`, without the hashes of their secrets.

    `linked_to` selects the tokens that have the policy or role with this ID: at most `limit` of them, unless `limit` is
    0.
    """

    kind: ClassVar[str] = "acl.tokens"
    only: tuple[str, ...] | None = None
    linked_to: str = ""
    limit: int = 0

    def keys(self, view: View) -> Iterable[str]:
        linked = view.tables.tokens_linked_to.get(self.linked_to, ())
        if self.linked_to and (self.limit > 0 or len(linked) <= _SORTED_TOKENS_MAX):
            view.reads_broadly("table:acl")
            return _first(linked, self.limit)
        return keys_among(view, view.tables.tokens, self.only)

    def row(self, view: View, key: str) -> TokenRow | None:
        row = view.tables.tokens.get(key)
        if row is None or (self.linked_to and self.linked_to not in row.policies + row.roles):
            return None
        return row._replace(hash="")


class AclIndex(Struct, PublicQuery, UnfilteredQuery, frozen=True):
    """Query {"": (index of the last change to any ACL object,)}, with which a token waits for a change of itself."""

    kind: ClassVar[str] = "acl.index"

    def keys(self, view: View) -> Iterable[str]:
        view.reads_broadly("table:acl")
        return [""]

    def row(self, view: View, key: str) -> tuple[int] | None:
        return (watch_key_index(view.tables, "table:acl"),)


class AclResource(
    Resource,
    commands=(
        BeginAcls,
        BootstrapAcls,
        SetPolicy,
        DeletePolicy,
        SetRole,
        DeleteRole,
        SetToken,
        DeleteToken,
        DeleteTokens,
        AddTokenKey,
        EraseTokenSecrets,
    ),
    queries=(Policies, Roles, Tokens, AclIndex),
):
    """The ACL tables, indexed by name, by secret hash, by expiry and by links."""

    def declare(self) -> None:
        self.policy_ids: dict[str, str] = {}
        self.role_ids: dict[str, str] = {}
        self.accessors: dict[str, str] = {}
        self.ends: SortedList = SortedList()  # (expiry in milliseconds, accessor) of tokens that expire
        self.roles_linked_to: dict[str, dict[str, None]] = {}  # by the ID of a policy
        self.tokens_linked_to: dict[str, dict[str, None]] = {}  # by the ID of a policy or a role
        self.tokens_of_method: dict[str, dict[str, None]] = {}  # in the order of the table's rows
        self.acl_changes = 0  # grows with each change that can alter the permissions of an existing token
        self.acl_changed: deque[str] = deque(maxlen=4096)  # the IDs of the objects in the latest of those changes
        self.acl: Table[str, AclRow] = Table("acl", AclRow, self._acl_changed, key=lambda _: "", part="acl")
        self.hash_keys: Table[str, HashKeyRow] = Table(
            "hash-keys", HashKeyRow, self._acl_changed, key=lambda row: row.key, part="acl"
        )
        self.policies: Table[str, PolicyRow] = Table(
            "policies", PolicyRow, self._policy_changed, key=lambda row: row.id, ordered=True, part="acl"
        )
        self.roles: Table[str, RoleRow] = Table(
            "roles", RoleRow, self._role_changed, key=lambda row: row.id, ordered=True, part="acl"
        )
        self.tokens: Table[str, TokenRow] = Table(
            "tokens", TokenRow, self._token_changed, key=lambda row: row.accessor, ordered=True, part="acl"
        )
        self.token_keys: Table[str, TokenKeyRow] = Table("token-keys", TokenKeyRow, key=lambda row: row.id, part="acl")
        self.token_secrets: Table[str, TokenSecretRow] = Table(
            "token-secrets", TokenSecretRow, key=lambda row: row.accessor, part="acl"
        )

    def note_acl_change(self, object_id: str) -> None:
        self.acl_changes += 1
        self.acl_changed.append(object_id)

    def _acl_changed(self, key: str, old: object, new: object) -> None:
        self.note_acl_change(ANY_TOKEN)

    def _policy_changed(self, key: str, old: PolicyRow | None, new: PolicyRow | None) -> None:
        if key in self.tokens_linked_to or key in self.roles_linked_to:
            self.note_acl_change(key)
        if old is not None and self.policy_ids.get(old.name) == key:  # a replicated transaction may swap two names
            del self.policy_ids[old.name]
        if new is not None:
            self.policy_ids[new.name] = key

    def _role_changed(self, key: str, old: RoleRow | None, new: RoleRow | None) -> None:
        if key in self.tokens_linked_to:
            self.note_acl_change(key)
        regroup(self.roles_linked_to, key, old.policies if old else (), new.policies if new else ())
        if old is not None and self.role_ids.get(old.name) == key:
            del self.role_ids[old.name]
        if new is not None:
            self.role_ids[new.name] = key

    def _token_changed(self, key: str, old: TokenRow | None, new: TokenRow | None) -> None:
        before = old or _NO_TOKEN
        after = new or _NO_TOKEN
        regroup(self.tokens_linked_to, key, before.policies + before.roles, after.policies + after.roles)
        regroup(self.tokens_of_method, key, filter(None, [before.method]), filter(None, [after.method]))
        if old is not None:
            self.note_acl_change(key)
            if self.accessors.get(old.hash) == key:
                del self.accessors[old.hash]
            if old.expires_ms:
                self.ends.remove((old.expires_ms, key))
        if new is not None:
            if new.hash:
                self.accessors[new.hash] = key
            if new.expires_ms:
                self.ends.add((new.expires_ms, key))


def permissions_changed(tx: Tx, *, permissions: bool = True, only: Iterable[str | None] = ()) -> None:
    """Invalidate the results of ACL queries.

    By default, also signal that an existing token's permissions may have changed, so that results cached under the old
    permissions are dropped. Pass `permissions=False` for a change that cannot affect an existing token.

    `only` has the keys of all changed rows. Without it, a list that is being read must start again.
    """
    for key in only or [None]:
        tx.invalidate("table:acl", key)
    if permissions:
        tx.invalidate(PERMISSIONS_KEY)
        tx.effect(PermissionsChanged())


def token_digest(secret: str) -> bytes:
    return sha256(secret.encode("utf-8", "surrogatepass")).digest() if secret else b""


def token_hash(secret: str) -> int:
    """Return the hash by which a read barrier names a token, to an agent that has sent its secret."""
    return int.from_bytes(token_digest(secret)[:8], "big")


def rules_chars_max(level: int) -> int:
    """Return the length of the longest rules that a cluster at this feature level stores."""
    return RULES_BYTES_MAX if level >= replay_rules.LARGE_POLICIES else SMALL_RULES_CHARS_MAX


def check_rules_size(rules: str) -> None:
    if (size := len(rules.encode())) > RULES_BYTES_MAX:
        raise TooLarge(
            f"Invalid Policy: its Rules have {size} bytes, and the policy size limit is {RULES_BYTES_MAX}:"
            " divide them among several policies"
        )


def delete_token(tx: Tx, accessor: str) -> bool:
    """Remove a valid or suspended token and its encrypted secret. Return True if the token existed."""
    tx.delete(tx.tables.token_secrets, accessor)
    was_suspended = tx.delete(tx.tables.suspended_tokens, accessor) is not None
    return tx.delete(tx.tables.tokens, accessor) is not None or was_suspended


def _keep_secret(tx: Tx, accessor: str, sealed: str) -> None:
    """Store a token's encrypted secret, unless the key that the leader encrypted it with has been erased since."""
    if sealed and sealed.partition(":")[0] in tx.tables.token_keys.rows:
        tx.put(tx.tables.token_secrets, accessor, TokenSecretRow(accessor, sealed))


def last_expiry_ms(tables: Lookups, now_ms: int) -> int:
    """Return the expiry time of the most recently expired token that is still stored, or 0."""
    expired = tables.ends.bisect_left((now_ms + 1, ""))
    return int(tables.ends[expired - 1][0]) if expired else 0


def begun(tables: Lookups) -> AclRow:
    state = tables.acl.get("")
    if state is None:
        raise Conflict(NO_ACLS)
    return state


def _check_index(old: PolicyRow | RoleRow | TokenRow | None, cas: int | None) -> None:
    """Raise BadRequest unless the row still has the expected ModifyIndex."""
    if cas is not None and cas != (old.modify_index if old is not None else 0):
        raise BadRequest(f"Somebody has changed it since index {cas}, so nothing was done: read it again")


def _as_result(tables: Tables, row: TokenRow) -> WireRow[TokenRow]:
    """Return a token without its hash, and with only the fields of the cluster's current feature level.

    A command's result is stored in the replicated state for deduplication, so servers of every version must compute the
    same result.
    """
    return wire_row(row._replace(hash=""), tables.tokens.width)


def _row[AclObject: (PolicyRow, RoleRow, TokenRow)](
    tx: Tx,
    table: Table[str, AclObject],
    of: type[AclObject],
    row_id: str,
    given: Mapping[str, object],
    exists: bool,
    what: str,
) -> tuple[AclObject, AclObject | None]:
    """Build the policy, role or token row that a command writes. Return (new row, existing row or None).

    Raises BadRequest if the fields are invalid, if a row to update is missing, or if the ID of a new row is taken.
    """
    begun(tx.tables)
    old = table.get(row_id)
    if exists and old is None:
        raise BadRequest(f"Cannot find {what} {row_id}")
    if not exists and (old is not None or not row_id):
        name = "AccessorID" if of is TokenRow else "ID"
        raise BadRequest(f"Invalid {what.capitalize()}: {name} is already in use")
    key = "accessor" if of is TokenRow else "id"
    created = tx.index if old is None else old.create_index
    fields = {key: row_id, "create_index": created, "modify_index": tx.index}
    return decode_row(of, given, what, **fields), old


def identities_in(given: Mapping[str, object]) -> list[tuple[str, str]]:
    """Return the template and name of each identity in the fields of a token or role. Raises BadRequest."""
    row = decode_row(RoleRow, {"identities": given.get("identities", ())}, "role", id="", name="")
    return [(template, name) for template, name, _ in row.identities]


def _check_identities(given: Mapping[str, object]) -> None:
    """Validate the identities and templated policies of a token or role. Raises BadRequest.

    This runs on the leader and not in `apply`, because later versions may know more templates, and `apply` must behave
    the same in every version.
    """
    for template, name in identities_in(given):
        if problem := templates.problem(template, name):
            raise BadRequest(problem)


def _check_links(tables: Tables, row: RoleRow | TokenRow) -> None:
    """Raise BadRequest if the row links to a missing policy or role, or exceeds a size limit."""
    roles = row.roles if isinstance(row, TokenRow) else ()
    if len(row.policies) + len(roles) + len(row.identities) > LINKS_MAX or len(row.description) > TEXT_CHARS_MAX:
        raise BadRequest(f"at most {LINKS_MAX} policies, roles and identities, and {TEXT_CHARS_MAX} characters of text")
    for policy in row.policies:
        if policy not in tables.policies.rows:
            raise BadRequest(f'No such ACL policy with ID "{policy[:64]}"')
    for role in roles:
        if role not in tables.roles.rows:
            raise BadRequest(f'No such ACL role with ID "{role[:64]}"')


def _check_secret(tables: Tables, row: TokenRow) -> None:
    if not row.hash:
        raise BadRequest("a new token needs a secret")
    if row.hash in tables.accessors:
        raise BadRequest("Invalid Token: SecretID is already in use")
