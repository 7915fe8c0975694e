"""Tell a request that may have run more than once from one whose other attempts reached no application.

The line of a request has only its number of attempts. So Envoy also logs each attempt that has failed, before the line
of its request (`agent/proxies/xds/observability/flows.py`).
"""

import re
from collections.abc import Mapping

from rostra.agent.proxies.xds.shapes import SURELY
from rostra.runtime.caches.limited_map import LimitedMap

#: The limit on the open requests whose attempts are remembered.
_REQUESTS_MAX = 16_384
_ID_CHARS_MAX = 64
#: Envoy's response flags for an attempt that got no connection.
_UNCONNECTED = re.compile("UF|UH|UO")


class Attempts:
    """The number of undelivered attempts of each open request."""

    def __init__(self) -> None:
        self._undelivered = LimitedMap[str, int](_REQUESTS_MAX)

    def add(self, attempt: Mapping[str, object]) -> None:
        """Record the line of a failed attempt."""
        if _is_undelivered(attempt):
            request_id = str(attempt["attempt_of"])[:_ID_CHARS_MAX]
            self._undelivered[request_id] = self._undelivered.get(request_id, 0) + 1

    def is_repeated(self, request: Mapping[str, object], tries: int) -> bool:
        """Return whether two attempts of an ended request may have reached an application, and forget the request."""
        if (tries < 2 and not self._undelivered) or "id" not in request:
            return False
        undelivered: int = self._undelivered.pop(str(request["id"])[:_ID_CHARS_MAX], 0)
        if request.get("why") == "no_healthy_upstream":  # Envoy counts this attempt, but does not log it
            undelivered += 1
        return tries - undelivered > 1


def _is_undelivered(attempt: Mapping[str, object]) -> bool:
    return (
        str(attempt.get("unsent")) == SURELY
        or attempt.get("header_bytes") == 0
        or bool(_UNCONNECTED.search(str(attempt.get("flags"))))
    )
