"""Validate configuration entries against each other: protocols, cycles, subsets, and deletions that break references.

Only the entries that a change can affect are checked. Servers run this validation when they apply the Raft log, and
must all reach the same decision. Changing what is refused therefore needs a new feature level.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping

from rostra.mesh.chain import STEPS_MAX, Options, chain_part, compile_chain
from rostra.mesh.entries import GLOBAL, INTENTIONS, EntryKey, Find, key_of, services_of, title
from rostra.mesh.fields import Json
from rostra.mesh.gateways import GATEWAYS, ROUTES, why_waiting
from rostra.mesh.kinds.intentions import providers_of
from rostra.mesh.kinds.parts import HTTP_PROTOCOLS
from rostra.wire.errors import BadRequest

#: The entry before and after a change; None if it does not exist.
Change = tuple[Json | None, Json | None]
#: Returns the sorted keys of the entries whose `needs` include this key.
Users = Callable[[EntryKey], Iterable[EntryKey]]

_ROUTING = ("service-router", "service-splitter", "service-resolver")
#: All later writes wait for the check. This limit allows 5,000 services that each have a splitter.
_STEPS_MAX = 30_000


def needs(entry: Json) -> list[EntryKey]:
    """Return the keys of the entries whose change can make this entry invalid.

    The key ("service", name) stands for all entries of that service.
    """
    if entry["Kind"] == INTENTIONS:
        return sorted({("jwt-provider", name.lower()) for name in providers_of(entry)})
    services = [("service", name) for name in services_of(entry)]
    return [GLOBAL, *services] if services or entry["Kind"] in _ROUTING[:2] else []


def contradictions(
    changes: Iterable[Change], find: Find, users: Users, datacenter: str, *, routes_wait: bool = False
) -> Iterator[str]:
    """Yield the errors that these changes cause. `find` and `users` must reflect the state after the changes.

    With `routes_wait`, a route whose service has another protocol is an error only if it worked before the changes.
    """
    before: dict[EntryKey, Json | None] = {}
    reached: list[EntryKey] = []
    for old, new in changes:
        key = key_of(new or old or {})
        before[key] = old
        if new is not None:
            yield from _of_entry(old or {}, new, find)
        elif key[0] == "jwt-provider":
            for kind, name in users(key):
                yield f'cannot delete jwt provider config entry "{key[1]}" referenced by an intention: {kind}/{name}'
        if not (old and new and chain_part(old) == chain_part(new)):
            reached += users(key) if key == GLOBAL else (key,)
    chains = _Chains(find, datacenter)
    gateways = {}
    seen = set()
    for kind, name in reached:
        if kind in ("service-defaults", *_ROUTING) and name not in seen:
            seen.add(name)
            reached += users(("service", name))
            chains.protocol(name)
        elif kind in ("ingress-gateway", "http-route", "tcp-route"):
            gateways[kind, name] = find((kind, name))
    for gateway in filter(None, gateways.values()):
        if routes_wait and _may_wait(key_of(gateway), lambda key: before[key] if key in before else find(key)):
            continue
        for service, wanted in _listened(gateway):
            has = chains.protocol(service.lower()) if service != "*" else ""
            if has and (has in HTTP_PROTOCOLS) != (wanted in HTTP_PROTOCOLS):
                yield (
                    f'service "{service}" has protocol "{has}", which does not match defined listener protocol '
                    f'"{wanted}" of {title(gateway)}'
                )
    yield from chains.errors


def contradictions_among(entries: Mapping[EntryKey, Json], datacenter: str = "dc1") -> list[str]:
    """Return the errors in a complete set of entries, in which a waiting route would wait forever."""
    changes = [(entry, entry) if "MutualTLSMode" in entry else (None, entry) for entry in entries.values()]
    return list(dict.fromkeys(contradictions(changes, entries.get, lambda _: (), datacenter)))


def missing_providers(intentions: Json, find: Callable[[EntryKey], object]) -> list[str]:
    """Return an error for each missing jwt-provider that a service-intentions entry refers to."""
    missing = [name for kind, name in needs(intentions) if find((kind, name)) is None]
    return [f"Referenced JWT Provider does not exist. Provider Name: {name}" for name in missing]


class _Chains:
    """Compiles each discovery chain at most once, and collects the errors."""

    def __init__(self, find: Find, datacenter: str) -> None:
        self._find = find
        self._datacenter = datacenter
        self._protocols: dict[str, str] = {}
        self._steps = 0
        self._largest = (0, "")
        self.errors: dict[str, None] = {}

    def protocol(self, service: str) -> str:
        """Return the protocol of the service's chain, or "" if compilation failed."""
        if service in self._protocols:
            return self._protocols[service]
        found = ""
        try:
            if self._steps > _STEPS_MAX:
                raise BadRequest(
                    f"the change reaches too many discovery chains to check; the largest is {self._largest[1]}"
                )
            whole = compile_chain(service, self._find, Options(self._datacenter))
            self._steps += whole.steps
            self._largest = max(self._largest, (whole.steps, service))
            if not whole.chain["StartNode"].startswith("resolver:"):  # a TCP proxy gets a different chain
                self._steps += compile_chain(service, self._find, Options(self._datacenter, protocol="tcp")).steps
            found = whole.chain["Protocol"]
        except BadRequest as error:
            self.errors[error.message] = None
            self._steps += STEPS_MAX
        self._protocols[service] = found
        return found


def _may_wait(key: EntryKey, find_before: Find) -> bool:
    """Return whether the entry is a route that had no effect before a change: it was missing, empty or waiting."""
    old = find_before(key) or {}
    return key[0] in ROUTES and (old.keys().isdisjoint(("Rules", "Services")) or bool(why_waiting(old, find_before)))


def _of_entry(old: Json, entry: Json, find: Find) -> Iterator[str]:
    kind, name = key_of(entry)
    for other in GATEWAYS if kind in GATEWAYS else ():
        if other != kind and find((other, name)):
            yield (
                f'cannot create a "{kind}" config entry with name "{entry["Name"]}", '
                f'a "{other}" config entry with that name already exists'
            )
    if kind == INTENTIONS:
        yield from missing_providers(entry, find)
    is_opened = entry.get("MutualTLSMode") == "permissive" != old.get("MutualTLSMode")
    if is_opened and "AllowEnablingPermissiveMutualTLS" not in (find(("mesh", "mesh")) or ()):
        yield (
            "cannot set MutualTLSMode=permissive because "
            "AllowEnablingPermissiveMutualTLS=false in the mesh config entry"
        )


def _listened(entry: Json) -> list[tuple[str, str]]:
    """Return each service of an ingress gateway or route, with the protocol of its listener."""
    if entry["Kind"] != "ingress-gateway":
        return [(name, entry["Kind"].removesuffix("-route")) for name in services_of(entry)]
    listeners = entry.get("Listeners", ())
    return [(service["Name"], one.get("Protocol", "tcp")) for one in listeners for service in one["Services"]]
