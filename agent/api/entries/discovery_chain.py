"""`/v1/discovery-chain`: a service's compiled routers, splitters and resolvers."""

from contextlib import suppress

from rostra.acl.authorizer import Authorizer
from rostra.agent.api.entries.request_body import body_of, read_table
from rostra.agent.context import Agent
from rostra.agent.http.errors import HttpError
from rostra.agent.http.parameters import read_parameters
from rostra.agent.http.routing import Request, Response, Route, dump_json
from rostra.agent.views.api_json import Shape
from rostra.mesh import entries
from rostra.mesh.chain import CONNECT_TIMEOUT_NS, Options, compile_chain
from rostra.mesh.entries import key_of
from rostra.mesh.fields import (
    Field,
    Json,
    Table,
)
from rostra.mesh.kinds.parts import DURATION, MESH_GATEWAY, PROTOCOL
from rostra.runtime import fast_json
from rostra.server.state.engine.rows import ConfigEntryRow, read_row
from rostra.server.state.federation.site_trust import SiteTrustRow, SiteTrusts
from rostra.server.state.mesh.ca import Roots
from rostra.server.state.mesh.config_entry import ChainEntries
from rostra.wire.errors import Denied
from rostra.wire.values.durations import format_duration

_OVERRIDES = Table(
    Field("OverrideProtocol", PROTOCOL, "With tcp, routers and splitters are left out."),
    Field("OverrideConnectTimeout", DURATION, "In place of each resolver's."),
    Field("OverrideMeshGateway", MESH_GATEWAY, "In place of the defaults'."),
)
_PART = Shape(lambda key, row: read_row(ConfigEntryRow, row).entry)


def reads_service(can: Authorizer, request: Request, agent: Agent) -> bool:
    return can.service_read(request.params["service"])


def _chain_json(service: str, chain: Json, find: entries.Find, options: Options) -> Json:
    """Return the discovery chain's JSON, extended with the fields that current Consul versions show.

    The added fields are `Default`, `ServiceMeta` and each target's `ConnectTimeout`. The compiled chain lacks them
    because proxies do not need them.
    """

    def with_timeout(target: Json) -> Json:
        resolver = {} if "Peer" in target else find(("service-resolver", target["Service"].lower())) or {}
        timeout_ns = options.connect_timeout_ns or resolver.get("ConnectTimeout", CONNECT_TIMEOUT_NS)
        return target | {"ConnectTimeout": format_duration(timeout_ns)}

    shown = chain | {"Targets": {name: with_timeout(target) for name, target in chain["Targets"].items()}}
    start = chain["Nodes"][chain["StartNode"]].get("Resolver", {})
    own = chain["Targets"][start["Target"]] if start.get("Default") else {}
    if own and own["Service"].lower() == service.lower() and "Peer" not in own and "Failover" not in start:
        shown["Default"] = True
    if meta := (find(("service-defaults", service.lower())) or {}).get("Meta"):
        shown["ServiceMeta"] = meta
    return shown


async def _trust_domains(request: Request) -> tuple[tuple[str, str], ...]:
    """Return each federated datacenter with its trust domain. There is none if the token is refused."""
    with suppress(Denied):
        result = await request.reads.rows(SiteTrusts(), may_cache=True)
        sites = (read_row(SiteTrustRow, row) for row in result.rows.values())
        return tuple(sorted((site.site, site.trust_domain) for site in sites if not site.is_peer))
    return ()


async def chain(request: Request, agent: Agent) -> Response:
    """Returns a service's compiled routers, splitters and resolvers. A POST body may override the protocol, the connect
    timeout and the mesh gateway mode.

    Beyond Consul: `?explain` names the configuration entry that produced each node of the chain.
    """
    service = request.require("service", "Bad request: Missing chain name")
    overrides = read_table(request, _OVERRIDES, body_of(request)) if request.method == "POST" else {}
    is_explained = request.query.flag("explain")
    roots = await request.reads.rows(Roots(), may_cache=True)
    if "" not in roots.rows:
        raise HttpError(500, "no cluster ca config setup: the first leader creates it; try again")
    options = Options(
        request.query.get("compile-dc") or agent.datacenter,
        roots.rows[""][0],
        agent.datacenter,
        overrides.get("OverrideProtocol", ""),
        overrides.get("OverrideConnectTimeout", 0),
        overrides.get("OverrideMeshGateway", {}).get("Mode", ""),
        trust_domains=await _trust_domains(request),
    )

    def join(parts: list[bytes]) -> bytes:
        find = {key_of(entry): entry for entry in map(fast_json.loads, parts)}.get
        compiled = compile_chain(service, find, options)
        shown = _chain_json(service, compiled.chain, find, options)
        return dump_json({"Chain": shown} | ({"Explanation": compiled.reasons} if is_explained else {}))

    view = _PART.view(options, is_explained, join=join)
    return await request.reads.answer(ChainEntries(service, with_meta=True), view, handled="explain")


_OF_CHAINS = read_parameters("cached compile-dc explain ns")
ROUTES = (
    Route("GET", "/v1/discovery-chain/{service}", chain, reads_service, query=_OF_CHAINS),
    Route("POST", "/v1/discovery-chain/{service}", chain, reads_service, query=_OF_CHAINS, only_reads=True),
)
