"""`/v1/connect/ca/` and `/v1/agent/connect/ca/roots`: the mesh CA's roots, configuration, rotation and status."""

import json
import time

from rostra.agent.cluster.caching.row_set import Rendering
from rostra.agent.cluster.interface import Key, Row
from rostra.agent.context import Agent
from rostra.agent.definitions import types
from rostra.agent.definitions.schema import fields
from rostra.agent.http.admission.permissions import at_servers
from rostra.agent.http.parameters import parameters, read_body, read_parameters
from rostra.agent.http.routing import Request, Response, Route, dump_json, json_response
from rostra.agent.http.warnings import WARNINGS_HEADER
from rostra.agent.views.api_json import Shape, as_array, root_json
from rostra.mesh.fields import Table
from rostra.server.state.engine.rows import RootRow, read_row
from rostra.server.state.mesh.ca import CaConfig, Roots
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


_HOUR_S = 3600
_CERT = RootRow._fields.index("cert_pem")
_INTERMEDIATES = RootRow._fields.index("intermediates_pem")


def _show_root(key: Key, row: Row) -> dict[str, object]:
    return {"ActiveRootID": row[1], "TrustDomain": row[0]} if key == "" else root_json(row)


async def _join_roots(parts: list[bytes]) -> bytes:
    if not parts:
        return b'{"ActiveRootID":"","TrustDomain":"","Roots":[]}'
    return parts[0][:-1] + b',"Roots":' + await as_array(parts[1:]) + b"}"


_ROOT = Shape(_show_root, join=_join_roots)
_ROOT_PEM = Shape(
    lambda key, row: "" if key == "" else "".join((row[_CERT], *row[_INTERMEDIATES])),
    dump=lambda key, shown: shown.encode(),
    join=b"".join,
)


async def roots(request: Request, agent: Agent) -> Response:
    """Returns the mesh CA certificates that proxies trust. With `?pem`, it returns them as one PEM chain."""
    if request.query.flag("pem"):
        return await request.reads.answer(
            Roots(), _ROOT_PEM.all, headers={"Content-Type": "application/pem-certificate-chain"}
        )
    return await _answer_roots(request)


async def agent_roots(request: Request, agent: Agent) -> Response:
    """Returns the mesh CA's roots from this agent's cache, so that polling proxies put no load on the servers."""
    request.reads.serve_from_cache()
    return await _answer_roots(request)


async def _answer_roots(request: Request) -> Response:
    """Respond with the CA roots.

    Each root's `DaysRemaining` is counted from the start of the next hour instead of from now. The value is therefore
    never too high, and the encoded response can be reused until that hour starts.
    """
    hour = int(time.time()) // _HOUR_S + 1

    def encode(key: Key, row: Row) -> bytes:
        shown = _show_root(key, row)
        if key != "":
            shown["DaysRemaining"] = max(0, (read_row(RootRow, row).not_after_ms // (1000 * _HOUR_S) - hour) // 24)
        return dump_json(shown)

    def with_days(plain: Rendering) -> Rendering:
        return Rendering(None, (plain.key, hour), encode, plain.join)

    request.reads.untracked()  # the time
    return await request.reads.answer(Roots(), _ROOT.all, adapt=with_days)


_CONFIG_DEFAULTS: dict[str, object] = {
    "LeafCertTTL": "72h",
    "IntermediateCertTTL": "8760h",
    "RootCertTTL": "87600h",
    "RotationPeriod": "2160h",
}


def _show_config(key: Key, row: Row) -> dict[str, object]:
    config, index = row
    given = dict(config)
    provider = given.pop("Provider", None) or given.pop("provider", None) or "consul"
    given = given.pop("Config", None) or given
    return {
        "Provider": provider,
        "Config": {**_CONFIG_DEFAULTS, **given},
        "State": None,
        "ForceWithoutCrossSigning": False,
        "CreateIndex": 1,  # the defaults are as old as the cluster
        "ModifyIndex": index,
    }


_CONFIG = Shape(_show_config, join=lambda parts: parts[0] if parts else dump_json(_show_config("", ({}, 1)))).all


async def ca_configuration(request: Request, agent: Agent) -> Response:
    """Returns the configuration of the mesh CA. With `consul_api = "1.22"`, it needs `operator:write`."""
    return await request.reads.answer(CaConfig(), _CONFIG)


ROUTES = (
    Route("GET", "/v1/connect/ca/roots", roots, at_servers, query=read_parameters("pem")),
    Route("GET", "/v1/agent/connect/ca/roots", agent_roots, at_servers, query=read_parameters()),
    Route("GET", "/v1/connect/ca/configuration", ca_configuration, at_servers, query=read_parameters()),
    Route("GET", "/v1/connect/ca/status", status, at_servers, query=parameters()),
    Route("GET", "/v1/connect/ca/health", health, at_servers, query=parameters()),
    Route("PUT", "/v1/connect/ca/configuration", configure, at_servers, query=parameters("force")),
    Route("PUT", "/v1/connect/ca/rotation", rotate, at_servers, query=parameters("step force")),
    Route("PUT", "/v1/connect/ca/csr", make_request, at_servers, query=parameters(), forwards=False),
    Route("PUT", "/v1/connect/ca/chain", take_chain, at_servers, query=parameters("force"), forwards=False),
)
