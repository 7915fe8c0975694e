"""`/v1/internal/page/gateway*`: a gateway's listeners, routes and certificates, for the web UI.

`mesh/gateways.py` binds routes to listeners both for this module and for the proxies, so the UI shows the configuration
that the proxies receive. A certificate file exists only on the gateway's host, so the agent reads a certificate's
expiry from a TLS handshake with the listener. A failed handshake also reveals a listener that cannot serve its
certificate. The agent connects only to the addresses of cluster members.
"""

import asyncio
import ssl
from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple

from rostra.acl.authorizer import Authorizer
from rostra.agent.context import Agent
from rostra.agent.http.parameters import parameters
from rostra.agent.http.routing import Request, Response, Route, json_response
from rostra.agent.proxies.snapshots.upstreams import entries_in
from rostra.mesh import gateways
from rostra.mesh.fields import Json
from rostra.mesh.gateways import API, GATEWAYS, INGRESS, TERMINATING
from rostra.mesh.hosts import Host
from rostra.runtime.clients.client_tls import client_context, describe
from rostra.server.state.discovery.health import ServiceInstances
from rostra.server.state.engine.rows import MemberRow, ServiceRow, read_row
from rostra.server.state.membership.cluster import Members
from rostra.server.state.mesh.config_entry import ConfigEntries

HANDSHAKES_MAX = 16
HANDSHAKE_S = 5.0


class _Target(NamedTuple):
    """The target of one TLS handshake. `hostname` is sent as SNI, unless it is empty."""

    node: str
    address: str
    port: int
    hostname: str


async def summary(request: Request, agent: Agent) -> Response:
    """Returns a gateway's listeners with their routes and backends, and the status conditions of its configuration
    entries.
    """
    gateway, routes = await _entries(request)
    if gateway is None:
        return json_response(None)
    conditions = [
        {"Entry": f"{entry['Kind']}/{entry['Name']}"} | condition
        for entry in (gateway, *routes)
        for condition in entry.get("Status", {}).get("Conditions", ())
        if condition.get("Resource", gateway)["Name"].lower() == gateway["Name"].lower()
    ]
    linked = gateway.get("Services", ()) if gateway["Kind"] == TERMINATING else ()
    shown = {"Kind": gateway["Kind"], "Listeners": _listeners(gateway, routes), "Services": linked}
    return json_response(shown | {"Conditions": conditions})


async def certificates(request: Request, agent: Agent) -> Response:
    """Returns the certificate that each TLS listener of a gateway presents. The agent makes at most 16 handshakes."""
    gateway, routes = await _entries(request)
    listeners = [one for one in _listeners(gateway, routes) if one["TLS"]] if gateway else []
    if gateway is None or not listeners:
        return json_response({"Certificates": [], "Truncated": False})
    instances = await request.reads.fetch(ServiceInstances(gateway["Name"]))
    members = await request.reads.fetch(Members())
    services = [read_row(ServiceRow, row[1]) for row in instances.rows.values()]
    nodes = sorted({one.node for one in services if one.kind == gateway["Kind"] and one.node in members.rows})
    addresses = {node: read_row(MemberRow, members.rows[node]).address for node in nodes}
    targets = list(islice(_targets(addresses, listeners), HANDSHAKES_MAX + 1))
    context = await asyncio.to_thread(client_context, verify=False)  # the certificate is only displayed
    found = await asyncio.gather(*(_presented(target, context) for target in targets[:HANDSHAKES_MAX]))
    return json_response({"Certificates": found, "Truncated": len(targets) > HANDSHAKES_MAX})


async def _entries(request: Request) -> tuple[Json | None, list[Json]]:
    """Return the gateway's configuration entry (or None), and the route entries that have the gateway as a parent.

    Routes that the caller may not read are omitted.
    """
    name = request.require("gateway", "Missing gateway name")

    async def read(kind: str, only: str = "") -> list[Json]:
        found = await request.reads.fetch(ConfigEntries(kind, only))
        return [entry for _, entry in sorted(entries_in(found.rows).items())]

    gateway = next(iter([entry for kind in GATEWAYS for entry in await read(kind, name)]), None)
    kinds = gateways.ROUTES if gateway and gateway["Kind"] == API and request.can.mesh_read() else ()
    return gateway, [route for kind in kinds for route in await read(kind) if gateways.parents(route, name)]


def _listeners(gateway: Json, routes: list[Json]) -> list[Json]:
    routes = [route for route in routes if not gateways.waiting_status(route)]
    return [
        {
            "Name": listener.get("Name", ""),
            "Port": listener["Port"],
            "Protocol": listener.get("Protocol", "tcp"),
            "Hostname": listener.get("Hostname", ""),
            "TLS": _has_tls(gateway, listener, routes),
            "Certificates": ["/".join(key) for key in gateways.certificates_of(listener)],
            "Rules": list(_rules(gateway, listener, routes)),
        }
        for listener in gateway.get("Listeners", ())
    ]


def _has_tls(gateway: Json, listener: Json, routes: list[Json]) -> bool:
    holders = [gateway, listener, *listener.get("Services", ())]
    holders += [one for route in gateways.bound(gateway, listener, routes) for one in route.get("Services", ())]
    return any(
        "Certificates" in tls
        or "CertResource" in tls.get("SDS", ())
        or (gateway["Kind"] == INGRESS and "Enabled" in tls)
        for tls in (holder.get("TLS", {}) for holder in holders)
    )


def _rules(gateway: Json, listener: Json, routes: list[Json]) -> Iterator[Json]:
    """Yield one rule for each service of an ingress listener, or for each rule of the routes bound to the listener."""
    for service in listener.get("Services", ()):
        default = [f"{service['Name']}.ingress.*"] if "Protocol" in listener else []
        backends = [{"Name": service["Name"], "Weight": 1}]
        yield {"Route": "", "Hostnames": service.get("Hosts", default), "Matches": [], "Backends": backends}
    for route in gateways.bound(gateway, listener, routes):
        for rule in route.get("Rules", (route,)):
            yield {
                "Route": f"{route['Kind']}/{route['Name']}",
                "Hostnames": gateways.hosts_of(route, listener) if route["Kind"] == "http-route" else [],
                "Matches": rule.get("Matches", ()),
                "Backends": [{"Name": one["Name"], "Weight": one.get("Weight", 1)} for one in rule.get("Services", ())],
            }


def _targets(addresses: dict[str, str], listeners: list[Json]) -> Iterator[_Target]:
    """Yield a handshake target for each node, port and hostname.

    Each hostname needs its own handshake, because a listener may choose its certificate by SNI.
    """
    names: dict[tuple[int, str], None] = {}
    for listener in listeners:
        hosts = [host for rule in listener["Rules"] for host in rule["Hostnames"]] or [listener["Hostname"]]
        domains = (Host.of(host).domain for host in hosts)
        names |= dict.fromkeys((listener["Port"], "" if "*" in domain else domain) for domain in domains)
    return (_Target(node, address, *name) for node, address in addresses.items() for name in names)


async def _presented(target: _Target, context: ssl.SSLContext) -> Json:
    from cryptography import x509

    shown: Json = {"Node": target.node, "Port": target.port, "Hostname": target.hostname}
    try:
        async with asyncio.timeout(HANDSHAKE_S):
            _, writer = await asyncio.open_connection(
                target.address, target.port, ssl=context, server_hostname=target.hostname
            )
        presented = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        writer.transport.abort()
        certificate = x509.load_der_x509_certificate(presented)
        subject = certificate.subject.rfc4514_string()
        expires = certificate.not_valid_after_utc
    except ssl.SSLError as error:
        return shown | {"Error": f"the TLS handshake failed: {describe(error)}"}
    except ConnectionResetError:
        return shown | {"Error": "the listener closed the connection during the TLS handshake"}
    except OSError:
        return shown | {"Error": f"this agent cannot connect to {target.address}, port {target.port}"}
    except ValueError:
        return shown | {"Error": "the certificate cannot be parsed"}
    return shown | {"Subject": subject[:256], "ExpiresMs": int(expires.timestamp() * 1000)}


def _reads_gateway(can: Authorizer, request: Request, agent: Agent) -> bool:
    return can.service_read(request.params["gateway"])


ROUTES = (
    Route("GET", "/v1/internal/page/gateway/{gateway}", summary, _reads_gateway, query=parameters()),
    Route(
        "GET",
        "/v1/internal/page/gateway-certificates/{gateway}",
        certificates,
        _reads_gateway,
        query=parameters(),
        forwards=False,
    ),
)
