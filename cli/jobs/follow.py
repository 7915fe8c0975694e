"""Follows a watch: asks its question again and again, and hands on each answer that differs from the last one.

For `rostra watch`, and for the program that runs an agent's `watches` (handlers.py).
"""

from __future__ import annotations

import json
import random
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from rostra.agent.definitions.watch import Watch
from rostra.cli.api import Client, key_path, path
from rostra.cli.errors import Failed

#: The agent answers after so long, where nothing changes.
_WAIT = {"wait": "60s"}
AGAIN_FIRST_S, AGAIN_MOST_S = 0.5, 60.0
#: An agent that does not wait is not asked more often.
_LEAST_S = 1.0


class WatchUpdate(NamedTuple):
    """An answer, and the index since when it holds (0 where there is none)."""

    at_index: int
    value: Any

    @property
    def json(self) -> bytes:
        """One line, as handlers read it."""
        return json.dumps(self.value, ensure_ascii=False, separators=(",", ":")).encode() + b"\n"


def watch_updates(client: Client, watch: Watch, failed: Callable[[Failed, float], None]) -> Iterator[WatchUpdate]:
    """What there is now, and then each change, for ever. A handler that is slow misses what was only meanwhile.

    `failed(why, retry_s)` is told of each question that failed; what it raises ends this.
    """
    where = key_path(watch.parts[1]) if watch.parts[0] == "kv" else path(*watch.parts)
    since: dict[str, str] = {}
    last: WatchUpdate | None = None
    pause_s = AGAIN_FIRST_S
    while True:
        asked_at = time.monotonic()
        try:
            answer = client.request("GET", where, {**watch.query, **since})
            is_nothing = answer.status == 404 and watch.parts[0] == "kv"
            value = None if is_nothing else watch.shown(client.decoded(answer))
        except Failed as e:
            failed(e, pause_s)
            time.sleep(pause_s * random.uniform(0.75, 1.25))  # noqa: S311
            pause_s = min(AGAIN_MOST_S, pause_s * 2)
            continue
        pause_s = AGAIN_FIRST_S
        index, content = int(answer.headers.get("X-Consul-Index") or 0), answer.headers.get("X-Consul-ContentHash")
        # A lower index means another state, such as a restored one. The index of events is a hash, and has no order.
        is_back = watch.parts[0] != "event" and index < int(since.get("index", 0))
        since = {} if is_back else {"hash": content, **_WAIT} if content else {"index": str(index), **_WAIT}
        if last is None or value != last.value:
            last = WatchUpdate(index, value)
            yield last
        elif time.monotonic() - asked_at < _LEAST_S:
            time.sleep(_LEAST_S)
