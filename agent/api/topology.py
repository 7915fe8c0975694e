"""`/v1/internal/ui/service-topology`: the configured upstreams and downstreams of a service.

Two services are linked if a proxy declares one as an upstream, or if a gateway's configuration entry routes to it. For
transparent proxies and native services, the links are derived from intentions. `/v1/connect/flows` shows the observed
traffic instead.
"""

from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from rostra.acl.intention import ANY, decide
from rostra.agent.api.entries.discovery_chain import reads_service
from rostra.agent.api.ui import EXTERNAL_SOURCE, Summary, checks_by_owner
from rostra.agent.cluster.caching.row_set import RowSet
from rostra.agent.context import Agent
from rostra.agent.definitions.proxy_kinds import SIDECAR
from rostra.agent.http.errors import HttpError
from rostra.agent.http.parameters import read_parameters
from rostra.agent.http.routing import Request, Response, Route, json_response
from rostra.agent.proxies.snapshots.upstreams import is_query, upstreams_of
from rostra.mesh.chain import Options, compile_chain, protocol_of
from rostra.mesh.entries import EntryKey, key_of
from rostra.mesh.fields import Json
from rostra.mesh.gateways import API, INGRESS, behind, waiting_status
from rostra.mesh.gateways import ROUTES as ROUTE_KINDS
from rostra.mesh.merge import merged
from rostra.runtime.concurrency.slices import each_in_slices, sorted_in_slices
from rostra.server.state.discovery.catalog import Services, mesh_destination
from rostra.server.state.discovery.health import Checks
from rostra.server.state.engine.rows import CheckRow, ConfigEntryRow, IntentionRow, ServiceRow, read_row
from rostra.server.state.mesh.config_entry import ConfigEntries
from rostra.server.state.mesh.intention import Intentions
from rostra.wire.errors import BadRequest

_ROUTING = ("service-router", "service-splitter", "service-resolver")
_KINDS = ("proxy-defaults", "service-defaults", *_ROUTING, INGRESS, API, *ROUTE_KINDS)
_REGISTERED = "proxy-registration"


class _Service:
    """A service's instances, its sidecars, and their upstreams."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.instances: list[ServiceRow] = []
        self.sidecars: list[ServiceRow] = []
        self.transparent: list[bool] = []  # for each sidecar
        self.upstreams: set[str] = set()  # in lower case
        self.is_native = False

    @property
    def is_transparent(self) -> bool:
        return bool(self.transparent) and all(self.transparent)

    @property
    def follows_intentions(self) -> bool:
        """True if the service's upstreams must be derived from intentions.

        This applies to Connect-native services and to those with a transparent proxy, which can call services without
        declaring them as upstreams.
        """
        return any(self.transparent) or self.is_native


class _Mesh:
    """The catalog, configuration entries and intentions that the caller may read, keyed by lower-case name."""

    def __init__(self, datacenter: str, default_allow: bool, entries: dict[EntryKey, Json]) -> None:
        self._datacenter = datacenter
        self._default_allow = default_allow
        self._entries = entries
        self._intentions: dict[tuple[str, str], IntentionRow] = {}
        self._checks: defaultdict[tuple[str, str], list[CheckRow]] = defaultdict(list)
        self._services: dict[str, _Service] = {}

    async def load(self, instances: RowSet[Any], checks: RowSet[Any], intentions: RowSet[Any]) -> None:
        self._checks = await checks_by_owner(checks)
        async for (source, destination), row in intentions:
            self._intentions[source, destination.lower()] = read_row(IntentionRow, row)
        async for _, row in instances:
            self._add(read_row(ServiceRow, row))
        meshed = [key async for key, one in each_in_slices(self._services.items()) if one.sidecars or one.is_native]
        routes = [
            entry
            async for (kind, _), entry in each_in_slices(await sorted_in_slices(self._entries.items()))
            if kind in ROUTE_KINDS and not waiting_status(entry)
        ]
        async for (kind, _), entry in each_in_slices(self._entries.items()):
            for listener, one in behind(entry, routes) if kind in (INGRESS, API) else ():
                protocol = listener.get("Protocol", "tcp")
                named = [one["Name"].lower()] if one["Name"] != ANY else await self._speaking(meshed, protocol)
                self.service(entry["Name"]).upstreams.update(named)

    def service(self, name: str) -> _Service:
        return self._services.setdefault(name.lower(), _Service(name))

    def protocol(self, service: _Service, kind: str) -> str:
        """Return the protocol of a service or gateway.

        A gateway's protocol is "tcp" if any of its listeners uses TCP, and "http" otherwise. It is "" if the gateway
        has no listeners.
        """
        if not kind:
            return protocol_of(service.name, self._entries.get)[0]
        listeners = self._entries.get((kind, service.name.lower()), {}).get("Listeners", ())
        if any(one.get("Protocol", "tcp") == "tcp" for one in listeners):
            return "tcp"
        if listeners:
            return "http"
        return ""

    async def upstreams(self, own: _Service) -> list[Json]:
        found = []
        named = {key: self._services.get(key) or _Service(key) async for key in each_in_slices(own.upstreams)}
        async for key, other in each_in_slices(await sorted_in_slices((self._services | named).items())):
            decision = self._decision(own, other)
            if key in named and not other.instances and not other.sidecars:
                source = "routing-config" if self._is_routed(key) else ""
            elif key in named:
                source = _REGISTERED
            else:
                is_candidate = own.follows_intentions and other is not own and (other.sidecars or other.is_native)
                source = _source(decision) if is_candidate else ""
            if source:
                found.append(await self._shown(other, source, decision))
        return found

    async def downstreams(self, own: _Service) -> list[Json]:
        key = own.name.lower()
        named = {
            name
            async for one in each_in_slices(self._services.values())
            async for name in each_in_slices(one.upstreams)
        }
        leading = {key} | {name async for name in each_in_slices(named) if key in self._targets(name)}
        found = []
        async for _, other in each_in_slices(await sorted_in_slices(self._services.items())):
            decision = self._decision(other, own)
            if not leading.isdisjoint(other.upstreams):
                source = _REGISTERED if other.instances or other.sidecars else ""
            else:
                source = _source(decision) if other.follows_intentions and other is not own else ""
            if source:
                found.append(await self._shown(other, source, decision))
        return found

    def _add(self, row: ServiceRow) -> None:
        if row.kind != SIDECAR:
            self.service(row.name).instances.append(row)
            self.service(row.name).is_native |= row.native
            return
        proxy = row.proxy or {}
        service = self.service(mesh_destination(row))
        service.sidecars.append(row)
        service.transparent.append(merged(proxy | {"upstreams": ()}, self._entries.get).get("mode") == "transparent")
        service.upstreams.update(
            one["destination_name"].lower()
            for one in upstreams_of(proxy)
            if one.get("destination_name")
            and not is_query(one)
            and one.get("datacenter") in (None, "", self._datacenter)
        )

    async def _speaking(self, names: Iterable[str], protocol: str) -> list[str]:
        return [name async for name in each_in_slices(names) if protocol_of(name, self._entries.get)[0] == protocol]

    def _is_routed(self, name: str) -> bool:
        return any((kind, name) in self._entries for kind in _ROUTING)

    def _targets(self, name: str) -> set[str]:
        """Return the services to which routers, splitters and resolvers send the traffic for `name`."""
        if self._is_routed(name):
            with suppress(BadRequest):  # the caller may not read all entries of the chain
                chain = compile_chain(name, self._entries.get, Options(self._datacenter)).chain
                return {target["Service"].lower() for target in chain["Targets"].values()}
        return set()

    def _decision(self, source: _Service, destination: _Service) -> Json:
        pairs = [(one, other) for one in (source.name, ANY) for other in (destination.name.lower(), ANY)]
        rows = [self._intentions[pair] for pair in pairs if pair in self._intentions]
        decision = decide(source.name, destination.name, rows, self._default_allow)
        winner = next((row for row in rows if row is decision.winner), None)
        return {
            "Allowed": decision.allowed,
            "HasPermissions": bool(winner and winner.permissions),
            "HasExact": bool(winner and ANY not in (winner.source, winner.destination)),
            "ExternalSource": winner.meta.get(EXTERNAL_SOURCE, "") if winner else "",
            "DefaultAllow": self._default_allow,
        }

    async def _shown(self, service: _Service, source: str, decision: Json) -> Json:
        summary = Summary()
        async for row in each_in_slices(service.instances):
            summary.add(row, [])
        owners = {
            (row.node, one)
            async for row in each_in_slices(service.instances + service.sidecars)
            for one in ("", row.id)
        }
        async for owner in each_in_slices(owners):
            summary.checks.update(check.status for check in self._checks.get(owner, ()))
        return summary.shown(service.name) | {
            "Datacenter": self._datacenter,
            "TransparentProxy": service.is_transparent,
            "ConnectNative": service.is_native,
            "Source": source,
            "Intention": decision,
        }


def _source(decision: Json) -> str:
    """Return the `Source` field of a topology link, which says why calls between the two services are allowed.

    The reason is a specific intention, a wildcard intention or the default policy. Return "" if all calls are denied.
    """
    if not decision["Allowed"] and not decision["HasPermissions"]:
        return ""
    if decision["HasExact"]:
        return "specific-intention"
    return "default-allow" if decision["DefaultAllow"] else "wildcard-intention"


async def topology(request: Request, agent: Agent) -> Response:
    """Returns the upstreams and downstreams of a service. `kind` is required: empty, `ingress-gateway` or
    `api-gateway`.
    """
    name = request.require("service", "Missing service name")
    kind = request.query.get("kind")
    if not request.query.has("kind"):
        raise HttpError(400, "Missing service kind: add ?kind= for an ordinary service")
    if kind not in ("", INGRESS, API):
        raise HttpError(400, f'Unsupported service kind "{kind[:64]}": use {INGRESS}, {API} or an empty value')
    found = await request.reads.all(Services(), Checks(), Intentions(), *map(ConfigEntries, _KINDS))
    instances, checks, intentions, *of_kinds = found
    stored = (read_row(ConfigEntryRow, row).entry for rows in of_kinds async for _, row in rows)
    entries = {key_of(entry): entry async for entry in stored}
    mesh = _Mesh(agent.datacenter, await agent.intentions_default_allow(), entries)
    await mesh.load(instances, checks, intentions)
    own = mesh.service(name)
    shown = {
        "Protocol": mesh.protocol(own, kind),
        "TransparentProxy": own.is_transparent,
        "Upstreams": await mesh.upstreams(own),
        "Downstreams": await mesh.downstreams(own),
        "FilteredByACLs": bool(request.token) and any(rows.hides for rows in found),
    }
    return json_response(shown)


ROUTES = (
    Route(
        "GET",
        "/v1/internal/ui/service-topology/{service}",
        topology,
        reads_service,
        query=read_parameters("kind ns"),
    ),
)
