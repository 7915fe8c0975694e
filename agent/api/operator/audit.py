"""`GET /v1/operator/audit`: reads the audit log of the server to which this agent is connected."""

from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import at_servers
from rostra.agent.http.parameters import parameters
from rostra.agent.http.routing import Request, Response, Route, not_forwarded
from rostra.agent.http.time_range import time_range
from rostra.wire.errors import BadRequest
from rostra.wire.methods.backup import AUDIT_READ, AUDIT_READ_RANGE, OUTCOMES, AuditQuery

LIMIT = 100


async def audit(request: Request, agent: Agent) -> Response:
    """Returns the last `limit` matching entries of the audit log (default 100; 0 for all), as JSON lines, oldest first.

    Entries never contain KV values or secrets. They form a hash chain whose last line is signed. `name` selects entries
    by a substring of the changed object's name; for a key, it also selects the deletions and rollbacks of its prefixes.
    An entry's `Outcome` is `applied`, `refused`, `without effect` or `unknown`.
    With `verify`, the response instead reports whether each retained part of the audit log is unmodified. A `-dev`
    server keeps no audit log.
    """
    limit = request.query.get("limit") or str(LIMIT)
    if not limit.isdecimal() or len(limit) > 9:
        raise BadRequest(f"limit must be a number, not {limit[:32]!r}")
    actor, kind, name = map(request.query.get, ("actor", "kind", "name"))
    asked = AuditQuery(actor=actor, kind=kind, name=name, limit=int(limit), verify=request.query.has("verify"))
    if outcome := request.query.get("outcome"):
        if outcome not in OUTCOMES:
            raise BadRequest(f"outcome must be one of {', '.join(OUTCOMES)}, not {outcome[:32]!r}")
        asked["outcome"] = outcome
    if request.query.get("since") or request.query.get("until"):
        asked["since_ms"], asked["until_ms"] = time_range(request)
    method = AUDIT_READ_RANGE if "since_ms" in asked else AUDIT_READ
    lines = agent.servers.download(method, asked, caller=request.caller)
    return Response(headers={"Content-Type": "application/x-ndjson"}, pieces=lines)


ROUTES = not_forwarded(
    Route(
        "GET",
        "/v1/operator/audit",
        audit,
        at_servers,
        query=parameters("limit actor kind name outcome verify since until"),
        streams="answer",
    ),
)
