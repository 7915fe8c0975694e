"""The blocking-query loop of a watch, which yields each result that differs from the previous one.

Used by `rostra watch`, and by the process that runs an agent's `watches` (handlers.py).
"""

import json
import time
from collections.abc import Callable, Iterator

from rostra.agent.definitions.watch import Watch
from rostra.cli.api import Client, key_path, path
from rostra.cli.errors import Failed
from rostra.runtime.concurrency.backoff import Backoff

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

#: Timeout of each blocking query.
_WAIT = {"wait": "60s"}
AGAIN_FIRST_S = 0.5
AGAIN_MOST_S = 60.0
#: Minimum interval between queries, in case the agent does not block.
_LEAST_S = 1.0


class WatchUpdate:
    """A result of a watch, and its index (0 if it has none). Only a list of events has the agent's `start_index`."""

    def __init__(self, at_index: int, value: Any, start_index: int = 0) -> None:
        self.at_index = at_index
        self.value = value
        self.start_index = start_index

    @property
    def json(self) -> bytes:
        """Return the value as one line of JSON, for a handler."""
        return json.dumps(self.value, ensure_ascii=False, separators=(",", ":")).encode() + b"\n"


def watch_updates(client: Client, watch: Watch, failed: Callable[[Failed, float], None]) -> Iterator[WatchUpdate]:
    """Yield the current result and then each change, forever. A slow consumer skips intermediate results.

    `failed(error, retry_s)` is called for each failed query. It may raise to end the watch.
    """
    where = key_path(watch.parts[1]) if watch.parts[0] == "kv" else path(*watch.parts)
    since: dict[str, str] = {}
    last: WatchUpdate | None = None
    backoff = Backoff(AGAIN_FIRST_S, AGAIN_MOST_S, jitter=(0.75, 1.25))
    while True:
        asked_at = time.monotonic()
        try:
            answer = client.request("GET", where, {**watch.query, **since})
            is_nothing = answer.status == 404 and watch.parts[0] == "kv"
            value = None if is_nothing else watch.shown(client.decoded(answer))
        except Failed as e:
            pause_s = backoff.next_s()
            failed(e, backoff.last_s)
            time.sleep(pause_s)
            continue
        backoff.reset()
        index = int(answer.headers.get("X-Consul-Index") or 0)
        content = answer.headers.get("X-Consul-ContentHash")
        # A lower index means that the state was replaced, as by a restore. An event index is a hash, and has no order.
        is_back = watch.parts[0] != "event" and index < int(since.get("index", 0))
        is_signal = index > int(since.get("index", index))  # the agent did block, even if the value is the same
        if is_back:
            since = {}
        elif content:
            since = {"hash": content, **_WAIT}
        else:
            since = {"index": str(index), **_WAIT}
        if last is None or value != last.value:
            last = WatchUpdate(index, value, int(answer.headers.get("X-Rostra-Start-Index") or 0))
            yield last
        elif not is_signal and time.monotonic() - asked_at < _LEAST_S:
            time.sleep(_LEAST_S)


def new_events(updates: Iterator[WatchUpdate], after: int = 0) -> Iterator[WatchUpdate]:
    """Reduce the updates of an event watch so that each event appears once. Only the first update may be empty.

    Events from before the agent started are left out, and so are those with an `LTime` of at most `after`.
    """
    for number, update in enumerate(updates):
        after = max(after, update.start_index)
        events = [event for event in update.value if event["LTime"] > after]
        if events:
            after = events[-1]["LTime"]
        if events or number == 0:
            yield WatchUpdate(update.at_index, events, update.start_index)


def key_changes(
    client: Client, prefix: str, cursor: str, failed: Callable[[Failed, float], None]
) -> Iterator[WatchUpdate]:
    """Yield each page of the changes below `prefix` since `cursor`, forever. `failed` is as for `watch_updates`.

    An empty page is yielded only if it is the first one, or completes the pages before it.
    """
    where = path("rostra", "changes") + key_path(prefix).removeprefix("/v1")
    is_complete = False
    backoff = Backoff(AGAIN_FIRST_S, AGAIN_MOST_S, jitter=(0.75, 1.25))
    while True:
        try:
            answer = client.request("GET", where, {"cursor": cursor or None, **(_WAIT if is_complete else {})})
            page = client.decoded(answer)
        except Failed as e:
            pause_s = backoff.next_s()
            failed(e, backoff.last_s)
            time.sleep(pause_s)
            continue
        backoff.reset()
        if not is_complete or any(page[name] for name in ("Reset", "Changed", "Deleted", "More")):
            yield WatchUpdate(int(answer.headers.get("X-Consul-Index") or 0), page)
        cursor = page["Cursor"]
        is_complete = not page["More"]
