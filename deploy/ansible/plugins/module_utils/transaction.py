"""Write a change of intentions and configuration entries so that no caller sees a state between the two.

The intentions of a destination are also its entry of the kind service-intentions, so `/v1/config/apply` can write
both at once. An entry cannot carry an intention's `Meta`, so the owner's marks follow. They decide no call.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

from .api import Api, Refused
from .intentions import Json, Pair, Plan, source_name, source_of
from .shapes import as_list, field, with_field

if TYPE_CHECKING:
    from .entries import EntryChanges, EntryKey

INTENTIONS = "service-intentions"
EXPORTS = ("exported-services", "default")
#: The servers' limits on one transaction and one entry, with a margin. Beyond them, intentions are written singly.
_BODY_CHARS_MAX = 120 << 10
_SOURCES_MAX = 2048
_NAME_CHARS_MAX = 255
_ATTEMPTS_MAX = 5


def write_together(
    api: Api,
    plan: Plan,
    entries: EntryChanges,
    warn: Callable[[str], None],
    *,
    is_secondary: bool = False,
    compared: Mapping[EntryKey, int] | None = None,
) -> None:
    """Apply the plan and the changes of entries. Raises Refused.

    `compared` has the ModifyIndex of each service-intentions entry from which those changes were computed.
    """
    changed = plan.changed()
    if is_secondary and changed and EXPORTS in entries:
        # A secondary cannot write its exports together with intentions. Meanwhile it exports only what both sets do.
        common = _common_exports(api.ask("GET", ["config", *EXPORTS]), entries[EXPORTS])
        _commit(api, Plan({}, {}), {EXPORTS: common}, [], warn)
        write_together(api, plan, {}, warn)
        _commit(api, Plan({}, {}), entries, [], warn)
        return
    deciding = [pair for pair in changed if _rule(plan.before.get(pair)) != _rule(plan.after.get(pair))]
    needs_transaction = len(deciding) + len(entries) > 1
    written = _commit(api, plan, entries, deciding if needs_transaction else [], warn, compared)
    for pair in changed:
        wanted = plan.after.get(pair)
        lacks_marks = wanted is not None and wanted["Meta"] != plan.before.get(pair, {}).get("Meta", {})
        if pair.destination.lower() not in written or lacks_marks or not _fits_entry(pair):
            api.ask("PUT" if wanted else "DELETE", ["connect", "intentions", "exact"], wanted, query=pair._asdict())


def _rule(intention: Json | None) -> tuple[str, str] | None:
    return intention and (intention["Action"], intention["Description"])


def _fits_entry(pair: Pair) -> bool:
    return all(name.isprintable() and len(name) <= _NAME_CHARS_MAX for name in pair)


def _commit(
    api: Api,
    plan: Plan,
    entries: EntryChanges,
    pairs: list[Pair],
    warn: Callable[[str], None],
    compared: Mapping[EntryKey, int] | None = None,
) -> set[str]:
    """Write the entries, and if possible the pairs, in one transaction. Return the destinations that it covers."""
    if not entries and not pairs:
        return set()
    of_entries = {name for kind, name in entries if kind == INTENTIONS}
    for _attempt in range(_ATTEMPTS_MAX):
        stored = _read(api, {INTENTIONS, *(kind for kind, _name in entries)})
        for key in ((INTENTIONS, name) for name in of_entries if compared is not None):
            if stored.get(key, {}).get("ModifyIndex") != compared.get(key):  # it may have a new deny
                raise Refused(409, f"another writer has just changed the intentions of {key[1]}: try again")
        destinations = of_entries | {pair.destination.lower() for pair in pairs}
        body = _body(plan, entries, destinations, stored)
        if _is_too_large(body) or not all(map(_fits_entry, pairs)):
            destinations = of_entries
            body = _body(plan, entries, destinations, stored)
        response = api.ask("PUT", ["config", "apply"], body)
        if response["Applied"]:
            for warning in response["Warnings"]:
                warn(warning)
            return destinations
    raise Refused(409, "nothing was changed, because another writer keeps changing the same entries: try again")


def _read(api: Api, kinds: Iterable[str]) -> dict[EntryKey, Json]:
    stored = {}
    for kind in kinds:
        listed = api.ask("GET", ["config", kind])
        if listed is None:
            raise Refused(404, f"the agent does not know the kind {kind}")
        stored.update({(kind, entry.get("Name", kind).lower()): entry for entry in listed})
    return stored


def _body(plan: Plan, entries: EntryChanges, destinations: set[str], stored: dict[EntryKey, Json]) -> Json:
    changes = dict(entries)
    for destination in destinations:
        key = (INTENTIONS, destination)
        changes[key] = _with_intentions(entries.get(key, stored.get(key)), destination, plan)
    return {
        "Write": [entry for entry in changes.values() if entry],
        "Delete": ["/".join(key) for key, entry in changes.items() if not entry and key in stored],
        "CAS": {"/".join(key): stored.get(key, {}).get("ModifyIndex", 0) for key in changes},
    }


def _is_too_large(body: Json) -> bool:
    has_long_entry = any(len(as_list(entry.get("Sources"))) > _SOURCES_MAX for entry in body["Write"])
    return has_long_entry or len(json.dumps(body)) > _BODY_CHARS_MAX


def _with_intentions(entry: Json | None, destination: str, plan: Plan) -> Json | None:
    """Return a destination's entry with the plan's sources, or None if it has no source left."""
    sources = {source_name(source).lower(): source for source in as_list(field(entry or {}, "Sources"))}
    for pair in plan.before:
        if pair.destination.lower() == destination and pair not in plan.after:
            sources.pop(pair.source.lower(), None)
    for pair, wanted in plan.after.items():
        if pair.destination.lower() != destination:
            continue
        entry = entry or {"Kind": INTENTIONS, "Name": pair.destination}
        if wanted != plan.before.get(pair) or pair.source.lower() not in sources:
            sources[pair.source.lower()] = source_of(pair, wanted["Action"], wanted["Description"])
    return with_field(entry, "Sources", list(sources.values())) if sources else None


def _common_exports(old: Json | None, new: Json | None) -> Json | None:
    """Return the entry that exports a service to a peer only if both entries do."""

    def peers(entry: Json | None, name: str) -> set[Any]:
        services = [one for one in (entry or {}).get("Services", ()) if one["Name"].lower() in (name.lower(), "*")]
        return {consumer.get("Peer") for one in services for consumer in one.get("Consumers", ())}

    names = {one["Name"].lower(): one["Name"] for entry in (old, new) for one in (entry or {}).get("Services", ())}
    services = [
        {"Name": name, "Consumers": [{"Peer": peer} for peer in sorted(common)]}
        for name in sorted(names.values())
        if (common := peers(old, name) & peers(new, name))
    ]
    return {**new, "Services": services} if new and services else None
