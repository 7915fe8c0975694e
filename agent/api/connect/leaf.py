"""`/v1/agent/connect/`: leaf certificates, connection authorization and proxy configuration for local services.

A leaf certificate and a proxy's configuration snapshot both come with a private key, so their routes need
`service:write`.
"""

import json

from rostra.acl.authorizer import DENIED
from rostra.acl.identity import BadIdentity, ServiceIdentity, is_ambiguous, is_of_datacenter, parse
from rostra.acl.intention import Intention, decide, precedence
from rostra.acl.intention_marks import qualified
from rostra.acl.permission import HttpIntention
from rostra.agent.api import no_dc_route
from rostra.agent.api.connect.source_sites import decide_for_site, linked_sites
from rostra.agent.context import Agent
from rostra.agent.definitions import types
from rostra.agent.definitions.schema import fields
from rostra.agent.http.admission.permissions import holds_key_of_proxy, holds_key_of_service, once_read
from rostra.agent.http.parameters import decode_body, parameters, read_body
from rostra.agent.http.reading.read_options import blocking_wait_s, seen_index
from rostra.agent.http.routing import Request, Response, Route, json_response
from rostra.agent.proxies.snapshots.revocation import CLOSED_HASH, closed_snapshot
from rostra.agent.views.api_json import rfc3339
from rostra.mesh.fields import Many, Table
from rostra.mesh.gateways import MESH
from rostra.server.state.engine.rows import IntentionRow, read_row
from rostra.server.state.mesh.ca import Roots
from rostra.server.state.mesh.intention import IntentionsFor
from rostra.wire.errors import BadRequest, Denied

#: How long a request waits at least for a service's first certificate.
SIGNING_S = 10.0


async def leaf(request: Request, agent: Agent) -> Response:
    """Returns a service's leaf certificate and private key. The agent renews them before they expire."""
    name = request.require("service", "Missing service name")
    index = seen_index(request)
    wait_s = blocking_wait_s(request, agent)
    if index and wait_s < SIGNING_S:  # a restarted agent has no certificate to return when the wait ends
        await agent.leaves.get(name, token=request.token, timeout_s=SIGNING_S)
    held = await agent.leaves.wait(name, index, wait_s if index else SIGNING_S, token=request.token)
    shown = {
        "SerialNumber": held.serial,
        "CertPEM": held.cert_pem,
        "PrivateKeyPEM": held.key_pem,
        "Service": name,
        "ServiceURI": held.uri,
        "ValidAfter": rfc3339(held.valid_after_ms),
        "ValidBefore": rfc3339(held.valid_before_ms),
        "CreateIndex": held.index,
        "ModifyIndex": held.index,
    }
    return json_response(shown, headers={"X-Consul-Index": str(held.index)})


_AUTHORIZE = Table(fields(types.TEXT, "target client_cert_uri"), fields(types.UNREAD, "client_cert_serial"))


async def authorize(request: Request, agent: Agent) -> Response:
    """Reports whether the holder of a certificate may connect to `Target`, for services without a sidecar.

    Beyond Consul: for a caller from a linked site, `SourcePeer` names that site. The service must have verified the
    certificate as `/v1/agent/connect/ca/site-roots` describes, because this route sees only its URI.
    """
    body = decode_body(request, _AUTHORIZE)
    target = body["target"]
    uri = body["client_cert_uri"]
    if not target:
        raise BadRequest("Bad request: Target service must be specified")
    if not request.can.service_write(target):
        raise Denied(f"{DENIED}: Missing service:write on {target}")
    try:
        client = parse(uri)
    except BadIdentity:
        raise BadRequest("Bad request: ClientCertURI not a valid Connect identifier") from None
    if not isinstance(client, ServiceIdentity):
        raise BadRequest("Bad request: ClientCertURI not a valid Service identifier")
    if deny := agent.proxies.host_denies.find(client.service, target):
        return json_response({"Authorized": False, "Reason": f"Matched host deny: {deny}"})
    trust = (await request.reads.fetch(Roots())).rows.get("", ("", ""))
    is_local = not trust[0] or client.trust_domain == trust[0]
    default_allow = agent.config.intentions_default_allow
    sites = await linked_sites(request) if not is_local or "@" in uri else []
    site = next((site for site in sites if site.trust_domain == client.trust_domain), None)
    if is_ambiguous(uri, (site.trust_domain for site in sites)):
        return json_response({"Authorized": False, "Reason": "Identity names two trust domains"})
    if is_local:
        rows = (await request.reads.fetch(IntentionsFor(target, client.service))).rows
        intentions = [read_row(IntentionRow, row) for row in rows.values()]
        return json_response(_verdict(*decide(client.service, target, intentions, default_allow)))
    if site is None:
        reason = f"Identity from an external trust domain: {client.trust_domain}"
    elif not is_of_datacenter(client, site.datacenter):
        reason = f"Identity names another datacenter or namespace than those of {site.name}"
    else:
        allowed, winner, origin = await decide_for_site(request, site.name, client.service, target, default_allow)
        if origin is not None and not origin.is_shut_out:
            return json_response(_verdict(allowed, winner) | {"SourcePeer": site.name})
        reason = f"{target} is not exported to {site.name}"
    return json_response({"Authorized": False, "Reason": reason})


def _verdict(allowed: bool, winner: Intention | None) -> dict[str, object]:
    if not isinstance(winner, IntentionRow | HttpIntention):
        reason = f"No intention matches, access is {'allowed' if allowed else 'denied'} by default"
        return {"Authorized": allowed, "Reason": reason}
    source = qualified(winner.peer, winner.source) if winner.peer else f"default/{winner.source}"
    named = f"ID: {winner.id}, " if isinstance(winner, IntentionRow) else ""
    reason = (
        f"Matched {'L7 intention' if winner.has_http_rules else 'intention'}: {winner.action.upper()} {source} =>"
        f" default/{winner.destination} ({named}Precedence: {precedence(winner.source, winner.destination)})"
    )
    drain = {"DrainMs": winner.drain_ms} if winner.drain_ms and not allowed else {}
    return {"Authorized": allowed, "Reason": reason} | drain


async def proxy(request: Request, agent: Agent) -> Response:
    """Returns a built-in proxy's configuration snapshot.

    With `?hash=`, the request waits until the snapshot changes. With `?order=`, it also returns when the agent has a
    new command for the proxy.
    """
    known = request.query.get("hash")
    last_order = next(iter(request.query.all("order")), None)
    proxy_id = request.require("id", "Missing proxy ID")
    if proxy_id in agent.local.drains.ended and (closing := await close_proxy(request, agent)):
        return closing
    if last_order is not None:
        agent.proxies.revocations.accepted(proxy_id, request.token)
    agent.proxies.acknowledge(proxy_id, request.query.get("uses", known))
    wait_s = blocking_wait_s(request, agent) if known else 10.0
    service = agent.local.with_draining.get(proxy_id)
    served = await (
        agent.proxies.gateways.wait(service, known, wait_s, last_order)
        if service is not None and service.row.kind == MESH
        else agent.proxies.wait(proxy_id, known, wait_s, last_order)
    )
    headers = {"Content-Type": "application/json", "X-Consul-ContentHash": served.hash}
    if (orders := agent.proxies.commands(proxy_id)) and (order := orders.take(last_order)):
        headers["X-Rostra-Order"] = json.dumps(order)
    return Response(200, served.encoded, headers)


async def close_proxy(request: Request, agent: Agent) -> Response | None:
    """Tell a running proxy to stop serving, because its request for a snapshot was denied or its drain has ended.

    Return a snapshot that closes the proxy, to be sent instead of the 403. Return None if the 403 should be sent. A
    running proxy is recognized by the parameter `?order`, which no other client sends.
    """
    query = request.query
    # A proxy that could not resolve a host name polls without a hash. It then names its snapshot with `uses`.
    known_hash = query.get("hash") or query.get("uses")
    revocations = agent.proxies.revocations
    if not query.has("order") or not await revocations.is_closing_due(request.params["id"], request.token, known_hash):
        return None
    snapshot = closed_snapshot(request.params["id"] in agent.local.drains.ended)
    return Response(200, snapshot, {"Content-Type": "application/json", "X-Consul-ContentHash": CLOSED_HASH})


_CONNECTIONS = Table(
    fields(types.TEXT, "direction source destination peer"), fields(types.WHOLE, "open bytes_sent bytes_received")
)
_REPORT = Table(fields(Many(_CONNECTIONS), "connections"), fields(types.TEXT, "numbers"))


async def report(request: Request, agent: Agent) -> Response:
    """Receives a built-in proxy's response to a command from the agent."""
    if orders := agent.proxies.commands(request.params["id"]):
        orders.report(request.query.get("order"), read_body(request, _REPORT))
    return Response()


ROUTES = (
    no_dc_route("PUT", "/v1/agent/connect/proxy/{id}", report, holds_key_of_proxy, query=parameters("order")),
    Route(
        "GET",
        "/v1/agent/connect/ca/leaf/{service}",
        leaf,
        holds_key_of_service,
        query=parameters("index wait ns"),
        forwards=False,
    ),
    no_dc_route("POST", "/v1/agent/connect/authorize", authorize, once_read, only_reads=True),
    no_dc_route(
        "GET",
        "/v1/agent/connect/proxy/{id}",
        proxy,
        holds_key_of_proxy,
        query=parameters("hash wait order uses"),
        if_refused=close_proxy,
    ),
)
