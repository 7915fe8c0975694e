"""`Outcome`, the Future-like interface to which the result of an RPC request or a Raft proposal is delivered."""

from typing import Any, Protocol


class Outcome(Protocol):
    """A Future-like receiver of one result. Its methods are called synchronously, so they must return quickly."""

    def done(self) -> bool:
        """Return True if the result is no longer awaited."""

    def set_result(self, result: Any, /) -> None: ...
    def set_exception(self, error: Exception, /) -> None: ...


class Ignored:
    """The outcome of a request whose result nobody needs."""

    def done(self) -> bool:
        return False

    def set_result(self, result: object) -> None:
        """Drop the result."""

    def set_exception(self, error: Exception) -> None:
        """Drop the error."""
