"""`/v1/agent/backup-result`: `rostra snapshot agent` reports a failed backup here, so that it raises an alert."""

from rostra.agent.api import no_dc_route
from rostra.agent.context import Agent
from rostra.agent.definitions import types
from rostra.agent.definitions.schema import fields
from rostra.agent.http.admission.permissions import acl_write
from rostra.agent.http.parameters import read_body
from rostra.agent.http.routing import Request, Response, json_response
from rostra.mesh.fields import Table
from rostra.runtime.observability import conditions
from rostra.wire.errors import BadRequest
from rostra.wire.values.text import printable

#: Longer than the interval of a weekly backup. A backup that was removed is then forgotten.
SHOWN_S = 8 * 86400.0
_REMEDY = "See the output of `rostra snapshot agent` on this host: with Ansible, `journalctl -u rostra-backup`."
_RESULT = Table(fields(types.TEXT, "directory error"))


async def report(request: Request, agent: Agent) -> Response:
    """Records the result of a scheduled backup into `Directory`. An `Error` becomes a condition of this agent, until a
    result without one arrives, or for eight days.
    """
    body = read_body(request, _RESULT)
    if not body["directory"]:
        raise BadRequest("Directory is missing")
    part = f"backup to {printable(body['directory'], 200)}"
    if body["error"]:
        conditions.report(part, printable(body["error"]), _REMEDY, is_critical=True, for_s=SHOWN_S)
    else:
        conditions.clear(part)
    return json_response(True)


ROUTES = (no_dc_route("PUT", "/v1/agent/backup-result", report, acl_write),)
