"""Compare the wanted intentions with those of the cluster, and order the writes."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from .shapes import field, names_in

#: The key in `Meta` that tells the owner's deny from another writer's. The write of an entry keeps all of `Meta`.
OWN_ACTION = "owner-action"
#: The value of that key for a deny that a task without an owner has written.
_TASK_DENY = "task-deny"
_DESCRIPTION_CHARS_MAX = 512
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
    def site(self) -> str:
        """The source's `peer:SITE/`, or ""."""
        return self.source[: self.source.index("/") + 1] if self.is_of_peer else ""

    @property
    def service(self) -> str:
        return self.source.removeprefix(self.site)

    @property
    def precedence(self) -> tuple[bool, bool, bool]:
        return self.destination != "*", self.service != "*", self.is_of_peer


class Plan(NamedTuple):
    """The `Action`, `Description` and `Meta` of the intentions that a task manages, before and after its change."""

    before: dict[Pair, Json]
    after: dict[Pair, Json]
    #: A message for each change that the plan leaves out, because it would end another writer's deny.
    kept: tuple[str, ...] = ()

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
        before, after = ({str(pair): one for pair, one in state.items()} for state in (self.before, self.after))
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


def source_of(pair: Pair, action: str, description: str) -> Json:
    """Return an intention as an item of `Sources` in its destination's entry."""
    source = {"Name": pair.source, "Action": action, "Description": description}
    if pair.is_of_peer:
        source["Peer"], source["Name"] = pair.source.removeprefix("peer:").split("/", 1)
    return source


def marked_description(pair: Pair, wanted: Json, owner: str | None) -> str:
    """Return the description to write. An intention of a peer has no `Meta`, so that of a deny names its writer."""
    if wanted["action"] != "deny" or not pair.is_of_peer:
        return wanted["description"]
    suffix = _peer_mark(owner)
    return f"{wanted['description'][: _DESCRIPTION_CHARS_MAX - len(suffix) - 1]} {suffix}".lstrip()


def source_name(source: Json) -> str:
    """Return the `source` of the pair for an item of `Sources`."""
    site = field(source, "Peer")
    return f"peer:{site}/{field(source, 'Name')}" if site else str(field(source, "Name"))


def plan_intentions(
    listed: Iterable[Json],
    wanted: Mapping[Pair, Json],
    warn: Callable[[str], None],
    *,
    owner: str | None,
    prune_peers: bool,
    keep_destinations: Collection[str],
    prune_own: bool = True,
    is_of_entry: Callable[[Pair], bool] = lambda pair: False,
) -> Plan:
    """Plan the change from the cluster's `listed` intentions to the `wanted` ones.

    A writer ends only the denies that it has marked, or that its configuration entries hold (`is_of_entry`). The
    exception is a task without an owner that names an intention as absent, which is like `rostra intention delete`.
    """
    unpruned = {name.lower() for name in keep_destinations}
    spellings = {pair.identity: pair for pair in wanted}
    found = {}
    plan = Plan({}, {})
    for one in listed:
        site = one.get("SourcePeer")
        pair = Pair(f"peer:{site}/{one['SourceName']}" if site else one["SourceName"], one["DestinationName"])
        listed_as = spellings.get(pair.identity)
        if listed_as and listed_as.source == pair.source:  # only sources match case-sensitively
            pair = listed_as
        found[pair] = one
        if listed_as and listed_as != pair and wanted[listed_as]["state"] == "present":
            continue  # the write replaces it
        meta = one.get("Meta") or {}
        is_owned = prune_peers if site else prune_own and owner and meta.get("owner") == owner
        is_pruned = is_owned and pair not in wanted and pair.destination.lower() not in unpruned
        if is_pruned and not site and one.get("Action") not in ("allow", meta.get(OWN_ACTION, "allow")):
            warn(
                f"{pair} is kept, because someone else or a release before 0.5.0 wrote its deny:"
                " to remove it, run `rostra intention delete`"
            )
        elif is_pruned or pair in wanted:
            plan.before[pair] = {"Action": one.get("Action", ""), "Description": one["Description"], "Meta": meta}
    for pair, one in wanted.items():
        if one["state"] == "present":
            plan.after[pair] = _marked(pair, one, plan.before.get(pair, {}).get("Meta", {}), owner)
    deleted_by_name = {pair for pair, one in wanted.items() if one["state"] == "absent" and not owner}
    foreign = {
        pair: one
        for pair, one in found.items()
        if _denies(one) and not _is_marked(pair, one, owner) and not is_of_entry(pair) and pair not in deleted_by_name
    }
    kept = (*_keep_replaced(foreign, plan), *_keep_outranked(foreign, found, plan))
    for pair in (pair for pair in plan.before if _denies(found[pair]) and not _denies(plan.after.get(pair, {}))):
        warn(f"this {'replaces' if pair in plan.after else 'removes'} {_title(pair, found[pair])}")
    return plan._replace(kept=kept)


def _denies(intention: Json) -> bool:
    """Return whether an intention is a deny or has L7 rules. No write here can end a secondary's local deny."""
    is_local = LOCAL_DENY in (intention.get("Meta") or {})
    return (intention.get("Action") == "deny" or bool(intention.get("Permissions"))) and not is_local


def _title(pair: Pair, intention: Json) -> str:
    return f"the L7 rules of {pair}" if intention.get("Permissions") else f"the deny {pair}"


def _marked(pair: Pair, wanted: Json, previous: Mapping[str, str], owner: str | None) -> Json:
    """Return an intention with its writer's marks."""
    meta = {name: value for name, value in previous.items() if name not in (OWN_ACTION, LOCAL_DENY)}
    if owner and not pair.is_of_peer:
        meta["owner"] = owner
    if wanted["action"] == "deny" and not pair.is_of_peer:
        meta[OWN_ACTION] = "deny" if owner else _TASK_DENY
    return {"Action": wanted["action"], "Description": marked_description(pair, wanted, owner), "Meta": meta}


def _is_marked(pair: Pair, deny: Json, owner: str | None) -> bool:
    meta = deny.get("Meta") or {}
    if deny.get("Permissions"):
        return False
    if pair.is_of_peer:
        return deny["Description"].endswith(_peer_mark(owner))
    if owner:
        return (meta.get("owner"), meta.get(OWN_ACTION)) == (owner, "deny")
    return meta.get(OWN_ACTION) == _TASK_DENY


def _peer_mark(owner: str | None) -> str:
    return f"(of {owner or 'an Ansible task'})"


def _keep_replaced(foreign: dict[Pair, Json], plan: Plan) -> Iterator[str]:
    """Drop the changes that would delete or replace one of these denies. One that the plan lists becomes its own."""
    spellings = {pair.identity: pair for pair in plan.after}
    for pair, deny in list(foreign.items()):
        successor = spellings.get(pair.identity)
        if successor == pair and _denies(plan.after[pair]):
            del foreign[pair]
        elif successor or pair in plan.before:
            plan.before.pop(pair, None)
            plan.after.pop(successor, None)
            yield f"Kept {_title(pair, deny)}, which another writer made. {_remedy(pair)}"


def _keep_outranked(foreign: Mapping[Pair, Json], found: Mapping[Pair, Json], plan: Plan) -> Iterator[str]:
    """Drop the changes after which an allow would outrank one of these denies. `* => *` is only a default."""
    wide = [pair for pair in foreign if "*" in (pair.service, pair.destination) and pair != ("*", "*")]
    old = {pair.identity: not _denies(one) for pair, one in found.items()}
    new = {**old, **{pair.identity: None for pair in plan.before}}
    new.update({pair.identity: not _denies(one) for pair, one in plan.after.items()})
    for pair in plan.changed() if wide else ():
        if new[pair.identity] in (False, old.get(pair.identity)):
            continue
        for deny in (deny for deny in wide if pair.precedence > deny.precedence):
            call = _common_call(pair, deny)
            if call and _is_allowed(call, new) and not _is_allowed(call, old):
                new[pair.identity] = old.get(pair.identity)
                plan.before.pop(pair, None)
                plan.after.pop(pair, None)
                yield (
                    f"Left {pair} as it was, because the change would override {_title(deny, foreign[deny])},"
                    f" which another writer made. {_remedy(deny)}"
                )
                break


def _common_call(one: Pair, other: Pair) -> Pair | None:
    """Return the widest call that both intentions match, or None."""
    services = {one.service.lower(), other.service.lower()} - {"*"} or {"*"}
    destinations = {one.destination.lower(), other.destination.lower()} - {"*"} or {"*"}
    is_same_site = one.site.lower() == other.site.lower() or other.source == "*"  # its deny also covers peers
    if len(services) > 1 or len(destinations) > 1 or not is_same_site:
        return None
    return Pair(one.site.lower() + services.pop(), destinations.pop())


def _is_allowed(call: Pair, allows: Mapping[tuple[str, str], bool | None]) -> bool:
    """Return whether the intention with the highest precedence for a call is an allow."""
    sources = (call.source, f"{call.site}*", "*")
    results = (allows.get((source, destination)) for destination in (call.destination, "*") for source in sources)
    return next((result for result in results if result is not None), False)


def _remedy(deny: Pair) -> str:
    return f"List it as a deny, or end it with: {shlex.join(['rostra', 'intention', 'delete', *deny])}"
