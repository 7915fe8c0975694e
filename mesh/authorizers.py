"""Keep the checks of `builtin/ext-authz` from causing further checks without end.

The sidecar of an authorization service is *exempt* from the extensions that would call that service. Services that
authorize each other form a *cycle*. No exemption is obviously safe then, so their public listeners are closed.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from rostra.mesh.chain import protocol_of
from rostra.mesh.entries import GLOBAL, Find, services_of
from rostra.mesh.kinds.extensions import API_GATEWAY, INBOUND, Extension, extensions_in

#: The number of services whose entries one search reads.
SERVICES_MAX = 32


class Recursion(NamedTuple):
    """The extensions that a service's sidecar skips, and whether the others lead back to that sidecar."""

    exempt: tuple[Extension, ...] = ()
    has_cycle: bool = False


def recursion_of(service: str, find: Find) -> Recursion:
    """Return how the authorization of a service leads back to it."""
    service = service.lower()
    asked = _reachable(_asked_by(service, find), lambda name: _asked_by(name, find))
    return Recursion(exempt_extensions(service, find), service in asked)


def exempt_extensions(service: str, find: Find) -> tuple[Extension, ...]:
    """Return the extensions that the service's sidecar skips.

    An authorization service of proxy-defaults also skips the others of that entry, which would call it in turn.
    """
    service = service.lower()
    general, own = _with_mesh_targets(service, find)
    served = {one.listeners for one in general if service in _servers(one, find)}
    return (
        *(one for one in general if one.listeners in served),
        *(one for one in own if one.listeners == INBOUND and service in _servers(one, find)),
    )


def _asked_by(service: str, find: Find) -> Iterator[str]:
    """Yield the services that the sidecar of `service` asks about an incoming call."""
    general, own = _with_mesh_targets(service, find)
    exempt = exempt_extensions(service, find)
    is_http = protocol_of(service, find)[0] != "tcp"
    for one in (*general, *own):
        if one.listeners == INBOUND and one not in exempt and (is_http or "GrpcService" in one.arguments["Config"]):
            yield from _servers(one, find)


def _with_mesh_targets(service: str, find: Find) -> Iterator[list[Extension]]:
    """Yield a sidecar's extensions that call a service of the mesh: those of proxy-defaults, and then its own."""
    for key in (GLOBAL, ("service-defaults", service)):
        found = extensions_in([find(key) or {}])
        yield [one for one in found if one.authorizer and one.authorizer.service and one.listeners != API_GATEWAY]


def _servers(extension: Extension, find: Find) -> list[str]:
    """Return the extension's target, and the services to which that is redirected, is split or fails over."""

    def forwarded(name: str) -> Iterator[str]:
        for kind in ("service-splitter", "service-resolver"):
            if entry := find((kind, name)):
                yield from services_of(entry)

    assert extension.authorizer is not None
    return _reachable([extension.authorizer.service.lower()], forwarded)


def _reachable(first: Iterable[str], successors: Callable[[str], Iterable[str]]) -> list[str]:
    found = sorted(set(first))[:SERVICES_MAX]
    for name in found:  # the list grows meanwhile
        found += sorted(set(successors(name)).difference(found))[: SERVICES_MAX - len(found)]
    return found
