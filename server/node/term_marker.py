"""Appends `BeginTerm` to a primary's Raft log, once per leadership: see `server/state/federation/terms.py`."""

from collections.abc import Callable

from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.federation.terms import BeginTerm


class TermMarker:
    """Remembers which term this leader has begun, and is the `Outcome` that `append` gets with the command."""

    def __init__(self, append: Callable[[TermMarker, BeginTerm], None]) -> None:
        self._append = append
        self._begun: object = None

    def begin(self, raft_term: int, tables: Lookups) -> None:
        """Append the command unless this term has it. Nothing waits, because the log keeps it before later writes."""
        term = raft_term, tables.primary.get("")
        if term != self._begun:
            self._begun = term
            self._append(self, BeginTerm())

    def done(self) -> bool:
        return False

    def set_result(self, result: object) -> None:
        """Ignore the result, because the command cannot be refused."""

    def set_exception(self, error: BaseException) -> None:
        self._begun = None
