"""RPC methods for the timeline, of which the health history is a part."""

from collections.abc import Sequence
from typing import NotRequired, TypedDict

from rostra.wire.methods import Done, Method, StreamMethod

ENTRIES_MAX = 5000
HELD_CHANGES_MAX = 64

#: An empty `service` or `node` selects all. Both ends of the time range are included. `mode` is a consistency mode.
TimelineQuery = TypedDict(
    "TimelineQuery",
    {
        "since_ms": int,
        "until_ms": int,
        "kinds": Sequence[str],
        "service": str,
        "node": str,
        "limit": int,
        "mode": str,
        "only_deleted": NotRequired[bool],
    },
)
#: Stream a packed map {"more", "begins_ms"}, and then packed lists of (entry, its token's description), oldest first.
TIMELINE_READ = StreamMethod[TimelineQuery, Done]("timeline.read")

#: The time by the agent's clock in ms, the check's ID, its previous status, its new status and its output.
HeldChange = tuple[int, str, str, str, str]
#: `now_ms` is the time of sending, from which the server corrects a wrong clock.
HeldReport = TypedDict("HeldReport", {"now_ms": int, "changes": Sequence[HeldChange]})
#: An agent reports the changes of its checks that flap damping kept out of the catalog. Idempotent.
TIMELINE_REPORT = Method[HeldReport, Done]("timeline.report")

#: How far a server has copied another server's file: that file's ID, and a position in it.
Cursor = TypedDict("Cursor", {"file": str, "position": int})
#: `rows` is a JSON array, see `server/timeline/archive.py`.
Batch = TypedDict("Batch", {"rows": str, "next": Cursor, "more": bool})
TIMELINE_COPY = Method[Cursor, Batch]("timeline.copy")
