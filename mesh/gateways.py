"""Resolve gateway entries: the routes of each listener, the services behind it, and unbound references.

Servers, agents and the xDS compiler all use this module. Conditions use the terms of the Kubernetes Gateway API.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from rostra.mesh.chain import protocol_of
from rostra.mesh.entries import EntryKey, Find, services_of
from rostra.mesh.fields import Json
from rostra.mesh.hosts import Host
from rostra.mesh.kinds.parts import HTTP_PROTOCOLS
from rostra.mesh.kinds.restrictions import RESTRICTIONS

INGRESS = "ingress-gateway"
TERMINATING = "terminating-gateway"
API = "api-gateway"
GATEWAYS = (INGRESS, TERMINATING, API)
#: The gateway between sites. Unlike those above, it has no config entry and no certificate.
MESH = "mesh-gateway"
ROUTES = ("http-route", "tcp-route")
#: The entry kinds that configure gateways.
OF_GATEWAYS = (*GATEWAYS, *ROUTES, "inline-certificate", "file-system-certificate", "jwt-provider")
#: The entry kinds that `why_waiting` reads.
OF_PROTOCOLS = ("proxy-defaults", "service-defaults", "service-splitter")
_WAITING = "InvalidDiscoveryChain"


class Behind(NamedTuple):
    """A service to which a gateway sends traffic, with the gateway's listener for it.

    `service` is the service's block in the gateway's configuration entry or in a route. Its name may be `*`.
    """

    listener: Json
    service: Json


def behind(gateway: Json, routes: Iterable[Json]) -> Iterator[Behind]:
    """Yield the services to which a gateway sends traffic.

    Throughout this module, `routes` is sorted by name and may include routes of other gateways.
    """
    routes = list(routes)
    yield from (Behind({}, service) for service in gateway.get("Services", ()))
    for listener in gateway.get("Listeners", ()):
        rules = [rule for route in bound(gateway, listener, routes) for rule in route.get("Rules", (route,))]
        yield from (Behind(listener, one) for holder in (listener, *rules) for one in holder.get("Services", ()))


def bound(gateway: Json, listener: Json, routes: Iterable[Json]) -> list[Json]:
    """Return the routes that are bound to a listener of an API gateway. For a TCP listener, return only the first such
    route.
    """
    found = [
        route
        for route in (routes if gateway["Kind"] == API else ())
        if any(not _misfit(route, parent, listener) for parent in parents(route, gateway["Name"]))
    ]
    return found[:1] if listener.get("Protocol") == "tcp" else found


def parents(route: Json, gateway: str) -> list[Json]:
    """Return the route's parent references to this gateway."""
    return [parent for parent in route.get("Parents", ()) if parent["Name"].lower() == gateway.lower()]


def hosts_of(route: Json, listener: Json) -> list[str]:
    """Return the lower-case host names that both the route and the listener accept."""
    own = listener.get("Hostname", "*").lower()
    hosts = map(str.lower, route.get("Hostnames", (own,)))
    return sorted({host for host in hosts if host == own or (own[0] == "*" and host.endswith(own[1:]))})


def certificate_names(ingress: Json, datacenter: str) -> list[str]:
    """Return the DNS names for an ingress gateway's leaf certificate, or [] if `TLS.Enabled` is not set for any
    listener.
    """
    if not any("Enabled" in holder.get("TLS", ()) for holder in (ingress, *ingress.get("Listeners", ()))):
        return []
    hosts = {Host.of(host).domain for _, one in behind(ingress, ()) for host in one.get("Hosts", ())}
    return sorted(hosts - {"*"} | {"*.ingress.consul", f"*.ingress.{datacenter}.consul"})


def enables_tls(ingress: Json, listener: Json) -> bool:
    """Return whether `TLS.Enabled` applies to a listener of an ingress gateway. `Enabled = false` is stored as {}."""
    return "Enabled" in ingress.get("TLS", {}) | listener.get("TLS", {}) and listener.get("TLS") != {}


def hosts_with_leaf(ingress: Json) -> list[str]:
    """Return the `Hosts` that an ingress gateway serves with its leaf certificate."""
    hosts = {
        Host.of(host).domain
        for listener, service in behind(ingress, ())
        if enables_tls(ingress, listener)
        and not any("CertResource" in one.get("TLS", {}).get("SDS", {}) for one in (ingress, listener, service))
        for host in service.get("Hosts", ())
    }
    return sorted(hosts - {"*"})


def tls_of(gateway: Json, listeners: Iterable[Json], service: Json) -> Json:
    """Return the TLS settings of the api-gateway port that `listeners` share.

    The first listener that has TLS settings overrides the gateway's settings. `service` is the service of the port's
    tcp-route, or {}. The `SDS` settings of that service override those of both the listener and the gateway.
    """
    general = gateway.get("TLS", {})
    own: Json = next((one["TLS"] for one in listeners if one.get("TLS")), {})
    settings = {name.removeprefix("TLS"): value for name, value in general.items()} | own
    return settings | {"SDS": general.get("SDS", {}) | own.get("SDS", {}) | service.get("TLS", {}).get("SDS", {})}


def restrictions_of(holder: Json) -> Json:
    """Return the `ClientNetworks` and `MaxRequestBytes` of a tcp-route, or of a rule of an http-route."""
    return {name: value for name, value in holder.get("Filters", {}).items() if name in RESTRICTIONS}


def without_restricted(route: Json) -> Json:
    """Return a route for an agent that would ignore `restrictions_of`: whatever has them leads to no service."""

    def closed(holder: Json) -> Json:
        return {name: value for name, value in holder.items() if name != "Services" or not restrictions_of(holder)}

    return route | {"Rules": tuple(map(closed, route["Rules"]))} if "Rules" in route else closed(route)


def certificates_of(listener: Json) -> list[EntryKey]:
    named = listener.get("TLS", {}).get("Certificates", ())
    return [(one.get("Kind", "inline-certificate"), one["Name"].lower()) for one in named]


def references(entry: Json) -> list[EntryKey]:
    """Return the keys of the certificates and jwt-providers that a gateway or route refers to."""
    listeners = entry.get("Listeners", ())
    rules = entry.get("Rules", ())
    holders = [listener.get(name, {}) for listener in listeners for name in ("Default", "Override")]
    holders += [one.get("Filters", {}) for rule in rules for one in (rule, *rule.get("Services", ()))]
    providers = [one["Name"].lower() for holder in holders for one in holder.get("JWT", {}).get("Providers", ())]
    certificates = [key for listener in listeners for key in certificates_of(listener)]
    return sorted({*certificates, *(("jwt-provider", name) for name in providers)})


def why_waiting(route: Json, find: Find) -> str:
    """Return why a route waits for the protocol of one of its services, or ""."""
    wanted = route["Kind"].removesuffix("-route")
    for service in services_of(route):
        # A splitter's chain is always HTTP, whatever the protocol of its own name is.
        is_split = find(("service-splitter", service)) is not None
        protocol = "http" if is_split else protocol_of(service, find)[0]
        if (protocol in HTTP_PROTOCOLS) != (wanted == "http"):
            remedy = "delete its service-splitter" if is_split else f'set Protocol = "{wanted}" in its service-defaults'
            return f'the route has no effect while service "{service}" has protocol "{protocol}": {remedy}'
    return ""


def while_waiting(route: Json, why: str) -> Json:
    """Return a waiting route as gateways get it: only its rules with a JWT or a restriction, without their services.

    Those rules refuse their requests, which another route might otherwise serve without that protection.
    """
    rules = []
    for rule in route.get("Rules", ()):
        required = (one.get("Filters", {}).get("JWT") for one in (rule, *rule.get("Services", ())))
        jwt = next(filter(None, required), None)
        if filters := restrictions_of(rule) | ({"JWT": jwt} if jwt else {}):
            rules.append({"Matches": rule.get("Matches", ({},)), "Filters": filters})
    found = route | {"Rules": tuple(rules)} if rules else {"Kind": route["Kind"], "Name": route["Name"]}
    return found | {"Status": {"Conditions": (_condition("Accepted", _WAITING, why),)}}


def waiting_status(route: Json) -> str:
    """Return the result of `why_waiting` from the `Status` of a route that was read from the servers."""
    return next(
        (one["Message"] for one in route.get("Status", {}).get("Conditions", ()) if one["Reason"] == _WAITING), ""
    )


def conditions(entry: Json, find: Find, tcp_routes: Iterable[Json]) -> tuple[Json, ...]:
    """Compute `Status.Conditions` of an api-gateway or a route."""
    waiting = why_waiting(entry, find) if entry["Kind"] in ROUTES else ""
    if waiting:
        found = [_condition("Accepted", _WAITING, waiting)]
    elif entry["Kind"] in ROUTES and not services_of(entry):
        found = [_condition("Accepted", "NoUpstreamServicesTargeted", "the route names no service")]
    else:
        found = [_condition("Accepted")]
    for kind, name in references(entry):
        if find((kind, name)) is None:
            reason = "InvalidJWTProviderRef" if kind == "jwt-provider" else "InvalidCertificateRef"
            found.append(_condition("ResolvedRefs", reason, f"there is no {kind} {name}: what needs it is closed"))
    if len(found) == 1:
        found.append(_condition("ResolvedRefs"))
    rivals = list(tcp_routes) if entry["Kind"] == "tcp-route" else [entry]
    for parent in entry.get("Parents", ()):
        why = _unbound(entry, parent, find, rivals)
        found.append(_condition("Bound", *why) | {"Resource": {"Kind": API} | parent})
    return tuple(found)


def _unbound(route: Json, parent: Json, find: Find, rivals: list[Json]) -> tuple[str, ...]:
    gateway = find((API, parent["Name"].lower()))
    if gateway is None:
        return "GatewayNotFound", f"there is no api-gateway {parent['Name']}"
    fitting = [listener for listener in gateway["Listeners"] if not _misfit(route, parent, listener)]
    if not fitting:
        misfits = [_misfit(route, parent, listener) for listener in gateway["Listeners"]]
        return min(misfits, key=lambda misfit: misfit[0] == "NoMatchingParent")
    if why_waiting(route, find):
        return "FailedToBind", "the route is not accepted"
    winners = []
    for listener in fitting:
        claiming = (one for one in rivals if bound(gateway, listener, [one]) and not why_waiting(one, find))
        winners.append(next(claiming, route)["Name"])
    return () if route["Name"] in winners else ("RouteConflict", f"the tcp-route {winners[0]} has that listener")


def _misfit(route: Json, parent: Json, listener: Json) -> tuple[str, ...]:
    """Return the reason code and message if the listener does not accept the route, or else ()."""
    name = listener["Name"]
    if parent.get("SectionName", name) != name:
        return "NoMatchingParent", f"the gateway has no listener {parent['SectionName']}"
    if (route["Kind"] == "tcp-route") != (listener["Protocol"] == "tcp"):
        return "NotAllowedByListeners", f"the listener {name} speaks {listener['Protocol']}"
    if not hosts_of(route, listener):
        return "NoMatchingListenerHostname", f"the listener {name} takes only {listener['Hostname']}"
    return ()


def _condition(kind: str, reason: str = "", message: str = "") -> Json:
    return {"Type": kind, "Status": "False" if reason else "True", "Reason": reason or kind, "Message": message}
