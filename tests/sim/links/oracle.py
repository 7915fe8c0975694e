"""The safety invariants across sites, on top of each site's own oracle.

A write is recognized by a *marker*, a text in its arguments that no other write has. So a write that is applied twice
is noticed even if a hop has changed its client ID or sequence number.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from rostra.server.state.engine.entry import decode_entry
from rostra.server.state.federation.primary import followed
from rostra.server.state.federation.replication import ApplyReplicated
from tests.sim.oracle import Oracle
from tests.sim.world import World

Marker = tuple[str, object]

#: The argument that tells apart the writes of each kind.
_MARKED_BY = {
    "kv.set": "value",
    "acl.set-policy": "policy",
    "acl.delete-policy": "id",
    "acl.set-token": "accessor",
    "acl.delete-token": "accessor",
    "intention.set": "description",
    "intention.delete": "source",
}


def marker_of(kind: str, args: Mapping[str, Any]) -> Marker:
    return kind, repr(args.get(_MARKED_BY.get(kind, "")))


class Replicated(NamedTuple):
    """The replicated rows of a site. Policies and intentions always change in one transaction, but tokens need not."""

    rules: frozenset[str]
    tokens: frozenset[str]

    @staticmethod
    def of(tables: Any) -> Replicated:
        def versions(rows: Iterable[Any]) -> frozenset[str]:
            return frozenset(f"{row[0]}/{row[1]}: {row.description} at {row.modify_index}" for row in rows)

        rules = versions(tables.policies.rows.values()) | versions(tables.intentions.rows.values())
        return Replicated(rules, versions(tables.tokens.rows.values()))

    def differences(self, other: Replicated) -> list[str]:
        return sorted((self.rules ^ other.rules) | (self.tokens ^ other.tokens))


class LinkOracle:
    """Checks what agents are told about other sites, and what secondaries store."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.sites: dict[str, SiteOracle] = {}
        self.counts: Counter[str] = Counter()
        #: For each write of an agent, its position in the order of each site that has applied it.
        self._positions: dict[Marker, dict[str, int]] = {}
        self._sources: dict[Marker, str] = {}
        self._not_done: set[Marker] = set()
        #: The states of sites while they were primaries, by (datacenter, index), and all parts of those states.
        self._states: dict[tuple[str, int], Replicated] = {}
        self._rules: set[frozenset[str]] = set()
        self._tokens: set[str] = set()

    # -- writes

    def begins(self, marker: Marker, source: str) -> None:
        """Record a write of an agent of the site `source`."""
        self._positions[marker] = {}
        self._sources[marker] = source

    def applied(self, datacenter: str, marker: Marker, position: int, sender: str) -> None:
        """Check a write that `datacenter` applies, and that it has from the site `sender`, which may be itself."""
        positions = self._positions.get(marker)
        if positions is None:
            return
        if sender != self._sources[marker]:  # each route has its own client ID, which defeats deduplication
            self._world.violated("writes cross one link", f"{marker} reached {datacenter} through {sender}")
        if positions:
            self._world.violated("remote writes are applied once", f"{datacenter} applied {marker} after {positions}")
        if marker in self._not_done:
            self._world.violated("not done is never done", f"{marker} was reported as not done, and is in {datacenter}")
        positions[datacenter] = position

    def was_acknowledged(self, marker: Marker, datacenters: Iterable[str], result: tuple[Any, ...]) -> None:
        """Check that one of `datacenters` has applied the write with `result`: ("ok",) or ("err", code)."""
        for datacenter in datacenters:
            site = self.sites[datacenter]
            position = self._positions[marker].get(datacenter)
            if position is not None and site.results[position][: len(result)] == result:
                site.floor = max(site.floor, site.index_after[position])
                self.counts["key writes acknowledged" if marker[0] == "kv.set" else "primary writes acknowledged"] += 1
                return
        detail = f"{marker} was answered {result!r}, and is at {self._positions[marker]}"
        self._world.violated("acknowledged means applied", detail)

    def was_not_done(self, marker: Marker) -> None:
        self.counts["remote writes not done"] += 1
        self._not_done.add(marker)
        if positions := self._positions[marker]:
            self._world.violated("not done is never done", f"{marker} was reported as not done, and is at {positions}")

    # -- reads and watches

    def was_read(self, datacenter: str, mode: str, floor: int, key: str, found: tuple[int, bytes | None]) -> None:
        """Check a read that began at the site's `floor`, and found (index, value)."""
        site = self.sites[datacenter]
        what = f"{mode} read of {key} in {datacenter}"
        self.counts[f"remote reads {mode}"] += 1
        if found != (expected := site.version_at(key, found[0])):
            self._world.violated("remote reads show the state", f"{what}: {found}, not {expected}")
        if mode != "stale":
            if found[0] < (seen := site.version_at(key, floor)[0]):
                self._world.violated("linearizable remote reads", f"{what}: index {found[0]}, but {seen} had been seen")
            site.floor = max(site.floor, found[0])

    def was_watched(self, datacenter: str, before: int, index: int, values: Mapping[str, bytes]) -> None:
        """Check an update of a watch of all keys, whose previous index was `before`."""
        self.counts["remote watch updates"] += 1
        if index < before:
            self._world.violated("remote watches never go back", f"of {datacenter}: index {index} after {before}")
        if values != (expected := self.sites[datacenter].values_at(index)):
            self._world.violated("remote watches show the state", f"{datacenter} at {index}: {values}, not {expected}")

    # -- replication

    def primary_has(self, datacenter: str, index: int, state: Replicated) -> None:
        self._states[datacenter, index] = state
        self._rules.add(state.rules)
        self._tokens |= state.tokens

    def secondary_has(self, secondary: str, primary: str, index: int, state: Replicated) -> None:
        """Check a secondary's state after a complete batch, which led to the primary's `index`."""
        self.counts["secondary states"] += 1
        expected = self._states.get((primary, index))
        if state != expected:
            wrong = state.differences(expected) if expected is not None else "everything"
            self._world.violated("secondaries have a primary's state", f"{secondary}, {primary} at {index}: {wrong}")

    def secondary_has_part(self, secondary: str, state: Replicated) -> None:
        """Check a secondary's state between the transactions of a large batch (`replication/plan.py`)."""
        self.counts["secondary states within a batch"] += 1
        if state.rules not in self._rules or not state.tokens <= self._tokens:
            self._world.violated("secondaries have a primary's state", f"{secondary} within a batch: {state}")


class SiteOracle(Oracle):
    """The oracle of one site, which also reports the site's writes and replicated rows to the `LinkOracle`."""

    def __init__(self, world: World, links: LinkOracle, datacenter: str) -> None:
        super().__init__(world)
        self._links = links
        self._datacenter = datacenter
        #: Called once, when this site next applies a write of another site's agent.
        self.on_remote_write: Callable[[], None] | None = None
        self._is_within_batch = False
        self._epoch = 0
        self._checked = 0  # the position of the newest state that was checked as a secondary's
        self._followed: tuple[Any, int] = (None, 0)  # that state's primary, and the primary's index

    def values_at(self, index: int) -> dict[str, bytes]:
        return {key: value for key in self._versions if (value := self.version_at(key, index)[1]) is not None}

    def applied(self, server_id: str, position: int, entries: Any, results: list[tuple[Any, ...]], store: Any) -> int:
        position = super().applied(server_id, position, entries, results, store)
        tables = store.tables
        if store.is_partly_applied or not tables.cluster.rows:
            return position
        if position == len(self.entries) and (row := tables.primary.get("")) is not None:
            if row.epoch < self._epoch:  # no operator goes back to a previous primary here
                self._world.violated("epochs never fall", f"{self._datacenter} has {row} after epoch {self._epoch}")
            self._epoch = row.epoch
        if not followed(tables):
            self._links.primary_has(self._datacenter, store.index, Replicated.of(tables))
        elif self._checked < position == len(self.entries):
            self._checked = position
            self._check_secondary(tables)
        return position

    def _check_secondary(self, tables: Any) -> None:
        row = tables.replication.get("")
        if row is None or not row.primary_index or tuple(row.primary) != tables.primary.get(""):
            return  # its first batch from this primary is not complete
        primary, index = self._followed
        if primary == row.primary and row.primary_index < index:
            self._world.violated("secondaries never go back", f"{self._datacenter}: {row.primary_index} after {index}")
        self._followed = row.primary, row.primary_index
        if self._is_within_batch:
            self._links.secondary_has_part(self._datacenter, Replicated.of(tables))
        else:
            self._links.secondary_has(self._datacenter, row.primary[0], row.primary_index, Replicated.of(tables))

    def _extend(self, server_id: str, data: bytes, result: tuple[Any, ...]) -> None:
        repeated = self.repeated
        entry = decode_entry(data)
        super()._extend(server_id, data, result)
        if self.repeated != repeated:
            return
        sender = entry.actor.partition("@")[2] or self._datacenter
        self._links.applied(self._datacenter, marker_of(entry.kind, entry.args), len(self.entries) - 1, sender)
        if self.on_remote_write is not None and sender != self._datacenter:
            self._world.after(0.0, self.on_remote_write)
            self.on_remote_write = None
        if entry.kind == ApplyReplicated.kind and result[0] == "ok":
            self._is_within_batch = not entry.args.get("index")
