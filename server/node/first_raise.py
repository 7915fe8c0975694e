"""Makes a leader raise a new or an old cluster to `OLDEST_LEVEL` before it appends any other command.

So only the code that applies Raft log entries meets a lower feature level. The leader does not wait for unreachable
servers, because a server of a lower level cannot connect again.
"""

from collections.abc import Callable

from rostra.server.state.membership.cluster import Bootstrap, RaiseLevel
from rostra.wire.errors import NoLeader
from rostra.wire.feature_level import OLDEST_LEVEL


class FirstRaise:
    """Appends `RaiseLevel`, and is the `Outcome` that `append` gets with it. `level` returns the level in force."""

    def __init__(self, append: Callable[[FirstRaise, RaiseLevel], None], level: Callable[[], int]) -> None:
        self._append = append
        self._level = level
        self._is_pending = False
        #: True once `precede` has seen OLDEST_LEVEL in force. The level never falls.
        self.is_applied = False

    def precede(self, kind: str) -> None:
        """Raise NoLeader if a command of this kind must wait for the level. Append `RaiseLevel` if that is due."""
        if kind in (Bootstrap.kind, RaiseLevel.kind):
            return
        if self._level() < OLDEST_LEVEL and not self._is_pending:
            self._is_pending = True
            try:
                self._append(self, RaiseLevel(OLDEST_LEVEL))
            except BaseException:
                self._is_pending = False
                raise
        self.is_applied = self._level() >= OLDEST_LEVEL
        if not self.is_applied:
            raise NoLeader(f"No cluster leader: the leader is still raising the feature level to {OLDEST_LEVEL}")

    def done(self) -> bool:
        return False

    def set_result(self, result: object) -> None:
        self._is_pending = False

    def set_exception(self, error: BaseException) -> None:
        self._is_pending = False
