"""Storage of prepared queries: named definitions that select the instances of a service.

Servers store definitions unchanged, and check only that names are unique and sessions exist. Agents validate the rest,
look up queries, fill in templates and select the instances (`agent/views/prepared_query.py`). A query that is tied to a
session is deleted with it.
"""

from collections.abc import Iterable
from typing import Annotated, ClassVar, NamedTuple

from msgspec import Struct

from rostra.acl.authorizer import Authorizer
from rostra.server.state.access.acl import HIDDEN
from rostra.server.state.engine.cursors import scan
from rostra.server.state.engine.resource import Resource, Table, add, take
from rostra.server.state.engine.transaction import PublicQuery, Tables, Tx, View
from rostra.wire.codec import decode_row
from rostra.wire.errors import BadRequest
from rostra.wire.feature_level import Since

TEMPLATE = "name_prefix_match"
#: The maximum characters in one query's strings. Every agent that executes queries caches all of them.
QUERY_SIZE_MAX = 16_384


class QueryRow(NamedTuple):
    id: str
    name: str = ""
    session: str = ""
    token: str = ""
    template: str = ""  # "" or TEMPLATE, which matches every name that has its name as a prefix
    regexp: str = ""
    remove_empty_tags: bool = False
    service: str = ""
    only_passing: bool = False
    connect: bool = False
    near: str = ""
    ignore_check_ids: tuple[str, ...] | None = None  # None if omitted, which the API shows
    tags: tuple[str, ...] | None = None  # `!a`: instances without the tag `a`
    node_meta: dict[str, str] | None = None
    service_meta: dict[str, str] | None = None
    nearest_datacenters: int = 0
    datacenters: tuple[str, ...] | None = None
    dns_ttl: str = ""
    create_index: int = 0
    modify_index: int = 0
    has_targets: Annotated[bool, Since(4)] = False  # `datacenters` were given as `Failover.Targets`, and are shown so
    #: For each item of `datacenters`, the peer that the target names instead, or "". Empty if no target is a peer.
    peers: Annotated[tuple[str, ...], Since(5)] = ()


class SetQuery(Struct, frozen=True):
    """Create or replace a prepared query. `query` has the fields of QueryRow by name, without id and indexes.

    `id` is generated before the command enters the Raft log. If `exists` is set, the query must exist and is replaced.
    """

    kind: ClassVar[str] = "query.set"
    maps: ClassVar[dict[str, type]] = {"query": QueryRow}
    id: str
    query: dict[str, object]
    exists: bool = False

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        old = tables.prepared_queries.get(self.id)
        return can.query_write(str(self.query.get("name", ""))) and (old is None or can.query_write(old.name))

    def apply(self, tx: Tx) -> str:
        tables = tx.tables
        old = _existing(tables, self.id) if self.exists else None
        if not self.exists and (not self.id or self.id in tables.prepared_queries.rows):
            raise BadRequest(f"a new prepared query needs an id of its own, not {self.id!r}")
        created = tx.index if old is None else old.create_index
        row = decode_row(
            QueryRow, self.query, "prepared query", id=self.id, create_index=created, modify_index=tx.index
        )
        if old is not None and row.token == HIDDEN:  # a redacted token was written back
            row = row._replace(token=old.token)
        row = row._replace(node_meta=_in_order(row.node_meta), service_meta=_in_order(row.service_meta))
        _check(tables, row)
        tx.put(tables.prepared_queries, row.id, row)
        tx.invalidate("table:queries", row.id)
        return row.id


class DeleteQuery(Struct, frozen=True):
    """Remove a query, which must exist."""

    kind: ClassVar[str] = "query.delete"
    id: str

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        old = tables.prepared_queries.get(self.id)
        return can.query_write("" if old is None else old.name)

    def apply(self, tx: Tx) -> None:
        _remove(tx, _existing(tx.tables, self.id).id)


class Queries(Struct, PublicQuery, frozen=True):
    """Query {id: QueryRow} of all prepared queries, or of `only` one."""

    kind: ClassVar[str] = "query.list"
    only: str = ""

    def keys(self, view: View) -> Iterable[str]:
        view.reads("table:queries")
        return [self.only] if self.only else scan(view.tables.prepared_queries.order)

    def row(self, view: View, key: str) -> QueryRow | None:
        row = view.tables.prepared_queries.get(key) if self.only in ("", key) else None
        is_secret = row is not None and bool(row.token) and view.tables.acl.get("") is not None
        return row._replace(token=HIDDEN) if row is not None and is_secret else row

    def visible(self, can: Authorizer, key: str, row: QueryRow) -> bool:
        return can.query_read(row.name)


class QueriesToRun(Struct, PublicQuery, frozen=True):
    """Query {id: QueryRow} of all prepared queries without their tokens, for agents to execute.

    This needs no permission. Permissions are checked on the instances that a prepared query returns.
    """

    kind: ClassVar[str] = "query.run"

    def keys(self, view: View) -> Iterable[str]:
        view.reads("table:queries")
        return scan(view.tables.prepared_queries.order)

    def row(self, view: View, key: str) -> QueryRow | None:
        row = view.tables.prepared_queries.get(key)
        return row._replace(token="") if row is not None and row.token else row

    def visible(self, can: Authorizer, key: str, row: QueryRow) -> bool:
        return True


class QueryResource(Resource, commands=(SetQuery, DeleteQuery), queries=(Queries, QueriesToRun)):
    """Prepared queries, by name and by session."""

    def declare(self) -> None:
        self.query_by_name: dict[str, str] = {}  # folded name -> id; "" is the catch-all template
        self.queries_of: dict[str, list[str]] = {}  # session -> ids
        self.prepared_queries: Table[str, QueryRow] = Table(
            "queries", QueryRow, self._query_changed, key=lambda row: row.id, ordered=True
        )

    def _query_changed(self, key: str, old: QueryRow | None, new: QueryRow | None) -> None:
        if old is not None:
            if _is_named(old):
                del self.query_by_name[old.name.lower()]
            if old.session:
                take(self.queries_of, old.session, key)
        if new is not None:
            if _is_named(new):
                self.query_by_name[new.name.lower()] = key
            if new.session:
                add(self.queries_of, new.session, key)


def end_queries_of(tx: Tx, session_id: str) -> None:
    """Delete the prepared queries of a session that has ended."""
    for query_id in list(tx.tables.queries_of.get(session_id, ())):
        _remove(tx, query_id)


def _remove(tx: Tx, query_id: str) -> None:
    tx.delete(tx.tables.prepared_queries, query_id)
    tx.invalidate("table:queries", query_id)


def _existing(tables: Tables, query_id: str) -> QueryRow:
    row = tables.prepared_queries.get(query_id)
    if row is None:
        raise BadRequest(f"Cannot modify non-existent prepared query: '{query_id}'")
    return row


def _check(tables: Tables, row: QueryRow) -> None:
    """Raise BadRequest if a query is too large, its name is taken, or its session does not exist.

    Clients match the wording of these errors.
    """
    if _size(row) > QUERY_SIZE_MAX:
        raise BadRequest(f"Invalid prepared query: its texts have more than {QUERY_SIZE_MAX} characters")
    if _is_named(row) and tables.query_by_name.get(row.name.lower(), row.id) != row.id:
        if not row.name:
            raise BadRequest("a query template with an empty name already exists")
        raise BadRequest(f"name '{row.name}' aliases an existing query name")
    if row.session and row.session not in tables.sessions.rows:
        raise BadRequest(f'invalid session "{row.session}"')


def _is_named(row: QueryRow) -> bool:
    return bool(row.name or row.template)


def _in_order(meta: dict[str, str] | None) -> dict[str, str] | None:
    """Return the map sorted by key, so that equal states serialize to equal bytes."""
    return meta and dict(sorted(meta.items()))


def _size(row: QueryRow) -> int:
    """Return the total length of the row's strings, plus 8 for each string in a list or map."""
    size = 0
    for value in row:
        if isinstance(value, str):
            size += len(value)
        elif isinstance(value, (tuple, dict)):
            texts = (*value, *value.values()) if isinstance(value, dict) else value
            size += sum(8 + len(text) for text in texts)
    return size
