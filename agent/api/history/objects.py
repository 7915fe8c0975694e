"""Reads the history of one key, entry, intention or policy, and renders its versions as the API shows the object."""

from base64 import b64encode

from msgspec import Struct
from msgspec.structs import astuple

from rostra.agent.http.routing import Request
from rostra.mesh.entries import INTENTIONS, show
from rostra.mesh.fields import Json
from rostra.mesh.kinds.parts import is_name
from rostra.runtime.concurrency.slices import each_in_slices, next_slice
from rostra.server.state.access.acl import TokenRow, Tokens
from rostra.server.state.engine.actor import read_actor
from rostra.server.state.engine.rows import read_row
from rostra.server.state.history.objects import fields_of
from rostra.server.state.history.points import Point, check_gaps, check_reach, not_enabled, not_recorded, version_at
from rostra.server.state.history.queries import Actors, ActorsRow, Reach, ReachRow, Versions
from rostra.server.state.history.selection import Selection
from rostra.server.state.history.versions import CONFIG, EXISTING, INTENTION, KV, POLICY, GapRow, ScopeRow, VersionRow
from rostra.wire.errors import Conflict, Denied, NotFound
from rostra.wire.values.durations import format_time

#: The number of versions that are listed for a service-intentions entry. Each is assembled from all its sources.
ASSEMBLED_MAX = 50


class ObjectHistory(Struct, frozen=True):
    """An object's versions, oldest first. Only a service-intentions entry has several parts."""

    selection: Selection
    reach: ReachRow
    parts: list[list[VersionRow]]

    @property
    def is_assembled(self) -> bool:
        return self.selection.of_kind == INTENTION and not self.selection.source

    @property
    def name(self) -> str:
        selection = self.selection
        if self.is_assembled:
            return f"{INTENTIONS}/{selection.name}"
        return f"{selection.source} => {selection.name}" if selection.source else selection.name

    @property
    def current(self) -> list[VersionRow]:
        return [versions[-1] for versions in self.parts]

    @property
    def last_change(self) -> int:
        return max((row.since_index for row in self.current), default=self.reach.scope.since_index)

    @property
    def first_point(self) -> tuple[int, int]:
        """The index and time from which the object's state is known."""
        firsts: list[VersionRow | ScopeRow] = [versions[0] for versions in self.parts]
        if self.is_assembled or not firsts:
            firsts.append(self.reach.scope)
        return max((row.since_index, row.since_ms) for row in firsts)

    def at(self, point: Point) -> list[VersionRow]:
        """Return each part's version at the point. Raises Conflict if the history does not have it."""
        check_reach(self.name, ScopeRow("", "", *self.first_point), point)
        check_gaps(self.reach.gaps, point)
        return [version_at(self.selection.of_kind, versions, point) for versions in self.parts]

    def shown(self, rows: list[VersionRow]) -> Json:
        """Return the `Value` and `Flags` of the object that has these versions of its parts."""
        if self.is_assembled:
            entry = intentions_entry(rows)
            return {"Value": entry and show(entry), "Flags": 0}
        if not rows or rows[0].is_purged:
            return {"Value": None, "Flags": 0}
        return {"Value": shown_value(self.selection.of_kind, rows[0]), "Flags": rows[0].flags}

    async def listed(self) -> list[Json]:
        """Return the versions for the API, newest first and without actors."""
        first_index, _ = self.first_point
        changes = {row.since_index: row for versions in self.parts for row in versions if row.action != EXISTING}
        indexes = [first_index, *sorted(index for index in changes if index > first_index)]
        items: list[Json] = []
        existed = True
        for index in indexes[-ASSEMBLED_MAX:] if self.is_assembled else indexes:
            await next_slice()
            rows = [next(row for row in reversed(versions) if row.since_index <= index) for versions in self.parts]
            is_purged = any(row.is_purged for row in rows)
            change = changes.get(index)
            item = listed_version(
                self.name, index, change.since_ms if change else None, change.action if change else EXISTING
            )
            item |= {"Current": index == indexes[-1], "Purged": is_purged, **self.shown([] if is_purged else rows)}
            exists = is_purged or item["Value"] is not None
            if self.is_assembled and change and exists:
                item["Action"] = "changed" if existed else "created"
            existed = exists
            if change or exists:
                items.append(item)
        return items[::-1]


def listed_version(name: str, index: int, at_ms: int | None, action: str) -> Json:
    return {"Name": name, "Index": index, "Time": None if at_ms is None else format_time(at_ms), "Action": action}


def intentions_entry(rows: list[VersionRow]) -> Json | None:
    """Assemble a service-intentions entry from the versions of its parts. Return None if it has no sources."""
    entry: Json = {"Kind": INTENTIONS}
    sources = []
    for row in rows:
        if row.value is None:
            continue
        fields = fields_of(row.value)
        entry.setdefault("Name", row.title)
        if "Source" not in fields:
            entry |= fields
        elif is_name(fields["Source"]["Name"]):  # as in `entry_row`
            sources.append(fields["Source"])
    return entry | {"Sources": tuple(sources)} if sources else None


def shown_value(kind: str, row: VersionRow) -> object:
    if row.value is None:
        return None
    if kind == KV:
        return b64encode(row.value).decode()
    fields = fields_of(row.value)
    if kind == CONFIG:
        return show(fields)
    if kind == POLICY:
        return {"ID": row.name, **fields}
    if "Source" not in fields:  # the fields that the sources share
        return fields
    source = dict(fields["Source"])
    names = {"SourceName": source.pop("Name"), "SourcePeer": source.pop("Peer", ""), "DestinationName": row.title}
    return {name: value for name, value in (names | source | {"Meta": fields.get("Meta")}).items() if value}


async def read_reach(request: Request, selection: Selection) -> ReachRow:
    """Return the selection's reach. Raises Conflict if it has no history.

    Read it after the versions: pruning between the two reads then makes the result stricter, and not wrong.
    """
    row = (await request.reads.rows(Reach(*astuple(selection)))).rows.get("")
    if row is not None:
        return ReachRow(read_row(ScopeRow, row[0]), tuple(read_row(GapRow, gap) for gap in row[1]))
    if selection.of_kind == KV:
        raise not_enabled(selection.name)
    raise not_recorded("the history begins a moment after the cluster has its first leader: try again")


async def read_history(request: Request, selection: Selection) -> ObjectHistory:
    """Read the history of a selection that is not a tree. Raises RostraError."""
    result = await request.reads.rows(Versions(*astuple(selection)))
    if result.hides:
        raise Denied(f"Permission denied: the token may not read {selection.name[:256]!r} in another letter case")
    parts: dict[str, list[VersionRow]] = {}
    async for key, row in result:
        parts.setdefault(key[0], []).append(read_row(VersionRow, row))
    reach = await read_reach(request, selection)
    if selection.of_kind == POLICY and not parts:
        raise NotFound(f"no policy in the history has the ID or name {selection.name[:256]!r}")
    if selection.of_kind == POLICY and len(parts) > 1:
        ids = [name + " (deleted)" * (versions[-1].value is None) for name, versions in parts.items()]
        raise Conflict(f"several policies have had the name {selection.name!r}; give an ID: {', '.join(ids[:16])}")
    return ObjectHistory(selection, reach, list(parts.values()))


async def add_actors(request: Request, selection: Selection, items: list[Json]) -> None:
    """Set the `Actor` of listed versions. It is None unless the servers show it to this caller."""
    actors: dict[int, str] = {}
    async for _, row in await request.reads.rows(Actors(*astuple(selection))):
        actors.update(read_row(ActorsRow, row).actors)
    named = {
        item["Index"]: read_actor(actors[item["Index"]])
        async for item in each_in_slices(items)
        if item["Index"] in actors
    }
    accessors = tuple(sorted({accessor async for accessor, _, _ in each_in_slices(named.values()) if accessor}))
    tokens = (await request.reads.rows(Tokens(only=accessors))).rows if accessors else {}
    async for item in each_in_slices(items):
        accessor, node, subject = named.get(item["Index"], ("", "", ""))
        description = read_row(TokenRow, tokens[accessor]).description if accessor in tokens else ""
        item["Actor"] = {"AccessorID": accessor, "Description": description, "Node": node} if node or accessor else None
        if subject:
            item["Actor"]["Subject"] = subject
