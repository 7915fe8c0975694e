"""Auth methods and their binding rules in the state. `acl/auth_method.py` interprets them; a login creates a token."""

import re
from collections.abc import Iterable, Mapping
from typing import Annotated, Any, ClassVar, NamedTuple

from msgspec import Struct

from rostra.acl.auth_method import SECRETS, TYPES, BadMethod, bind_variables, bound_name, check_binding, read_settings
from rostra.server.state import replay_rules
from rostra.server.state.access.acl import (
    HIDDEN,
    TEXT_CHARS_MAX,
    TOKEN_NAME_CHARS_MAX,
    AclQuery,
    TokenRow,
    begun,
    delete_token,
    keys_among,
    permissions_changed,
)
from rostra.server.state.engine.pacing import paced
from rostra.server.state.engine.resource import Resource, Table, regroup
from rostra.server.state.engine.transaction import AclCommand, Leader, Tables, Tx, View
from rostra.server.state.federation.independence import is_independent
from rostra.server.state.federation.lineage import stored_lineage
from rostra.server.state.federation.primary import followed
from rostra.server.state.federation.primary_owned import is_own_token
from rostra.wire.codec import decode_row
from rostra.wire.errors import BadRequest, Conflict
from rostra.wire.feature_level import Since
from rostra.wire.values.shell import shell_words

SELECTOR_CHARS_MAX = 2048
#: The lifetime of an OIDC login's token, if its auth method has no `MaxTokenTTL`.
OIDC_TTL_DEFAULT_MS = 12 * 3_600_000
_NAMED_MAX = 20
_TTL_MIN_MS = 60_000
_TTL_MAX_MS = 86_400_000


class MethodRow(NamedTuple):
    name: str
    type: str
    description: str = ""
    display_name: str = ""
    max_ttl_ms: int = 0  # lifetime of the tokens that logins create; 0: see `token_ttl_ms`
    locality: str = ""  # locality of those tokens: "global", or local to this datacenter
    config: dict[str, object] | None = None  # keyed by Consul's field names
    create_index: int = 0
    modify_index: int = 0
    token_name_format: Annotated[str, Since(4)] = ""  # see `token_name`


class BindingRow(NamedTuple):
    id: str
    method: str
    bind_type: str
    bind_name: str
    description: str = ""
    selector: str = ""
    variables: dict[str, str] | None = None
    create_index: int = 0
    modify_index: int = 0


class SetMethod(Struct, AclCommand, frozen=True):
    """Create or replace an auth method. `method` has the fields of MethodRow by name, without name and indexes."""

    kind: ClassVar[str] = "acl.set-method"
    maps: ClassVar[dict[str, type]] = {"method": MethodRow}
    name: str
    method: dict[str, Any]

    def before_log(self, leader: Leader) -> SetMethod:
        """Validate the auth method's settings on the leader. Raises BadRequest.

        Conflicts with the current state are left to `apply`, because this may be a retry of a write that already
        succeeded.
        """
        try:
            row = self._row(leader.tables, 0)
        except BadRequest, Conflict:
            return self
        if problem := problem_of(row):
            raise BadRequest(problem)
        if row.locality == "global" and followed(leader.tables) and not is_independent(leader.tables):
            raise BadRequest("Invalid Auth Method: TokenLocality 'global' can only be used in the primary datacenter")
        return self

    def apply(self, tx: Tx) -> None:
        row = self._row(tx.tables, tx.index)
        tx.put(tx.tables.methods, row.name, row)
        tx.invalidate("table:acl", row.name)

    def _row(self, tables: Tables, index: int) -> MethodRow:
        """Return the row that this command would store. Raises BadRequest."""
        begun(tables)
        old = tables.methods.get(self.name)
        created = index if old is None else old.create_index
        given = {"type": old.type if old is not None else "", **self.method}
        kept = {name.lower(): value for name, value in (old.config or {}).items()} if old is not None else {}
        given["config"] = {  # a redacted secret that is written back keeps its stored value
            name: kept.get(name.lower(), "") if value == HIDDEN and name.lower() in SECRETS else value
            for name, value in (given.get("config") or {}).items()
        }
        row: MethodRow = decode_row(
            MethodRow, given, "method", name=self.name, create_index=created, modify_index=index
        )
        if old is not None and row.type != old.type:
            raise BadRequest("the Type field of an Auth Method is immutable")
        return row


def problem_of(row: MethodRow) -> str:
    """Return why the auth method is invalid, or ""."""
    if not row.name:
        return "Invalid Auth Method: no Name is set"
    if not row.name.replace("-", "").replace("_", "").isalnum() or not row.name.isascii() or len(row.name) > 128:
        return "Invalid Auth Method: invalid Name. Only alphanumeric characters, '-' and '_' are allowed"
    if row.type not in TYPES:
        return f"Invalid Auth Method: Type should be one of: [{' '.join(TYPES)}]"
    if row.max_ttl_ms and not _TTL_MIN_MS <= row.max_ttl_ms <= _TTL_MAX_MS:
        bound = "less than 1m0s" if row.max_ttl_ms < _TTL_MIN_MS else "more than 24h0m0s"
        return f"MaxTokenTTL cannot be {bound} (was {row.max_ttl_ms / 1000:g}s)"
    if row.locality not in ("", "local", "global"):
        return "Invalid Auth Method: TokenLocality should be one of 'local' or 'global'"
    if len(row.description) > TEXT_CHARS_MAX or len(row.display_name) > TEXT_CHARS_MAX:
        return f"Invalid Auth Method: a text has more than {TEXT_CHARS_MAX} characters"
    if len(row.token_name_format) > TOKEN_NAME_CHARS_MAX:
        return f"Invalid Auth Method: TokenNameFormat has more than {TOKEN_NAME_CHARS_MAX} characters"
    try:
        settings = read_settings(row.type, row.config or {})
    except BadMethod as e:
        return f"Invalid Auth Method: {e}"
    try:
        token_name(row, bind_variables(settings, {}))
    except BadMethod as e:
        known = "${auth_method_type}, ${auth_method_name} and ${value.NAME} for a name in ClaimMappings"
        return f"Invalid Auth Method: TokenNameFormat: {e}. It may use {known}"
    return ""


def token_ttl_ms(method: MethodRow) -> int:
    """Return the lifetime of a login's token, or 0 if it never expires.

    A person can log in again with OIDC, but a workload that has logged in with a JWT keeps its token while it runs.
    """
    return method.max_ttl_ms or (OIDC_TTL_DEFAULT_MS if method.type == "oidc" else 0)


def token_name(method: MethodRow, claims: Mapping[str, str]) -> str:
    """Return the name of a login's token: TokenNameFormat with its variables replaced. Raises BadMethod."""
    text = re.sub(
        r"(?<!\$)\$\{\s*auth_method_(type|name)\s*\}", lambda found: getattr(method, found[1]), method.token_name_format
    )
    return bound_name(text, claims)[:TOKEN_NAME_CHARS_MAX]


class DeleteMethod(Struct, AclCommand, frozen=True):
    """Remove an auth method with its binding rules, and all tokens of its logins.

    Auth methods are not replicated, so after a promotion a method and its global tokens belong to different sites. The
    new primary then deletes the tokens without having the method, and the previous one keeps the method until then.
    """

    kind: ClassVar[str] = "acl.delete-method"
    name: str

    def apply(self, tx: Tx) -> bool:
        """Return True if the auth method or one of its tokens existed. Raises Conflict."""
        tables = tx.tables
        method = tables.methods.get(self.name)
        tokens = [tables.tokens.rows[one] for one in paced(tables.tokens_of_method.get(self.name, ()))]
        if tables.level >= replay_rules.WHOLE_METHOD_DELETION:
            self._check_none_stays(tables, method, tokens)
        if method is None and (not tokens or tables.level < replay_rules.WHOLE_METHOD_DELETION):
            return False
        tx.delete(tables.methods, self.name)
        for binding in list(tables.bindings_of_method.get(self.name, ())):
            tx.delete(tables.bindings, binding)
        for token in tokens:
            if is_own_token(tables, token):  # the primary may have a method of the same name
                delete_token(tx, token.accessor)
        permissions_changed(tx)
        return True

    def _check_none_stays(self, tables: Tables, method: MethodRow | None, tokens: list[TokenRow]) -> None:
        """Raise Conflict if only the primary can delete some tokens of the method."""
        copies = [token for token in paced(tokens) if not is_own_token(tables, token)]
        staying = sorted(one.accessor for one in paced(copies) if method is None or _may_be_of(tables, method, one))
        if not staying:
            return
        primary = followed(tables)
        more = f" and {len(staying) - _NAMED_MAX} more" if len(staying) > _NAMED_MAX else ""
        command = f"rostra acl auth-method delete -datacenter={shell_words(primary)} -name={shell_words(self.name)}"
        raise Conflict(
            f"nothing was deleted, because these global tokens of the auth method {self.name} would stay valid:"
            f" {', '.join(staying[:_NAMED_MAX])}{more}. Delete each with `rostra acl token delete`, or run `{command}`,"
            f" which deletes any method of that name in the primary {primary} and all these tokens"
        )


def _may_be_of(tables: Tables, method: MethodRow, token: TokenRow) -> bool:
    """Return whether a secondary's auth method may have created a global token, while this site was the primary.

    Another primary has created the token if both its time and its index lie in that primary's epoch.
    """
    site = tables.cluster.rows[""].datacenter
    lineage = stored_lineage(tables)
    token_epoch = max((epoch for epoch, began_ms, _ in lineage.terms if 0 < began_ms <= token.created_ms), default=0)
    was_primary = method.locality == "global"
    for (datacenter, _, epoch), first, last, _ in lineage.spans:
        if datacenter == site:
            was_primary = True
        elif epoch == token_epoch and first <= token.create_index <= last:
            return False
    return was_primary and token.create_index > method.create_index


class SetBinding(Struct, AclCommand, frozen=True):
    """Create or replace a binding rule. `binding` has the fields of BindingRow by name, without id and indexes.

    If `exists` is set, the rule must exist and is replaced; it keeps its auth method.
    """

    kind: ClassVar[str] = "acl.set-binding"
    maps: ClassVar[dict[str, type]] = {"binding": BindingRow}
    id: str
    binding: dict[str, object]
    exists: bool = False

    def before_log(self, leader: Leader) -> SetBinding:
        try:
            row, method = self._row(leader.tables, 0)
        except BadRequest, Conflict:
            return self  # see SetMethod
        if len(row.selector) > SELECTOR_CHARS_MAX or max(len(row.description), len(row.bind_name)) > TEXT_CHARS_MAX:
            raise BadRequest(f"Invalid Binding Rule: a text has more than {TEXT_CHARS_MAX} characters")
        try:
            settings = read_settings(method.type, method.config or {})
            check_binding(settings, row.bind_type, row.bind_name, row.variables or {})
        except BadMethod as e:
            raise BadRequest(f"Invalid Binding Rule: {e}") from None
        return self

    def apply(self, tx: Tx) -> None:
        row, _ = self._row(tx.tables, tx.index)
        tx.put(tx.tables.bindings, row.id, row)
        tx.invalidate("table:acl", row.id)

    def _row(self, tables: Tables, index: int) -> tuple[BindingRow, MethodRow]:
        """Return the row that this command would store, and its auth method. Raises BadRequest."""
        begun(tables)
        old = tables.bindings.get(self.id)
        if self.exists != (old is not None) or not self.id:
            what = f"cannot find binding rule {self.id[:64]}" if self.exists else "the ID of the rule is in use"
            raise BadRequest(what)
        given = {**self.binding, "method": self.binding.get("method") or (old.method if old is not None else "")}
        created = index if old is None else old.create_index
        row: BindingRow = decode_row(BindingRow, given, "binding", id=self.id, create_index=created, modify_index=index)
        if old is not None and row.method != old.method:
            raise BadRequest("the AuthMethod field of an Binding Rule is immutable")
        if not row.method:
            raise BadRequest("Invalid Binding Rule: no AuthMethod is set")
        method = tables.methods.get(row.method)
        if method is None:
            raise BadRequest(f'cannot find auth method with name "{row.method[:64]}"')
        return row, method


class DeleteBinding(Struct, AclCommand, frozen=True):
    """Delete a binding rule. Tokens that logins created through it remain."""

    kind: ClassVar[str] = "acl.delete-binding"
    id: str

    def apply(self, tx: Tx) -> bool:
        """Return True if the binding rule existed."""
        tx.invalidate("table:acl", self.id)
        return tx.delete(tx.tables.bindings, self.id) is not None


class Methods(Struct, AclQuery, frozen=True):
    """Query {name: MethodRow} of all auth methods, or only of those named in `only`."""

    kind: ClassVar[str] = "acl.methods"
    only: tuple[str, ...] | None = None

    def keys(self, view: View) -> Iterable[str]:
        return keys_among(view, view.tables.methods, self.only)

    def row(self, view: View, key: str) -> MethodRow | None:
        """Return the auth method with its secrets redacted."""
        row = view.tables.methods.get(key)
        hidden = {name: HIDDEN for name in (row.config or {}) if name.lower() in SECRETS} if row is not None else None
        return row._replace(config={**(row.config or {}), **hidden}) if row is not None and hidden else row


class Bindings(Struct, AclQuery, frozen=True):
    """Query {id: BindingRow} of all binding rules, or only of those whose ID is in `only`."""

    kind: ClassVar[str] = "acl.bindings"
    only: tuple[str, ...] | None = None

    def keys(self, view: View) -> Iterable[str]:
        return keys_among(view, view.tables.bindings, self.only)

    def row(self, view: View, key: str) -> BindingRow | None:
        return view.tables.bindings.get(key)


class AuthMethodResource(
    Resource,
    commands=(SetMethod, SetBinding, DeleteBinding, DeleteMethod),
    queries=(Methods, Bindings),
):
    def declare(self) -> None:
        self.methods: Table[str, MethodRow] = Table(
            "auth_methods", MethodRow, key=lambda row: row.name, ordered=True, part="acl"
        )
        self.bindings_of_method: dict[str, dict[str, None]] = {}  # in the order of the table's rows
        self.bindings: Table[str, BindingRow] = Table(
            "binding_rules", BindingRow, self._binding_changed, key=lambda row: row.id, ordered=True, part="acl"
        )

    def _binding_changed(self, key: str, old: BindingRow | None, new: BindingRow | None) -> None:
        regroup(self.bindings_of_method, key, [old.method] if old else (), [new.method] if new else ())
