"""Parses the parameters `since` and `until` of the timeline and the audit log."""

import re
import time
from datetime import datetime

from rostra.agent.http.routing import Request
from rostra.wire.errors import BadRequest
from rostra.wire.values.durations import MILLISECOND, parse_duration

_NO_END_MS = 1 << 60
_TEXT_CHARS_MAX = 64


def time_range(request: Request) -> tuple[int, int]:
    """Return the first and the last millisecond since 1970 of the requested range. Raises BadRequest."""
    now_ms = int(time.time() * 1000)
    since = request.query.get("since")
    until = request.query.get("until")
    since_ms = time_ms("since", since, now_ms) if since else 0
    until_ms = time_ms("until", until, now_ms) if until else _NO_END_MS
    if re.search(r"[T ]\d\d:\d\d:\d\d[Z+-]", until):
        until_ms += 999  # tables show whole seconds, and a time copied from one must include its entry
    if since_ms > until_ms:
        raise BadRequest(f"since ({since}) is later than until ({until}); durations count back from now")
    return since_ms, until_ms


def time_ms(name: str, text: str, now_ms: int) -> int:
    try:
        if len(text) > _TEXT_CHARS_MAX:
            raise ValueError
        if re.fullmatch("[0-9]+d", text):
            return max(0, now_ms - int(text[:-1]) * 86_400_000)
        if "-" not in text:
            return max(0, now_ms - parse_duration(text) // MILLISECOND)
        moment = datetime.fromisoformat(text)
        if moment.tzinfo is None:
            raise ValueError
        return max(0, round(moment.timestamp() * 1000))
    except ValueError:
        raise BadRequest(
            f"{name} is {text[:_TEXT_CHARS_MAX]!r}; it must be a duration before now, such as 90s, 1h or 7d,"
            " or a time with its zone, such as 2026-03-01T03:00:00Z"
        ) from None
