"""Find the protections of a service that its proxies cannot apply, given all entries and its registered sidecars.

Most of them need an HTTP listener. A write is refused if it adds to the result. A sidecar that is registered later, or
an undo, can still lose an extension: its listener is then closed (`Extension.closes_tcp`).
"""

from collections.abc import Sequence

from rostra.mesh.authorizers import exempt_extensions
from rostra.mesh.chain import protocol_of
from rostra.mesh.entries import GLOBAL, Find
from rostra.mesh.fields import Json
from rostra.mesh.kinds.extensions import API_GATEWAY, INBOUND, OUTBOUND, Extension, extensions_in
from rostra.mesh.kinds.parts import HTTP_PROTOCOLS
from rostra.mesh.merge import merged
from rostra.mesh.proxy_config import PUBLIC_LISTENER

_UPSTREAM_LISTENER = "envoy_listener_json"
_SET_PROTOCOL = 'set Protocol = "http" in its service-defaults'


def lost_protections_of(service: str, find: Find, sidecars: Sequence[Json], terminating: str = "") -> set[str]:
    """Return a message for each lost protection.

    `sidecars` has the `proxy` block of each registered sidecar. Without any, only a protocol that an entry sets is
    trusted, because a registration may set one. `terminating` names a terminating gateway that lists the service.
    """
    defaults = find(("service-defaults", service.lower())) or {}
    own = [one for one in extensions_in([defaults]) if one.is_protective]
    exempt = exempt_extensions(service, find)
    extensions = [one for one in extensions_in([find(GLOBAL) or {}, defaults]) if one not in exempt]
    closing = [one for one in extensions if one.closes_tcp]
    found = set()
    if terminating:
        advice = "the callers need an outbound one, or the service a sidecar"
        inbound = (one for one in own if one.listeners == INBOUND)
        found |= {f"{terminating} serves {service}, and cannot run its {one.name}: {advice}" for one in inbound}
    gateway = find((API_GATEWAY, service.lower())) or find(("ingress-gateway", service.lower()))
    if gateway and not sidecars:
        return found | _of_gateway(gateway, own, closing)
    proxies = [merged(one, find) for one in sidecars]
    protective = [one for one in extensions if one.is_protective]
    for proxy in proxies:
        found |= _behind_hatches(service, proxy, protective)
    protocol, source = protocol_of(service, find)
    if any(map(_is_tcp, proxies)) if proxies else source and protocol not in HTTP_PROTOCOLS:
        inbound = (one for one in closing if one.listeners == INBOUND and (proxies or not one.is_default))
        found |= {_needs_http(one, service, _SET_PROTOCOL) for one in inbound}
        if defaults.get("RateLimits", {}).get("InstanceLevel") or find(("rate-limit", service.lower())):
            found.add(f"the rate limit of {service} needs HTTP, but {service} uses tcp: {_SET_PROTOCOL}")
    for upstream in (one for proxy in proxies for one in proxy.get("upstreams", ()) if _is_tcp(one)):
        listener = f"the upstream {upstream['destination_name']} of {service}"
        found |= {_needs_http(one, listener, _SET_PROTOCOL) for one in closing if one.listeners == OUTBOUND}
    return found


def l7_sources(intentions: Json) -> list[str]:
    """Return the sources of a service-intentions entry that a TCP listener denies, because it sees no requests."""
    sources = (one for one in intentions.get("Sources", ()) if one.get("Action") != "deny")
    return [one["Name"] for one in sources if one.get("Permissions") or "JWT" in intentions]


def uses_tcp(sidecar: Json, find: Find) -> bool:
    """Return whether a sidecar with this `proxy` block serves its service as TCP."""
    return _is_tcp(merged(sidecar, find))


def _of_gateway(gateway: Json, own: Sequence[Extension], closing: Sequence[Extension]) -> set[str]:
    name = gateway["Name"]
    if gateway["Kind"] != API_GATEWAY:
        return {f"the ingress gateway {name} cannot run its {one.name}: use an API gateway" for one in own}
    found = set()
    if not any(one.listeners == API_GATEWAY for one in own):
        found |= {f'the API gateway {name} would skip its {one.name}: set ProxyType = "{API_GATEWAY}"' for one in own}
    for listener in (one for one in gateway["Listeners"] if one["Protocol"] == "tcp"):
        label = f"the listener {listener['Name']} of {name}"
        advice = "move that listener to another gateway"
        found |= {_needs_http(one, label, advice) for one in closing if one.listeners == API_GATEWAY}
    return found


def _behind_hatches(service: str, proxy: Json, extensions: Sequence[Extension]) -> set[str]:
    """Return a message for each extension whose listener an escape hatch replaces."""
    hatches = {INBOUND: PUBLIC_LISTENER} if (proxy.get("config") or {}).get(PUBLIC_LISTENER) else {}
    if any((one.get("config") or {}).get(_UPSTREAM_LISTENER) for one in proxy.get("upstreams", ())):
        hatches[OUTBOUND] = _UPSTREAM_LISTENER
    return {
        f"the {hatches[one.listeners]} of {service} replaces the listener that would run {one.name}: remove one of them"
        for one in extensions
        if one.listeners in hatches
    }


def _is_tcp(listener: Json) -> bool:
    return str((listener.get("config") or {}).get("protocol")).lower() not in HTTP_PROTOCOLS


def _needs_http(extension: Extension, listener: str, advice: str) -> str:
    if extension.authorizer:
        advice += ", or use a GrpcService"
    if extension.is_default or extension.listeners != INBOUND:
        advice += ". Without Required, TCP listeners skip the extension"
    origin = " of proxy-defaults" * extension.is_default
    return f"{extension.name}{origin} needs HTTP, but {listener} uses tcp: {advice}"
