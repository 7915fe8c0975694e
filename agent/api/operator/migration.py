"""`/v1/operator/migration`: the cluster's side of a live migration from Consul. Consul has no equivalent.

`server/migration/__init__.py` defines the terms.
"""

from rostra.agent.context import Agent
from rostra.agent.definitions import types
from rostra.agent.definitions.schema import fields
from rostra.agent.http.admission.permissions import at_servers
from rostra.agent.http.parameters import parameters, read_body
from rostra.agent.http.routing import Request, Response, Route, json_response, not_forwarded
from rostra.mesh.fields import Table
from rostra.wire.methods.migration import HOLD_S, MIGRATION_STATUS, MIGRATION_STEP, STEP_S, StepRequest
from rostra.wire.values.durations import SECOND

_STEP = Table(
    fields(types.SWITCH, "preview discard discard_refused")
    + fields(types.DURATION, "hold")
    + fields(types.TEXTS, "addresses")
    + fields(types.TEXT, "token ca_pem cert_pem key_pem old_acls")
)


async def status(request: Request, agent: Agent) -> Response:
    """Returns the `Phase` of the live migration, with `LagSeconds`, `HostsLeft`, `Problems` and `NextStep`.

    During a migration, it needs `operator:read`.
    """
    return json_response(await agent.servers.call(MIGRATION_STATUS, {}, caller=request.caller))


async def step(request: Request, agent: Agent) -> Response:
    """Runs `share-root`, `follow`, `abandon`, `cut-over`, `go-back` or `finalize`, unless it returns `Obstacles`.

    The body may have `Preview`, `Hold`, `Discard` and `DiscardRefused`. The first two steps need Consul's `Addresses`,
    and take its `Token`, `CAPem`, `CertPem` and `KeyPem`. `follow` also takes `OldACLs`.
    It needs `operator:write` and `acl:write`.
    """
    body = read_body(request, _STEP)
    asked: StepRequest = {
        "step": request.params["step"],
        "is_preview": bool(body["preview"]),
        "discards": bool(body["discard"]),
        "discards_refused": bool(body["discard_refused"]),
        "hold_s": HOLD_S if body["hold"] is None else body["hold"] / SECOND,
        "old_acls": body["old_acls"] or "",
        "consul": {
            "addresses": body["addresses"] or (),
            "token": body["token"] or "",
            "ca_pem": body["ca_pem"] or "",
            "client_pem": "\n".join(filter(None, (body["cert_pem"], body["key_pem"]))),
        },
    }
    return json_response(await agent.servers.call(MIGRATION_STEP, asked, caller=request.caller, timeout_s=STEP_S))


ROUTES = not_forwarded(
    Route("GET", "/v1/operator/migration", status, at_servers, query=parameters()),
    Route("PUT", "/v1/operator/migration/{step}", step, at_servers, query=parameters()),
)
