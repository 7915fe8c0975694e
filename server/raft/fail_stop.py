"""Ends the process on any unexpected exception in the Raft layer (fail-stop).

Such an exception may leave pysyncobj, the log on disk and the state machine partly updated, so continuing is unsafe
(hazard H8 in docs/internals/raft.md).
"""

from collections.abc import Callable
from functools import wraps
from typing import Concatenate, Protocol

from rostra.runtime.observability import log as logging
from rostra.runtime.observability.tracebacks import describe
from rostra.server.raft.message_filter import BrokenInvariant
from rostra.server.raft.messages import BadMessage
from rostra.wire.errors import RostraError

log = logging.get("raft")


class RunState:
    """Records whether the Raft layer is running, and ends the process on a failure.

    The callback `exit_process(reason)` must not return.
    """

    def __init__(self, exit_process: Callable[[str], object]) -> None:
        self.is_running = self._has_failed = False
        self._exit_process = exit_process

    def fail_with(self, error: Exception) -> None:
        log.err("raft failed and cannot continue", exc_info=error)
        is_expected = isinstance(error, OSError | MemoryError | RostraError | BrokenInvariant)  # these quote no data
        self.fail(f"{type(error).__name__}: {error}" if is_expected else describe(error))

    def fail(self, reason: str) -> None:
        """Stop the process. Memory and disk may differ now, so this server must send and apply nothing more."""
        if not self._has_failed:
            self._has_failed = True
            self.is_running = False
            self._exit_process(reason)


class _HasRunState(Protocol):
    run_state: RunState


def or_stop[Part: _HasRunState, **P](
    method: Callable[Concatenate[Part, P], None],
) -> Callable[Concatenate[Part, P], None]:
    """Decorate a method so that an exception stops the process. BadMessage is re-raised, to close the peer's
    connection.
    """

    @wraps(method)
    def run(self: Part, /, *args: P.args, **kwargs: P.kwargs) -> None:
        try:
            method(self, *args, **kwargs)
        except BadMessage:
            raise
        except Exception as e:
            self.run_state.fail_with(e)

    return run
