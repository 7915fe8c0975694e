"""Find the fields of a configuration entry or a registration that its proxies do not apply.

A required protection is *refused* if the document alone shows that it cannot be applied, and if it is new or changed.
The agent or the CLI refuses it: servers must accept what older releases stored. Other fields cause warnings.
"""

import json
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import NamedTuple

from rostra.mesh.chain import protocol_of
from rostra.mesh.entries import KINDS, Find
from rostra.mesh.fields import Collection, Field, Json, Many, MapOf, Path, Table, dotted
from rostra.mesh.kinds.defaults import config_errors
from rostra.mesh.kinds.parts import HTTP_PROTOCOLS
from rostra.mesh.proxy_config import PROXY, PUBLIC_LISTENER, respelled
from rostra.mesh.support import ALL_PROXIES, AS_BLOCK, ENVOY_SIDECARS, HTTP, NO_PROXY, OF_KIND, SIDECARS, Proxy, Support

#: The kinds that configure the proxy in front of the service with the entry's name.
OF_OWN_PROXY = ("service-defaults", "rate-limit", "fault-injection")
_RESOLVER = "service-resolver"
_NAMES = {
    Proxy.BUILTIN: "the built-in proxy",
    Proxy.ENVOY_TCP: "Envoy's TCP listener",
    Proxy.ENVOY_HTTP: "Envoy's HTTP listener",
    Proxy.INGRESS_TCP: "a tcp listener",
    Proxy.API_TCP: "a tcp listener",
} | {proxies: "the " + kind.replace("connect-proxy", "sidecar") for kind, proxies in OF_KIND.items()}


class Listeners(NamedTuple):
    """The proxies that serve, or may serve, the listeners of one service.

    `public` stands for a sidecar's public listener, or for all listeners of a gateway. `upstreams` is in the order of
    the registration. `can_move` is false if Envoy cannot take a listener over from the built-in proxy.
    `is_replaced` is true if an escape hatch replaces the public listener, which then keeps only TLS and intentions.
    """

    service: str
    public: Proxy
    upstreams: tuple[Proxy, ...] = ()
    can_move: bool = True
    is_replaced: bool = False


class Unapplied(NamedTuple):
    """A field that is set and not applied. `reason` names the proxy, and says what to use instead."""

    setting: Setting
    reason: str
    is_protective: bool

    def __str__(self) -> str:
        return f"{dotted(self.setting.path)}: {self.reason}"

    @property
    def refusal(self) -> str:
        """Return the error for a write of this field."""
        return f"{dotted(self.setting.path)} is refused, because it must protect traffic and {self.reason}"


def unapplied(table: Table, document: Json, listeners: Listeners, path: Path = ()) -> list[Unapplied]:
    """Return each field of a decoded document that none of the proxies in question applies. A block stands for its
    fields, unless only they are protective.
    """
    result: list[Unapplied] = []
    for setting in settings(table, document, path):
        proxies = _proxies_of(setting, document, listeners)
        if setting.support.listeners == "upstreams" and proxies & SIDECARS:  # protection must cover each upstream
            protected = (one for one in listeners.upstreams if one & proxies & setting.support.protects)
            proxies = next((one for one in protected if _reason(setting, document, one, listeners)), proxies)
        reason = _reason(setting, document, proxies, listeners) if proxies else ""
        found = Unapplied(setting, reason, bool(proxies & setting.support.protects))
        if not reason:
            continue
        if not result or not _is_inside(setting, result[-1].setting):
            result.append(found)
        elif found.is_protective and not result[-1].is_protective:
            result[-1] = found
    return result


def never_applied(entry: Json) -> list[Unapplied]:
    """Return the fields of an entry that are not applied, whatever other entries and registrations say."""
    kind = KINDS[entry["Kind"]]
    service = entry["Name"] if kind.name in (*OF_OWN_PROXY, *OF_KIND) else ""
    found = unapplied(kind.table, entry, Listeners(service, OF_KIND.get(kind.name, ALL_PROXIES), (SIDECARS,)))
    if with_protocol_key(entry) != entry:
        setting = Setting(("Config",), "", Support(NO_PROXY))
        found.append(
            Unapplied(setting, 'its key "protocol" is stored in another spelling: write the entry again', False)
        )
    return found


def lost_protections(entry: Json) -> list[Unapplied]:
    """Return the protective fields of an entry that are never applied, whether or not they are required."""
    return [one for one in never_applied(entry) if one.is_protective]


def refusals(written: Iterable[Unapplied], stored: Iterable[Unapplied] = ()) -> list[Unapplied]:
    """Return the fields for which a write is refused: required protections that the stored object does not have."""
    unchanged = Counter(_content(one.setting) for one in stored)
    refused = []
    for one in written:
        if one.is_protective and one.setting.support.is_required(one.setting.value):
            unchanged[content := _content(one.setting)] -= 1
            if unchanged[content] < 0:
                refused.append(one)
    return refused


def unapplied_for_tcp(entry: Json) -> list[Unapplied]:
    """Return the further fields of an entry that are not applied if its service uses TCP."""
    if entry["Kind"] not in (*OF_OWN_PROXY, _RESOLVER):
        return []
    table = KINDS[entry["Kind"]].table
    found = []
    for one in unapplied(table, entry, Listeners(entry["Name"], SIDECARS & ~HTTP, (SIDECARS,))):
        support = one.setting.support
        unless = ", unless it is a gateway" * bool(support.applied & support.protects & Proxy.API_HTTP)
        advice = support.instead or 'set Protocol = "http"'
        found.append(one._replace(reason=f"it has no effect while {entry['Name']} uses tcp{unless}: {advice}"))
    if entry["Kind"] == _RESOLVER:  # callers apply it, so the status of the service's own proxy does not report it
        of_builtin = unapplied(table, entry, Listeners("a caller", Proxy.BUILTIN))
        found += [one for one in of_builtin if Proxy.ENVOY_TCP in one.setting.support.applied]
    known = {one.setting.path for one in never_applied(entry)} if found else set()
    return [one for one in found if one.setting.path not in known]


def unapplied_in(entry: Json, find: Find) -> list[Unapplied]:
    """Return all fields of an entry that are not applied. `find` supplies the protocol of the entry's service."""
    is_http = (entry.get("Protocol") or protocol_of(entry["Name"], find)[0]) in HTTP_PROTOCOLS
    return never_applied(entry) + ([] if is_http else unapplied_for_tcp(entry))


def with_protocol_key(entry: Json) -> Json:
    """Return a decoded entry with the key `protocol` of its `Config` in lower case, as a new write must store it.

    Servers read that key while they apply the Raft log. If they accepted other spellings, replaying a log or running
    beside an older release would give another state. An invalid protocol keeps its spelling.
    """
    config = respelled(Table(PROXY.only("protocol")), entry.get("Config"))
    return entry | {"Config": config} if "Config" in entry and not any(config_errors(config)) else entry


def for_protocol(proxies: Proxy, protocol: object) -> Proxy:
    """Return those of `proxies` that serve this protocol."""
    return proxies & (HTTP if str(protocol).lower() in HTTP_PROTOCOLS else ~HTTP)


def _content(setting: Setting) -> str:
    """Return a field's name and value, without its position in lists."""
    return json.dumps([[step for step in setting.path if isinstance(step, str)], setting.value], sort_keys=True)


def _proxies_of(setting: Setting, document: Json, listeners: Listeners) -> Proxy:
    """Return the proxies that serve the listeners which a setting concerns."""
    if not listeners.public & SIDECARS:
        match setting.path:
            case ("Listeners", int(i), *_):
                return for_protocol(listeners.public, document["Listeners"][i].get("Protocol"))
        return listeners.public
    match setting.path:
        case (_, "Upstreams", int(i), *_):
            return listeners.upstreams[i]
    proxies = NO_PROXY if setting.support.listeners == "upstreams" else listeners.public
    for upstream in listeners.upstreams if setting.support.listeners else ():
        proxies |= upstream
    return proxies


def _reason(setting: Setting, document: Json, proxies: Proxy, listeners: Listeners) -> str:
    """Return why none of `proxies` applies a setting, or "" if one does."""
    support = setting.support
    if support.obstacle and (obstacle := support.obstacle(document, setting.path)):
        return f"it has no effect in {_named(proxies, listeners.service)}: {obstacle}"
    if listeners.is_replaced and support.protects & listeners.public and setting.path[-1] != PUBLIC_LISTENER:
        return f"it has no effect in the {PUBLIC_LISTENER} of {listeners.service}: move it into that listener"
    is_moved = support.moves and listeners.can_move and Proxy.BUILTIN in proxies
    if is_moved or proxies & (support.applied | support.denies):
        return ""
    return f"it has no effect in {_named(proxies, listeners.service)}: {support.instead or _advice(support, proxies)}"


def _named(proxies: Proxy, service: str) -> str:
    name = next((name for group, name in _NAMES.items() if proxies in group), "any proxy")
    return f"{name} of {service}" if service else name


def _advice(support: Support, proxies: Proxy) -> str:
    if Proxy.BUILTIN in proxies and support.applied & (ENVOY_SIDECARS if support.moves else Proxy.ENVOY_TCP):
        return 'it needs Envoy, so set engine = "envoy" in the proxy\'s Config'
    if any(proxies & kind and support.applied & kind & HTTP for kind in OF_KIND.values()):
        return 'it needs Envoy, and Protocol = "http"'
    kinds = [kind for kind, its in OF_KIND.items() if its & support.applied]
    return f"it applies only to {', '.join(kinds)}" if kinds else "remove it"


def _is_inside(field: Setting, block: Setting) -> bool:
    return field.path[: len(block.path)] == block.path


class Declaration(NamedTuple):
    """One row of the table of support. `field` is a dotted name, followed by the label of its case if it has one."""

    field: str
    support: Support


class Setting(NamedTuple):
    """A field that a document sets, with the declaration for its value. `case` is the label of that declaration."""

    path: Path
    case: str
    support: Support
    value: object = None


def declarations(table: Table, prefix: str = "", block: Support | None = None) -> Iterator[Declaration]:
    """Yield the declaration of each field, except those that share their block's. Raises LookupError if one lacks."""
    for field in table.fields:
        name = prefix + field.name
        if field.support is None or (field.support is AS_BLOCK and block is None):
            raise LookupError(f"{name} does not declare which proxies apply it: see mesh/support.py")
        support = _within(block, field.support)
        if field.support is not AS_BLOCK:
            for case in field.support.cases:
                yield Declaration(f"{name} ({case.label})", _within(block, case.support))
            yield Declaration(name, support)
        if inner := _table_of(field):
            yield from declarations(inner, name + ".", support)


def settings(table: Table, document: Json, path: Path = (), block: Support | None = None) -> Iterator[Setting]:
    """Yield the fields that a decoded document sets, each block before its fields.

    Fields that share their block's declaration are omitted, as are fields that only a newer release knows.
    """
    for name, value in document.items():
        field = table.by_name.get(name)
        if field is None or field.support is None or not _is_set(value):
            continue
        here = (*path, field.api or name)
        has_cases = bool(field.support.cases)
        if not has_cases and field.support is not AS_BLOCK:
            yield Setting(here, "", _within(block, field.support), value)
        inner = _table_of(field)
        for at, item in _items(field, value, here):
            case = field.support.case_of(item)
            support = _within(block, case.support)
            if has_cases:
                yield Setting(at, case.label, support, item)
            if inner and isinstance(item, dict):
                yield from settings(inner, respelled(inner, item), at, support)


def _is_set(value: object) -> bool:
    """Return whether a value asks for anything. Clients send empty blocks for fields that are not set."""
    return any(map(_is_set, value.values())) if isinstance(value, dict) else bool(value)


def _items(field: Field, value: object, path: Path) -> list[tuple[Path, object]]:
    if isinstance(field.type, Many) and isinstance(value, list | tuple):
        return [((*path, i), item) for i, item in enumerate(value)]
    if isinstance(field.type, MapOf) and isinstance(value, dict):
        return [((*path, key), item) for key, item in value.items()]
    return [(path, value)]


def _table_of(field: Field) -> Table | None:
    inner = field.type.item if isinstance(field.type, Collection) else field.type
    return inner if isinstance(inner, Table) else field.keys


def _within(block: Support | None, own: Support) -> Support:
    """Return the effective declaration of a field inside a block."""
    if block is None:
        return own
    if own is AS_BLOCK:
        return block
    return replace(own, applied=own.applied & block.applied, listeners=own.listeners or block.listeners)
