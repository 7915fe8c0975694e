"""Compare the wanted intentions with those of the cluster, and order the writes."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from .shapes import names_in

#: The key in `Meta` that tells the owner's deny from another writer's. The write of an entry keeps all of `Meta`.
OWN_ACTION = "owner-action"
LOCAL_DENY = "rostra-local-deny"
Json = dict[str, Any]


class Pair(NamedTuple):
    """An intention's source, which is `peer:SITE/SERVICE` at another site, and its destination."""

    source: str
    destination: str

    def __str__(self) -> str:
        return f"{self.source} => {self.destination}"

    @property
    def identity(self) -> tuple[str, str]:
        """The cluster has one intention for all pairs with this value."""
        return self.source.lower(), self.destination.lower()

    @property
    def is_of_peer(self) -> bool:
        return self.source.startswith("peer:") and "/" in self.source

    @property
    def precedence(self) -> tuple[bool, bool, bool]:
        return self.destination != "*", self.source.rpartition("/")[2] != "*", self.is_of_peer


class Plan(NamedTuple):
    """The `Action`, `Description` and `Meta` of the intentions that a task manages, before and after its change."""

    before: dict[Pair, Json]
    after: dict[Pair, Json]

    def changed(self) -> list[Pair]:
        """Return the pairs that differ, in an order in which each caller has either its previous or its new result.

        Writes go from the highest precedence down, so none takes effect unless it decides in the end. Deletions follow
        from the lowest up, so none uncovers an intention that is about to go.
        """
        writes = [pair for pair in self.after if self.after[pair] != self.before.get(pair)]
        deletions = [pair for pair in self.before if pair not in self.after]
        writes.sort(key=lambda pair: pair.precedence, reverse=True)
        deletions.sort(key=lambda pair: pair.precedence)
        return writes + deletions

    def named(self) -> tuple[dict[str, Json], dict[str, Json]]:
        """Return both states by the names `source => destination`."""
        before, after = ({str(pair): one for pair, one in state.items()} for state in self)
        return before, after


def expanded(listed: Iterable[Mapping[str, Any]]) -> dict[Pair, Json]:
    """Return one intention for each source and destination of each item. Raises ValueError."""
    wanted: dict[tuple[str, str], tuple[Pair, Json]] = {}
    for item in listed:
        about = {name: item[name] for name in ("action", "description", "state")}
        sides = []
        for side in ("source", "destination"):
            try:
                sides.append(names_in(item[side], is_denied=item["action"] == "deny"))
            except ValueError as error:
                raise ValueError(f"an intention's {side} {error}") from None
        for pair in (Pair(source, destination) for source in sides[0] for destination in sides[1]):
            first = wanted.setdefault(pair.identity, (pair, about))[1]
            if (first["action"], first["state"]) != (about["action"], about["state"]):
                raise ValueError(f"{pair} is listed twice, with different results: remove one")
    return dict(wanted.values())


def plan_intentions(
    listed: Iterable[Json],
    wanted: Mapping[Pair, Json],
    warn: Callable[[str], None],
    *,
    owner: str | None,
    prune_peers: bool,
    keep_destinations: Collection[str],
) -> Plan:
    """Plan the change from the cluster's `listed` intentions to the `wanted` ones."""
    kept = {name.lower() for name in keep_destinations}
    spellings = {pair.identity: pair for pair in wanted}
    found = {}
    plan = Plan({}, {})
    for one in listed:
        site = one.get("SourcePeer")
        pair = Pair(f"peer:{site}/{one['SourceName']}" if site else one["SourceName"], one["DestinationName"])
        listed_as = spellings.get(pair.identity)
        if listed_as and listed_as.source == pair.source:  # only sources match case-sensitively
            pair = listed_as
        elif listed_as and wanted[listed_as]["state"] == "present":
            continue  # the write replaces it
        found[pair] = one
        meta = one.get("Meta") or {}
        is_owned = prune_peers if site else owner and meta.get("owner") == owner
        is_pruned = is_owned and pair not in wanted and pair.destination.lower() not in kept
        if is_pruned and not site and one.get("Action") not in ("allow", meta.get(OWN_ACTION, "allow")):
            warn(
                f"{pair} is kept, because someone else or a release before 0.5.0 wrote its deny:"
                " to remove it, run `rostra intention delete`"
            )
        elif is_pruned or pair in wanted:
            plan.before[pair] = {"Action": one.get("Action", ""), "Description": one["Description"], "Meta": meta}
    for pair, one in wanted.items():
        if one["state"] == "present":
            meta = _marks(plan.before.get(pair, {}).get("Meta", {}), None if pair.is_of_peer else owner, one["action"])
            plan.after[pair] = {"Action": one["action"], "Description": one["description"], "Meta": meta}
    for warning in _ended_denies(found, plan):
        warn(warning)
    return plan


def _marks(previous: Mapping[str, str], owner: str | None, action: str) -> dict[str, str]:
    meta = {name: value for name, value in previous.items() if name not in (OWN_ACTION, LOCAL_DENY)}
    if owner:
        meta["owner"] = owner
    if owner and action == "deny":
        meta[OWN_ACTION] = "deny"
    return meta


def _ended_denies(found: Mapping[Pair, Json], plan: Plan) -> Iterator[str]:
    """Name each deny or L7 intention that the plan ends, for one caller or all."""
    denies = {
        pair: f"the L7 rules of {pair}" if one.get("Permissions") else f"the deny {pair}"
        for pair, one in found.items()
        if one.get("Action") != "allow" and LOCAL_DENY not in (one.get("Meta") or {})
    }
    for pair in plan.before:
        if pair in denies and pair not in plan.after:
            yield f"this removes {denies[pair]}"
    for pair in (pair for pair, one in plan.after.items() if one["Action"] == "allow"):
        if pair in denies:
            yield f"this replaces {denies[pair]}"
        elif pair not in found:
            for wider in dict.fromkeys((Pair("*", pair.destination), Pair(pair.source, "*"), Pair("*", "*"))):
                if wider in denies and wider not in plan.before:  # the caller knows of the denies that it manages
                    yield f"the new allow {pair} overrides {denies[wider]}"
