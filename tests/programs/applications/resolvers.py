"""Draw services with their resolvers, and set up every path to them at two peered sites."""

import socket
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from random import Random
from typing import Any, NamedTuple

from tests.programs.applications.paths import FLAGS
from tests.programs.applications.servers import LOOPBACK
from tests.programs.site import WAIT_S
from tests.support import gateway_sites
from tests.support.mesh_entries import entry
from tests.support.processes import Agent, Processes, eventually, free_port
from tests.support.traffic import At, write

FAILOVERS = ("", "service", "subset", "site")
BALANCERS: dict[str, dict[str, Any]] = {
    "least_request": {"Policy": "least_request"},
    "round_robin": {"Policy": "round_robin"},
    "ring_hash": {"Policy": "ring_hash", "HashPolicies": [{"Field": "header", "FieldValue": "x-user"}]},
}
EXTERNAL = "-external"


class Service(NamedTuple):
    """A service whose instances are named after their role: `primary`, `standby`, or `excluded` by the subsets."""

    name: str
    primaries: int
    balancer: str
    has_subsets: bool
    #: Where the standby is: in another "service", "subset" or "site". Without failover, there is none.
    failover: str
    #: Whether the checks of the primaries fail. They still respond.
    is_down: bool
    #: The callers' limit on connections and on requests, or 0.
    limit: int

    @property
    def instances(self) -> list[str]:
        roles = ["primary"] * self.primaries + ["standby"] * bool(self.failover) + ["excluded"] * self.has_subsets
        return [f"{self.name}-{role}-{number}" for number, role in enumerate(roles)]

    @property
    def chosen(self) -> list[str]:
        """The instances that the resolver selects."""
        return [name for name in self.instances if ("standby" if self.is_down else "primary") in name]


def draw_services(random: Random, limit: int) -> list[Service]:
    """Return a service for each kind of failover. One has failed over, and another has session affinity."""
    down = random.choice(FAILOVERS[1:])
    sticky = random.choice([failover for failover in FAILOVERS if failover != down])
    return [
        Service(
            name=f"shop{number}",
            primaries=random.randint(1 + (failover == sticky), 3),
            balancer="ring_hash" if failover == sticky else random.choice(list(BALANCERS)),
            has_subsets=failover == "subset" or random.random() < 0.25,
            failover=failover,
            is_down=failover == down,
            limit=random.choice((0, limit)),
        )
        for number, failover in enumerate(FAILOVERS)
    ]


class Sites:
    """The services run at the site `near`. Callers are there too, except on the path "mesh"."""

    def __init__(self, processes: Processes, services: Sequence[Service], ports: Mapping[str, int]) -> None:
        """`ports` has the port of each instance's application."""
        self._near = processes.dev("near", *FLAGS)
        self._far = processes.dev("far", "-datacenter=far", *FLAGS)
        self._services = services
        self._link()
        proxies = [at for service in services for at in self._add_instances(service, ports)]
        write(self._near, *(_resolver(service, suffix) for service in services for suffix in ("", EXTERNAL)))
        external = [{"Name": one.name + spare + EXTERNAL} for one in services for spare in ("", "-spare")]
        write(self._near, entry("terminating-gateway", "terminating", Services=external))
        proxies.append(gateway_sites.gateway(self._near, "terminating", Kind="terminating-gateway"))
        for at in proxies:  # a caller that finds a proxy closed would eject it
            eventually("the proxy listens", partial(socket.create_connection, at), WAIT_S).close()
        #: The address that a client calls, by path and service.
        self.at: dict[tuple[str, Service], At] = {}
        for service in services:
            self.at["direct", service] = LOOPBACK, ports[service.chosen[0]]
        self._add_caller(self._near, "sidecars", {one: {"DestinationName": one.name} for one in services})
        self._add_caller(self._near, "terminating", {one: {"DestinationName": one.name + EXTERNAL} for one in services})
        self._add_edges()
        self._add_far_caller()

    def _link(self) -> None:
        sites = self._near, self._far
        for site in sites:
            gateway_sites.gateway(site)
            write(site, entry("proxy-defaults", "global", Config={"protocol": "http"}, MeshGateway={"Mode": "local"}))
        gateway_sites.peer(*sites)
        for site, other in (sites, sites[::-1]):
            exports = entry(
                "exported-services", "default", Services=[{"Name": "*", "Consumers": [{"Peer": other.name}]}]
            )
            allowed = [{"Name": "*", "Peer": other.name, "Action": "allow"}]
            write(site, exports, entry("service-intentions", "*", Sources=allowed))

    def _add_instances(self, service: Service, ports: Mapping[str, int]) -> Iterator[At]:
        """Register each instance with a sidecar and as an external one. Yield the addresses of the sidecars."""
        for instance in service.instances:
            role = instance.split("-")[1]
            is_apart = role == "standby" and service.failover != "subset"
            site = self._far if is_apart and service.failover == "site" else self._near
            name = service.name + "-spare" * is_apart
            status = "critical" if role == "primary" and service.is_down else "passing"
            checks = [{"Name": "up", "TTL": "1h", "Status": status}]
            fields = {"Port": ports[instance], "Meta": {"role": role}}
            sidecar = {"Port": free_port(site.host), "Checks": checks, "Proxy": {"LocalServiceAddress": LOOPBACK}}
            _register(site, ID=instance, Name=name, Connect={"SidecarService": sidecar}, **fields)
            if site is self._near:
                _register(site, ID=instance + EXTERNAL, Name=name + EXTERNAL, Address=LOOPBACK, Checks=checks, **fields)
            yield site.host, sidecar["Port"]

    def _add_caller(self, site: Agent, path: str, upstreams: Mapping[Service, dict[str, Any]]) -> None:
        bound = []
        for service, upstream in upstreams.items():
            _, port = self.at[path, service] = site.host, free_port(site.host)
            limits = {"limits": _limits(service)} if service.limit else {}
            bound.append(upstream | {"LocalBindAddress": site.host, "LocalBindPort": port, "Config": limits})
        sidecar = {"Port": free_port(site.host), "Checks": [], "Proxy": {"Upstreams": bound}}
        _register(site, Name=f"client-{path}", Connect={"SidecarService": sidecar})

    def _add_edges(self) -> None:
        host = self._near.host
        api = []
        routes = []
        ingress = []
        for service in self._services:
            name = service.name
            _, port = self.at["api", service] = host, free_port(host)
            api.append({"Name": name, "Protocol": "http", "Port": port})
            rules = [{"Services": [{"Name": name, "Limits": _limits(service)}]}]
            routes.append(entry("http-route", name, Parents=[{"Name": "api", "SectionName": name}], Rules=rules))
            _, port = self.at["ingress", service] = host, free_port(host)
            target = {"Name": name, "Hosts": ["*"], **_limits(service)}
            ingress.append({"Protocol": "http", "Port": port, "Services": [target]})
        gateways = entry("api-gateway", "api", Listeners=api), entry("ingress-gateway", "ingress", Listeners=ingress)
        write(self._near, *gateways, *routes)
        for kind in ("api", "ingress"):
            gateway_sites.gateway(self._near, kind, Kind=f"{kind}-gateway", Address=host)

    def _add_far_caller(self) -> None:
        """A peer sees neither the subsets nor the resolver of a service, so it has its own resolver for failover."""
        upstreams = {}
        for service in (one for one in self._services if not one.has_subsets):
            primary = {"Service": service.name, "Peer": "near"}
            standby = {"Service": f"{service.name}-spare"} | ({} if service.failover == "site" else {"Peer": "near"})
            targets = (
                {"Failover": {"*": {"Targets": [primary, standby]}}} if service.failover else {"Redirect": primary}
            )
            name = f"{service.name}-remote"
            write(self._far, entry("service-resolver", name, **_settings(service), **targets))
            upstreams[service] = {"DestinationName": name}
        self._add_caller(self._far, "mesh", upstreams)


def _resolver(service: Service, suffix: str) -> dict[str, Any]:
    fields = _settings(service)
    if service.has_subsets:
        fields["Subsets"] = {role: {"Filter": f'Service.Meta.role == "{role}"'} for role in ("primary", "standby")}
        fields["DefaultSubset"] = "primary"
    targets = {
        "service": {"Service": f"{service.name}-spare{suffix}"},
        "subset": {"ServiceSubset": "standby"},
        "site": {"Service": f"{service.name}-spare", "Peer": "far"},
    }
    if service.failover:
        fields["Failover"] = {"*": {"Targets": [targets[service.failover]]}}
    return entry("service-resolver", service.name + suffix, **fields)


def _settings(service: Service) -> dict[str, Any]:
    """On a busy machine, hundreds of handshakes at once take longer than the default `ConnectTimeout`."""
    return {"LoadBalancer": BALANCERS[service.balancer], "ConnectTimeout": f"{WAIT_S}s"}


def _limits(service: Service) -> dict[str, int]:
    return dict.fromkeys(("MaxConnections", "MaxConcurrentRequests"), service.limit) if service.limit else {}


def _register(site: Agent, **fields: Any) -> None:
    site.api.done("/v1/agent/service/register", fields)
