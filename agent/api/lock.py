"""`GET /v1/kv/KEY?why`: reports who holds a lock, when that session expires, and how the previous holder lost the lock.

The request goes to the leader, because session TTLs and lock-delays run on the leader's clock; see
`server/leader/session_expiry.py`.
"""

from __future__ import annotations

from rostra.agent.context import Agent
from rostra.agent.http.routing import Request, Response, json_response
from rostra.agent.views.api_json import rfc3339, ttl_text
from rostra.server.state.engine.rows import KVRow, read_row, session_row
from rostra.server.state.key_value.lock import HoldRow, PastHoldRow
from rostra.wire.methods.sessions import LOCK_STATE, LockState

_REASONS = {
    "released": "it was released",
    "deleted": "the key was deleted",
    "destroyed": "the session was destroyed",
    "expired": "the session was not renewed in time",
    "check-critical": "the session relied on check {about!r}, which became critical",
    "check-gone": "the session relied on check {about!r}, which was deregistered",
    "node-gone": "the session's node was deregistered",
    "restored": "a snapshot was restored",
}


async def why(request: Request, agent: Agent, key: str) -> Response:
    about = await agent.servers.call(LOCK_STATE, {"key": key}, caller=request.caller)
    if about["key"] is None and about["past"] is None and not about["closed_ms"]:
        return Response(404)
    row = read_row(KVRow, about["key"]) if about["key"] is not None else KVRow(key, b"")
    shown = {
        "Key": key,
        "LockIndex": row.lock_index,
        "Holder": _holder(about) if about["session"] is not None else None,
        "ClosedFor": ttl_text(about["closed_ms"]),
        "LastHold": _past(read_row(PastHoldRow, about["past"])) if about["past"] is not None else None,
    }
    return json_response(shown)


def _holder(about: LockState) -> dict[str, object]:
    session = session_row(*about["session"] or ())
    began = read_row(HoldRow, about["hold"]) if about["hold"] is not None else None
    return {
        "Session": session.id,
        "Name": session.name,
        "Node": session.node,
        "Since": rfc3339(began.since_ms) if began else None,
        "SinceIndex": began.since_index if began else 0,
        "TTL": session.ttl or ttl_text(session.ttl_ms),
        "EndsIn": ttl_text(about["ends_in_ms"] or 0),
        "LockDelay": ttl_text(session.lock_delay_ms),
        "Behavior": session.behavior,
        "Checks": [{"CheckID": check_id, "Status": status} for check_id, status in about["checks"]],
    }


def _past(hold: PastHoldRow) -> dict[str, object]:
    return {
        "Session": hold.session,
        "Name": hold.session_name,
        "Node": hold.node,
        "Since": rfc3339(hold.since_ms) if hold.since_index else None,
        "Until": rfc3339(hold.until_ms),
        "Reason": _REASONS.get(hold.why, hold.why).format(about=hold.about),
    }
