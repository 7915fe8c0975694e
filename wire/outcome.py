"""The receiver of the result of a request or a Raft proposal."""

from __future__ import annotations

from typing import Any, Protocol


class Outcome(Protocol):
    """A Future-like receiver of one result. It is called in the middle of other work, so it must return quickly."""

    def done(self) -> bool:
        """Return True if the result is no longer awaited."""

    def set_result(self, result: Any, /) -> None: ...
    def set_exception(self, error: Exception, /) -> None: ...
