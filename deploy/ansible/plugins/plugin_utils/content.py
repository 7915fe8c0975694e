"""Convert the variables that describe cluster-wide objects, and find the values that a run would ignore."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from ..module_utils.api import text_of
from ..module_utils.intentions import Pair, expanded, marked_description, source_name, source_of
from ..module_utils.shapes import as_list, field, key_name, names_in, with_field
from .variables import DEFAULTS, PREFIX, Invalid, Variables, together, undefined_error

INTENTIONS = "service-intentions"
#: The primary's servers write these for all sites.
OF_ALL_SITES = ("policies", "config_entries", "intentions")
#: The plays delete the objects that these no longer list.
PRUNED = (*OF_ALL_SITES, "exports", "kv")
CLUSTER_WIDE = (*PRUNED, "peer_intentions", "peerings", "history_prefixes", "leaf_cert_ttl", "owner")
Json = dict[str, Any]


def read(variables: Variables, name: str) -> Any:
    """Return a cluster-wide variable, named without its prefix, in the form that modules take. Raises Invalid."""
    value = variables.converted(PREFIX + name)
    if value is None or (name == "peer_intentions" and not value and not variables.is_emptied(PREFIX + name)):
        return DEFAULTS[PREFIX + name]
    try:
        return _NORMALIZERS.get(name, lambda same: same)(value)
    except ValueError as error:
        raise Invalid(f"{PREFIX}{name}: {error}") from None


def wanted_objects(variables: Variables, *, is_secondary: bool) -> Json:
    """Return the argument of the module `rostra_content`. Raises Invalid."""
    names = ["owner", "exports", "kv", "peer_intentions", *(() if is_secondary else OF_ALL_SITES)]
    wanted = {name: value for name in names if (value := read(variables, name)) is not None}
    services = [
        {"Name": service, "Consumers": [{"Peer": peer} for peer in peers]}
        for service, peers in sorted(wanted["exports"].items())
    ]
    wanted["exports"] = [{"Kind": "exported-services", "Name": "default", "Services": services}] if services else []
    if not is_secondary:
        of_peers = expanded(wanted.get("peer_intentions", []))
        wanted["config_entries"] = [_with_peers(entry, of_peers, wanted["owner"]) for entry in wanted["config_entries"]]
    undefined = {
        name: undefined_error(PREFIX + name, "delete its objects")
        for name in PRUNED
        if name in wanted and not variables.converted(PREFIX + name) and not variables.is_emptied(PREFIX + name)
    }
    destinations = destinations_of(read(variables, "config_entries"))
    return {**wanted, "undefined": undefined, "destinations_of_entries": destinations, "is_secondary": is_secondary}


def only_undefined(wanted: Json) -> Json:
    """Reduce a result of `wanted_objects` to the part that shows whether an undefined variable has objects."""
    return {name: wanted[name] for name in ("owner", "undefined", "destinations_of_entries", *wanted["undefined"])}


def destinations_of(entries: list[Json]) -> list[str]:
    """Return the services whose intentions these entries have."""
    return [str(field(entry, "Name")) for entry in entries if field(entry, "Kind") == INTENTIONS]


def contradictions(values: Mapping[str, Any]) -> Iterator[str]:
    """Yield the errors between a host's cluster-wide variables."""
    intentions = values.get("intentions", [])
    destinations = {one["destination"].lower() for one in intentions}
    for name in destinations_of(values.get("config_entries", [])):
        if name.lower() in destinations:
            yield (
                f"rostra_intentions and rostra_config_entries both have intentions for {name}:"
                " move them all into one of the two"
            )
    try:
        expanded(intentions + (values.get("peer_intentions") or []))
    except ValueError as error:
        yield f"rostra_intentions and rostra_peer_intentions: {error}"


def remarks(values: Mapping[str, Any]) -> Iterator[str]:
    """Yield a warning for each name that is evidently a list."""
    for variable in ("intentions", "peer_intentions"):
        for one in values.get(variable) or ():
            for name in (name for name in (one["source"], one["destination"]) if "," in name):
                yield f'{PREFIX}{variable}: "{name}" is one name. It allows none of its parts. Write a list: [{name}]'
    for prefix in (prefix for prefix in values.get("history_prefixes", ()) if "," in prefix):
        yield f'rostra_history_prefixes: "{prefix}" is one prefix. For several, write a list: [{prefix}]'


def ignored_items(name: str, own: Any, applied: Any) -> list[Any]:
    """Return the parts of a host's value that the applied value lacks."""
    if own == applied or own == DEFAULTS[PREFIX + name]:
        return []
    known = {_identity(name, item) for item in _items(applied)}
    return [item for item in _items(own) if _identity(name, item) not in known]


def holds_deny(name: str, item: Any) -> bool:
    """Return whether a result of `ignored_items` denies a call or a permission."""
    if name in ("intentions", "peer_intentions"):
        return item["action"] == "deny" and item["state"] == "present"
    if name == "policies":
        return bool(re.search(r'"deny"', text_of(item[1])))
    if name != "config_entries" or field(item, "Kind") != INTENTIONS:
        return False
    sources = [source for source in as_list(field(item, "Sources")) if isinstance(source, dict)]
    return bool(field(item, "JWT")) or any(field(source, "Action") != "allow" for source in sources)


def _items(value: Any) -> list[Any]:
    return list(value.items()) if isinstance(value, dict) else as_list(value)


def _identity(name: str, item: Any) -> str:
    if name in ("intentions", "peer_intentions"):
        item = {**item, "description": ""}
    return json.dumps(item, sort_keys=True)


def _intentions(items: list[Json]) -> list[Json]:
    wanted = expanded({"action": "allow", "description": "", "state": "present", **item} for item in items)
    for pair in wanted:
        for name in (pair.service, pair.destination):
            if "*" in name and name != "*" and wanted[pair]["state"] == "present":
                raise ValueError(f"{pair} has a wildcard within a name: write * alone, or list the services")
    return [{**pair._asdict(), **about} for pair, about in wanted.items()]


def _entries(entries: list[Json]) -> list[Json]:
    for number, entry in enumerate(entries):
        if not field(entry, "Kind"):
            raise ValueError(f"item {number + 1} has no Kind: write a list of entries, each with its Kind and Name")
    return [_with_single_names(entry) if field(entry, "Kind") == INTENTIONS else entry for entry in entries]


def _with_single_names(entry: Json) -> Json:
    """Return a service-intentions entry with one source for each name."""
    sources = []
    for source in as_list(field(entry, "Sources")):
        name = field(source, "Name") if isinstance(source, dict) else None
        if isinstance(name, list) or re.search(r"[,;|\s]|^\[", str(name)):
            names = names_in(name, is_denied=field(source, "Action") == "deny")
            sources += [with_field(source, "Name", one) for one in names]
        else:
            sources.append(source)
    return with_field(entry, "Sources", sources)


def _with_peers(entry: Json, intentions: Mapping[Pair, Json], owner: str) -> Json:
    """Return an entry with the intentions of peers for its destination, so that they count as its owner's."""
    if field(entry, "Kind") != INTENTIONS:
        return entry
    added = {
        pair.source: source_of(pair, one["action"], marked_description(pair, one, owner))
        for pair, one in intentions.items()
        if pair.destination.lower() == str(field(entry, "Name")).lower() and one["state"] == "present"
    }
    others = [one for one in field(entry, "Sources") if not isinstance(one, dict) or source_name(one) not in added]
    return with_field(entry, "Sources", [*others, *added.values()])


def _keys(values: Json) -> Json:
    keys = {}
    errors = []
    for key, value in values.items():
        try:
            name = key_name(key)
        except ValueError as error:
            errors.append(str(error))
            continue
        if not name or value is None:
            errors.append(f'the key {key} has no value: write "" for an empty one' if name else "a key has no name")
        elif keys.setdefault(name, value) != value:
            errors.append(f"the key {name} is listed twice: remove one")
    if errors:
        raise ValueError(together(errors))
    return keys


def _exports(exports: Json) -> dict[str, list[str]]:
    found = {service: as_list(peers) for service, peers in exports.items()}
    for service, peers in found.items():
        if exports[service] in (None, "") or any(peer is None or isinstance(peer, (list, dict)) for peer in peers):
            raise ValueError(f"{service} must have a list of peers' names")
    return {service: [str(peer) for peer in peers] for service, peers in found.items() if peers}


def _owner(owner: str) -> str:
    if not owner:
        raise ValueError("it is empty: give a name, or remove the variable")
    return owner


_NORMALIZERS: dict[str, Callable[[Any], Any]] = {
    "intentions": _intentions,
    "peer_intentions": _intentions,
    "config_entries": _entries,
    "kv": _keys,
    "exports": _exports,
    "history_prefixes": lambda prefixes: [prefix.removeprefix("/") for prefix in prefixes],
    "owner": _owner,
}
