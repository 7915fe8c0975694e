"""The replication of a secondary as JSON, both for that secondary and for its primary."""

import math
from typing import Any

from rostra.agent.views.link_problem import printable

#: The same threshold as the alert RostraReplicationBehind.
LAG_MAX_S = 60.0
PROBLEM_CHARS_MAX = 2000

RUNNING = "running"
#: The stream from the primary is interrupted, and the lag is at most LAG_MAX_S. This is not a failure yet.
RETRYING = "retrying"
BEHIND = "behind"
#: Replication waits for an operator.
STOPPED = "stopped"
#: The secondary's leader did not report its state.
UNREACHABLE = "unreachable"
OTHER_PRIMARY = "other-primary"

Json = dict[str, Any]


def replication_json(status: Any) -> Json | None:
    """Render a `ReplicationStatus`, which may come from another site. Return None if it is not a secondary's."""
    try:
        if not status["is_follower"]:
            return None
        lag_s = float(status["lag_s"])
        if not math.isfinite(lag_s):
            raise ValueError(lag_s)
        state = _state(status, lag_s)
        problem = "" if state == RUNNING else status["problem"] or status["error"]
        shown = failure_json(state, status["primary"], problem)
        if status.get("is_independent"):
            shown["Independent"] = True
        has_lag = state != STOPPED or status["success_ms"]  # otherwise it has no copy
        return shown | {"Running": state != STOPPED, "LagSeconds": round(lag_s, 3) if has_lag else None}
    except KeyError, TypeError, ValueError:
        return failure_json(UNREACHABLE, "", "its response is malformed")


def failure_json(state: str, primary: str, problem: str) -> Json:
    """Render the replication of a secondary whose lag is unknown."""
    return {
        "State": state,
        "Healthy": state in (RUNNING, RETRYING),
        "Running": False,
        "SourceDatacenter": printable(str(primary)),
        "LagSeconds": None,
        "Problem": printable(str(problem), PROBLEM_CHARS_MAX),
    }


def _state(status: Any, lag_s: float) -> str:
    if status["problem"]:
        return STOPPED
    if lag_s > LAG_MAX_S:
        return BEHIND
    return RUNNING if status["is_running"] else RETRYING
