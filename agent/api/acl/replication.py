"""The handler that reports the state of ACL replication."""

from rostra.agent.cluster.sites.replication import replication_status
from rostra.agent.context import Agent
from rostra.agent.http.routing import Request, Response, json_response
from rostra.agent.views.api_json import Json
from rostra.wire.values.durations import format_time

_NEVER = "0001-01-01T00:00:00Z"


async def replication(request: Request, agent: Agent) -> Response:
    """Reports the state of replication from the primary datacenter.

    Beyond Consul: `LagSeconds` is the age of the local copy. `Problem` says why replication has stopped; it names
    policies and tokens only to a caller with `acl:read`.
    """
    status = await replication_status(agent.servers, request.caller)
    is_secondary = status["is_follower"]
    indexes = ("ReplicatedIndex", "ReplicatedRoleIndex", "ReplicatedTokenIndex")
    shown: Json = {"Enabled": is_secondary, "Running": False, "SourceDatacenter": "", "ReplicationType": ""}
    shown |= {**dict.fromkeys(indexes, 0), "LastSuccess": _NEVER, "LastError": _NEVER, "LastErrorMessage": ""}
    if is_secondary:
        shown |= {
            "Running": not status["problem"],
            "SourceDatacenter": status["primary"],
            "ReplicationType": "tokens",
            **dict.fromkeys(indexes, status["index"]),
            "LastSuccess": format_time(status["success_ms"]) if status["success_ms"] else _NEVER,
            "LastError": format_time(status["error_ms"]) if status["error_ms"] else _NEVER,
            "LastErrorMessage": status["error"],
            "LagSeconds": round(status["lag_s"], 3),
            "Problem": status["problem"],
        }
    return json_response(shown)
