"""The routes that configure and rotate the mesh CA, and report its status."""

import json

from rostra.agent.api.config_entry import WARNINGS_HEADER
from rostra.agent.context import Agent
from rostra.agent.definitions import types
from rostra.agent.definitions.schema import fields
from rostra.agent.http.admission.permissions import at_servers
from rostra.agent.http.parameters import parameters, read_body
from rostra.agent.http.routing import Request, Response, Route, json_response
from rostra.mesh.fields import Table
from rostra.wire.methods import Method
from rostra.wire.methods.ca import CA_CONFIGURE, CA_CSR, CA_IMPORT, CA_ROTATE, CA_STATUS, CaChange, CaChanged

#: A server may have to generate RSA keys and call an external provider.
CHANGE_S = 55.0
_STATUSES = {"passing": 200, "warning": 429, "critical": 503}
_CHAIN = Table(fields(types.TEXT, "chain"))


async def status(request: Request, agent: Agent) -> Response:
    """Reports the CA roots, which nodes have received each root, which nodes a rotation is waiting for, and which
    certificates expire soon.

    Beyond Consul: Consul does not track which nodes have a root.
    """
    return json_response(await agent.servers.call(CA_STATUS, {}, caller=request.caller))


async def health(request: Request, agent: Agent) -> Response:
    """Reports the CA's health for an HTTP check.

    The status is 429 when the root or intermediate has half of its lifetime left, and 503 when it has a tenth left. It
    is also 429 if the signing key is stored unencrypted, and 503 if the server cannot decrypt it.
    """
    found = await agent.servers.call(CA_STATUS, {"only_health": True}, caller=request.caller)
    return Response(
        _STATUSES[found["Health"]],
        "\n".join((found["Health"], *found["Alarms"])).encode(),
        {"Content-Type": "text/plain"},
    )


async def configure(request: Request, agent: Agent) -> Response:
    """Configures the mesh CA. Changing the provider or key type starts a rotation if it yields a new root, and the
    change takes effect when the new root starts signing certificates. Naming a server's file as a Vault credential also
    needs `acl:write`.

    Beyond Consul: the new root is tested first, and is used only when all proxies trust it.
    """
    return await _change(request, agent, CA_CONFIGURE, {"config": request.json_object()})


async def rotate(request: Request, agent: Agent) -> Response:
    """Starts a root rotation, which then continues automatically. With `step`, it performs that step of a rotation
    instead. If the provider's root is unchanged, starting only renews the intermediate.
    """
    return await _change(request, agent, CA_ROTATE, {"step": request.query.get("step", "begin")})


async def make_request(request: Request, agent: Agent) -> Response:
    """Creates a certificate signing request for an intermediate, to be signed by an external root."""
    return json_response({"CSR": await agent.servers.call(CA_CSR, {}, caller=request.caller, timeout_s=CHANGE_S)})


async def take_chain(request: Request, agent: Agent) -> Response:
    """Installs `Chain`: an externally signed intermediate certificate and its issuers up to the root. If that root is
    new, a rotation starts.
    """
    return await _change(request, agent, CA_IMPORT, {"chain_pem": read_body(request, _CHAIN)["chain"]})


async def _change(request: Request, agent: Agent, method: Method[CaChange, CaChanged], args: CaChange) -> Response:
    args |= {"force": request.query.all("force"), "with_warnings": True}
    outcome = await agent.servers.call(method, args, caller=request.caller, timeout_s=CHANGE_S, once=True)
    headers = {"X-Rostra-Rotation": "begun"} if outcome["is_rotating"] else {}
    if outcome["warnings"]:
        headers[WARNINGS_HEADER] = json.dumps(outcome["warnings"])
    return Response(200, b"", headers)


ROUTES = (
    Route("GET", "/v1/connect/ca/status", status, at_servers, query=parameters()),
    Route("GET", "/v1/connect/ca/health", health, at_servers, query=parameters()),
    Route("PUT", "/v1/connect/ca/configuration", configure, at_servers, query=parameters("force")),
    Route("PUT", "/v1/connect/ca/rotation", rotate, at_servers, query=parameters("step force")),
    Route("PUT", "/v1/connect/ca/csr", make_request, at_servers, query=parameters(), forwards=False),
    Route("PUT", "/v1/connect/ca/chain", take_chain, at_servers, query=parameters("force"), forwards=False),
)
