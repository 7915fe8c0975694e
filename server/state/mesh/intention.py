"""Storage of intentions, which say which service may connect to which. There is one per (source, destination).

Either name may be "*". Pairs are unique regardless of case: a second intention that differs only by case replaces the
first, or is refused if it has another ID. Names are stored in the case in which they were written, because sources
match case-sensitively. `acl/intention.py` decides which intention wins, for the proxies and the API alike.
"""

from collections.abc import Iterable
from itertools import chain
from typing import ClassVar

from msgspec import Struct, field
from msgspec.structs import replace
from sortedcontainers import SortedDict

from rostra.acl.authorizer import Authorizer
from rostra.acl.intention import ANY, precedence
from rostra.acl.intention_marks import split_source
from rostra.acl.permission import connection_action
from rostra.mesh.entries import CHARS_MAX, INTENTIONS, checked, size_of, size_problems
from rostra.mesh.graph import missing_providers
from rostra.mesh.kinds.intentions import SITE_IN_NAME, SOURCES_MAX, open_connections
from rostra.server.state.engine.cursors import merge, scan, scan_group
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.normalize import canonical
from rostra.server.state.engine.resource import Pair, Resource, Table, add, move, take
from rostra.server.state.engine.rows import IntentionRow
from rostra.server.state.engine.transaction import (
    IntentionCommand,
    Leader,
    PublicQuery,
    Tables,
    Tx,
    UnfilteredQuery,
    View,
)
from rostra.server.state.mesh.effective_intention import derived_id, effective, with_local_denies
from rostra.server.state.mesh.peer_intention import WATCH_KEY as OF_PEERS
from rostra.server.state.mesh.peer_intention import as_intention_row, check_unchanged, keep_head_for_peers, peer_keys
from rostra.wire.errors import BadRequest, Conflict
from rostra.wire.reasons import Reason

#: The size allowed for a source's field names and its action.
_SOURCE_CHARS = 32
#: The key of a query's row: (source, destination), followed by the peer if the intention has one.
_Key = tuple[str, ...]


class _Size(Struct):
    """Running totals of one destination's intentions, so that a write checks the limits without reading them all."""

    source_chars: int = 0
    permission_values: int = 0
    permission_chars: int = 0

    def count(self, row: IntentionRow, sign: int) -> None:
        """Add a row (`sign` 1) or subtract it (-1)."""
        self.source_chars += sign * _source_chars(row)
        if row.permissions:
            values, chars = size_of(row.permissions)
            self.permission_values += sign * values
            self.permission_chars += sign * chars


def _source_chars(intention: IntentionRow | SetIntention) -> int:
    return _SOURCE_CHARS + len(intention.source) + len(intention.description)


class SetIntention(Struct, frozen=True):
    """Create or update the intention of a source and destination, and return its id.

    If `id` names an existing intention, that intention is updated, even if its source or destination changes. With an
    `id`, Conflict is raised if another intention has this source and destination. Without an `id`, any intention of
    this source and destination is replaced.
    """

    kind: ClassVar[str] = "intention.set"
    source: str
    destination: str
    action: str
    description: str = ""
    meta: dict[str, str] = field(default_factory=dict)
    id: str = ""
    #: HTTP permissions, which replace `action`.
    permissions: tuple[dict[str, object], ...] = ()
    drain_ms: int = 0
    cas: int | None = None  # see `check_unchanged`

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        """Require intention write permission on the destination, and on the previous destination if `id` exists."""
        former = (destination for _, destination in tables.intentions_by_id.get(self.id, ()))
        return all(can.intention_write(destination) for destination in (self.destination, *former))

    def problems(self) -> list[str]:
        """Return the errors in this intention that do not depend on the state."""
        found = []
        for label, name in (("SourceName", self.source), ("DestinationName", self.destination)):
            if not name:
                found.append(f"{label} must be set")
            elif ANY in name and name != ANY:
                found.append(f"{label}: wildcard character '*' cannot be used with partial values")
        if self.action not in ("allow", "deny") and not self.permissions:
            found.append("Action must be set to 'allow' or 'deny'")
        return found

    @property
    def entry(self) -> dict[str, object]:
        """Return a service-intentions entry with only this source."""
        source = {"Name": self.source, "Action": self.action, "Permissions": self.permissions}
        source["OpenConnections"] = open_connections(self.drain_ms)
        return {"Kind": INTENTIONS, "Name": self.destination, "Sources": (source,)}

    def before_log(self, leader: Leader) -> SetIntention:
        self._refuse_too_many(leader.tables)
        refuse_site_in_name(leader.tables, self.source, self.destination)
        if not self.permissions and not self.drain_ms:
            return self
        entry = checked(self.entry)
        return replace(self, permissions=entry["Sources"][0].get("Permissions", ()))

    def _refuse_too_many(self, tables: Tables) -> None:
        """Raise BadRequest if this write would exceed the size limits of the destination's intentions.

        The limits exist because each proxy of the destination receives all of its intentions. The leader checks them
        before proposing, and `apply` does not, because Raft logs of release 0.1 may exceed them. A change that adds
        nothing always passes.
        """
        rows = tables.intentions.rows
        pairs = tables.intentions_for.get(self.destination.lower(), ())
        replaced = {*tables.intentions_like(self.source, self.destination), *tables.intentions_by_id.get(self.id, ())}
        own = [pair for pair in replaced if pair[1].lower() == self.destination.lower()]
        chars = tables.intention_sizes.get(self.destination.lower(), _Size()).source_chars
        more = _source_chars(self) - sum(_source_chars(rows[pair]) for pair in own)
        if (not own and len(pairs) >= SOURCES_MAX) or (more > 0 and chars + more > CHARS_MAX):
            raise BadRequest(
                f"too many intentions for {self.destination}: it may have {SOURCES_MAX} sources, and {CHARS_MAX}"
                " characters with their descriptions; delete some, or let * stand for them"
            )

    def apply(self, tx: Tx) -> str:
        for problem in (*self.problems(), *missing_providers(self.entry, tx.tables.entries.get)):
            raise BadRequest(problem)
        if self.cas is not None:
            pairs = tx.tables.intentions_like(self.source, self.destination)
            check_unchanged(tx.tables.intentions.rows[pairs[0]] if pairs else None, self.cas, self.destination)
        _keep_head(tx, self.destination.lower())
        made = self.put(tx)
        tables = tx.tables
        if self.permissions:  # a destination's intentions are shown as one entry
            size = tables.intention_sizes[self.destination.lower()]
            for problem in size_problems(1 + size.permission_values, size.permission_chars):  # 1: the list of sources
                raise BadRequest(f"with the other permissions for {self.destination}, {problem}")
        return made

    def put(self, tx: Tx) -> str:
        """Store the intention without validating it, and return its ID. The caller must have validated it already."""
        head = tx.tables.entries.get((INTENTIONS, self.destination.lower()))
        jwt = head.entry.get("JWT", {}) if head is not None and self.action != "deny" else {}
        key = (self.source, self.destination)
        table = tx.tables.intentions
        former = tx.tables.intentions_like(*key)
        if self.id:
            for other in [table.rows[pair] for pair in former]:
                if other.id != self.id:
                    raise Conflict(duplicate(other), Reason.DUPLICATE_INTENTION)
            former = sorted(tx.tables.intentions_by_id.get(self.id, ()), key=lambda pair: pair != key)
        old = table.rows[former[0]] if former else None
        row = IntentionRow(
            self.source,
            self.destination,
            connection_action(self.action, jwt),
            old.id
            if old is not None
            else self.id or derived_id(tx.cluster_id, str(tx.index), self.source, self.destination),
            self.description,
            canonical(self.meta),
            precedence(self.source, self.destination),
            old.created_at_ms if old is not None else tx.at_ms,
            old.updated_at_ms if old is not None else tx.at_ms,
            old.create_index if old is not None else tx.index,
            old.modify_index if old is not None else tx.index,
            canonical(self.permissions),
            jwt,
            self.drain_ms,
        )
        if row != old:
            if old is not None:
                row = row._replace(updated_at_ms=tx.at_ms, modify_index=tx.index)
            tx.put(table, key, row)
            _touch(tx, key)
        for pair in former:
            if pair != key:
                tx.delete(table, pair)
                _touch(tx, pair)
        return row.id


class DeleteIntention(Struct, IntentionCommand, frozen=True):
    """Delete the intention with this source and destination, matched case-sensitively.

    The result is True even if no such intention exists. The caller must look up the stored spelling of the names first.

    Case matters because stored data of early releases can have two spellings, and the caller must be able to delete
    just one.
    """

    kind: ClassVar[str] = "intention.delete"
    source: str
    destination: str
    cas: int | None = None  # see `check_unchanged`

    def apply(self, tx: Tx) -> bool:
        key = (self.source, self.destination)
        check_unchanged(tx.tables.intentions.get(key), self.cas, self.destination)
        if tx.delete(tx.tables.intentions, key) is not None:
            _touch(tx, key)
        return True


class Intentions(Struct, PublicQuery, frozen=True):
    """Query {(source, destination): IntentionRow} of all intentions, or of those that match `id`, `pair` or `source`.

    `id` and `pair` select stored rows, for callers that edit them. Other results include the effect of local denies
    (`effective_intention.py`).
    """

    kind: ClassVar[str] = "intention.list"
    id: str = ""
    #: A source and a destination, in any case.
    pair: tuple[str, str] | None = None
    #: Only the intentions of this source, in any case, and of "*".
    source: str = ""
    #: Add the intentions with a `Peer`, under the keys (source, destination, peer).
    with_peers: bool = False

    def keys(self, view: View) -> Iterable[_Key]:
        view.reads("table:intentions")
        return chain(self._local_keys(view.tables), _peer_keys(view, self.with_peers, None))

    def _local_keys(self, tables: Tables) -> Iterable[Pair]:
        if self.id:
            return list(tables.intentions_by_id.get(self.id, ()))
        if self.pair:
            return sorted(tables.intentions_like(*self.pair))
        if self.source:
            stored = merge(*(scan_group(tables.intentions_from, name) for name in _or_any(self.source)))
            return with_local_denies(tables, stored)
        return with_local_denies(tables, scan(tables.intentions.order))

    def row(self, view: View, key: _Key) -> IntentionRow | None:
        row = view.tables.intentions.get((key[0], key[1])) if self.id or self.pair else _row(view.tables, key)
        return row if row is not None and self._selects(row) else None

    def _selects(self, row: IntentionRow) -> bool:
        if self.id:
            return row.id == self.id
        if self.pair:
            return (row.source.lower(), row.destination.lower()) == (self.pair[0].lower(), self.pair[1].lower())
        return not self.source or row.source.lower() in _or_any(self.source)

    def visible(self, can: Authorizer, key: _Key, row: IntentionRow) -> bool:
        return can.intention_read(row.destination)

    def sees_all(self, can: Authorizer) -> bool:
        return can.intention_read_all("")


class IntentionsFor(Struct, UnfilteredQuery, frozen=True):
    """Query {(source, destination): IntentionRow} of the intentions that can apply to connections to `destination`.

    `source` narrows them to connections from that service. The result includes the effect of local denies
    (`effective_intention.py`).
    """

    kind: ClassVar[str] = "intention.match"
    destination: str
    source: str = ""
    with_peers: bool = False  # as in `Intentions`

    def allowed(self, can: Authorizer, tables: Lookups) -> bool:
        return can.intention_read(self.destination)

    def keys(self, view: View) -> Iterable[_Key]:
        found: list[Iterable[Pair]] = []
        for destination in sorted(_or_any(self.destination)):
            view.reads("intention:" + destination)
            if self.source:
                for source in _or_any(self.source):
                    found.append(sorted(view.tables.intentions_like(source, destination)))
            else:
                found.append(scan_group(view.tables.intentions_for, destination))
        names = sorted(_or_any(self.destination))
        return chain(with_local_denies(view.tables, merge(*found), names), _peer_keys(view, self.with_peers, names))

    def row(self, view: View, key: _Key) -> IntentionRow | None:
        if self.source and key[0].lower() not in _or_any(self.source):
            return None
        return _row(view.tables, key) if key[1].lower() in _or_any(self.destination) else None


class IntentionsOfCaller(IntentionsFor, frozen=True):
    """Query `IntentionsFor` with the token of `source`, which need not be allowed to read intentions.

    A caller's agent needs these rows to tell denied requests from failed ones. The HTTP API never shows them.
    """

    kind: ClassVar[str] = "intention.of-caller"

    def allowed(self, can: Authorizer, tables: Lookups) -> bool:
        is_caller = bool(self.source) and can.service_write(self.source) and can.service_read(self.destination)
        return is_caller or IntentionsFor.allowed(self, can, tables)

    def row(self, view: View, key: _Key) -> IntentionRow | None:
        row = IntentionsFor.row(self, view, key)
        return None if row is None else row._replace(description="", meta={})


def _peer_keys(view: View, are_wanted: bool, destinations: list[str] | None) -> list[_Key]:
    if not are_wanted:
        return []
    view.reads(OF_PEERS)
    return peer_keys(view.tables, destinations)


def _row(tables: Tables, key: _Key) -> IntentionRow | None:
    return as_intention_row(tables, key) if len(key) > 2 else effective(tables, (key[0], key[1]))


def _or_any(name: str) -> set[str]:
    """Return the lower-case names by which an intention can apply to a service: its own, and "*"."""
    return {name.lower(), ANY}


class IntentionResource(
    Resource, commands=(SetIntention, DeleteIntention), queries=(Intentions, IntentionsFor, IntentionsOfCaller)
):
    """The table of intentions, with case-insensitive indexes."""

    def declare(self) -> None:
        self.intentions_for: SortedDict = SortedDict()  # folded destination -> (source, destination)
        self.intentions_by_fold: dict[Pair, list[Pair]] = {}  # folded source and destination -> how they are spelled
        self.intentions_from: dict[str, list[Pair]] = {}  # folded source -> (source, destination)
        self.intention_sizes: dict[str, _Size] = {}  # by folded destination
        self.intentions_by_id: dict[str, list[Pair]] = {}
        self.intentions: Table[Pair, IntentionRow] = Table(
            "intentions",
            IntentionRow,
            self._intention_changed,
            key=lambda row: (row.source, row.destination),
            ordered=True,
        )
        self.has_watch_keys("intentions", intention=self.intentions_for)
        self.spelling["intention"] = str.lower

    def intentions_like(self, source: str, destination: str) -> list[Pair]:
        """Return the keys of the intentions with this source and destination, ignoring case. An exact match comes
        first.
        """
        key = (source, destination)
        return sorted(self.intentions_by_fold.get((source.lower(), destination.lower()), ()), key=lambda k: k != key)

    def _intention_changed(self, key: Pair, old: IntentionRow | None, new: IntentionRow | None) -> None:
        source = key[0].lower()
        destination = key[1].lower()
        if old is None:
            add(self.intentions_for, destination, key)
            add(self.intentions_from, source, key)
            add(self.intentions_by_fold, (source, destination), key)
        elif new is None:
            take(self.intentions_for, destination, key)
            take(self.intentions_from, source, key)
            take(self.intentions_by_fold, (source, destination), key)
        move(self.intentions_by_id, key, old.id if old else "", new.id if new else "")
        size = self.intention_sizes.setdefault(destination, _Size())
        if old is not None:
            size.count(old, -1)
        if new is not None:
            size.count(new, 1)
        if destination not in self.intentions_for:
            del self.intention_sizes[destination]


def duplicate(row: IntentionRow) -> str:
    """Return the error message for a duplicate intention, in the words that clients match."""
    return (
        f"duplicate intention found: {row.action.upper()} default/{row.source} => default/{row.destination} "
        f"(ID: {row.id}, Precedence: {row.precedence})"
    )


def refuse_site_in_name(tables: Tables, source: str, destination: str) -> None:
    """Raise BadRequest for a new source such as `peer:SITE/web`, whichever command writes it."""
    if split_source(source)[0] and (source, destination) not in tables.intentions.rows:
        raise BadRequest(f"the source {source[:128]} would match nobody: {SITE_IN_NAME}")


def invalidate_entry(tx: Tx, destination: str) -> None:
    """Invalidate the queries for the service-intentions entry of `destination`, which must be in lower case.

    If the destination has no intentions left, also delete the entry.
    """
    invalidate_intention(tx, destination)
    if destination not in tx.tables.intentions_for:
        keep_head_for_peers(tx, destination)
        tx.delete(tx.tables.entries, (INTENTIONS, destination))


def invalidate_intention(tx: Tx, destination: str, *pairs: Pair) -> None:
    """Invalidate the queries for the intentions `pairs`, and for the entry of their lower-case `destination`."""
    for key in (*pairs, (INTENTIONS, destination)):
        tx.invalidate("intention:" + destination, key)
        tx.invalidate("table:intentions", key)
    if destination in tx.tables.peer_intentions.rows:  # they share the entry's JWT requirement
        tx.invalidate(OF_PEERS)
    for source, denied in tx.tables.denies.order or ():
        if denied == ANY:  # the rows that such a deny adds depend on the destination's intentions
            tx.invalidate("intention:" + destination, (source, destination))
            tx.invalidate("table:intentions", (source, destination))


def _keep_head(tx: Tx, destination: str) -> None:
    """Store the fields of an entry that so far has only peers' sources, so that its `JWT` covers a first local one."""
    row = tx.tables.peer_intentions.get(destination)
    if row is not None and destination not in tx.tables.intentions_for:
        head = {name: value for name, value in row.entry.items() if name != "Sources"}
        tx.put(tx.tables.entries, (INTENTIONS, destination), row._replace(entry=head))


def _touch(tx: Tx, key: Pair) -> None:
    tx.invalidate("intention:" + key[1].lower(), key)
    tx.invalidate("table:intentions", key)
    invalidate_entry(tx, key[1].lower())
