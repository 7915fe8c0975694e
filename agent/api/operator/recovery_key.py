"""`/v1/operator/recovery-key`: the key with which a cluster can be rebuilt from a snapshot. Consul has no
equivalent.
"""

import base64

from rostra.agent.context import Agent
from rostra.agent.definitions import types
from rostra.agent.definitions.schema import fields
from rostra.agent.http.admission.permissions import at_servers
from rostra.agent.http.errors import HttpError
from rostra.agent.http.parameters import parameters, read_body
from rostra.agent.http.routing import Request, Response, Route, json_response, not_forwarded
from rostra.mesh.fields import Table
from rostra.runtime.clocks.timestamps import show_time
from rostra.wire.methods.backup import RECOVERY_KEY_SET, RECOVERY_KEY_STATUS, NewRecoveryKey, RecoveryKeyStatus

_KEY = Table(fields(types.TEXT, "public_key replaces"))


async def status(request: Request, agent: Agent) -> Response:
    """Returns `ClusterID`, and the `ID` and `CreateTime` of the recovery key, which are empty if there is none."""
    return _shown(await agent.servers.call(RECOVERY_KEY_STATUS, {}, caller=request.caller))


async def set_key(request: Request, agent: Agent) -> Response:
    """Sets the recovery key. `PublicKey` is its X25519 public key in base64, and `Replaces` is the ID of the current
    key.

    The request must be sent to the agent of a server.
    """
    body = read_body(request, _KEY)
    try:
        public_key = base64.b64decode(body["public_key"] or "", validate=True)
    except ValueError:
        public_key = b""
    if len(public_key) != 32:
        raise HttpError(400, "PublicKey must be an X25519 public key: 32 bytes in base64")
    asked: NewRecoveryKey = {"public_key": public_key, "replaces": body["replaces"] or ""}
    return _shown(await agent.servers.call(RECOVERY_KEY_SET, asked, caller=request.caller))


def _shown(found: RecoveryKeyStatus) -> Response:
    created = show_time(found["created_ms"] / 1000) if found["id"] else ""
    return json_response({"ClusterID": found["cluster_id"], "ID": found["id"], "CreateTime": created})


ROUTES = not_forwarded(
    Route("GET", "/v1/operator/recovery-key", status, at_servers, query=parameters()),
    Route("PUT", "/v1/operator/recovery-key", set_key, at_servers, query=parameters()),
)
