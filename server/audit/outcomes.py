"""Looks up what became of the commands in the journal's segments, from the notes that follow them there."""

import contextlib
import functools
from array import array
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from itertools import chain
from pathlib import Path

from rostra.server.raft.persistence.journal_format import NOTE, DamagedJournal, logged
from rostra.server.state.engine.outcomes import read_note


class RecordedOutcomes:
    """The notes in `paths`, followed by the `unwritten` ones as (Raft index, note)."""

    def __init__(self, paths: Iterable[Path], unwritten: Iterable[tuple[int, bytes]]) -> None:
        #: The descriptions of deleted tokens, by AccessorID.
        self.descriptions: dict[str, str] = {}
        self._indexes = array("Q")
        self._outcomes: list[tuple[str, ...]] = []
        read = functools.lru_cache(maxsize=1024)(read_note)  # most notes are equal, and then share their memory
        for index, note in chain(_notes(paths), unwritten):
            if not self._indexes or index > self._indexes[-1]:  # each start of the server repeats the latest notes
                outcomes, descriptions = read(note)
                self._indexes.append(index)
                self._outcomes.append(outcomes)
                self.descriptions |= descriptions

    def of(self, index: int, position: int) -> str:
        """Return the outcome of the command at `position` in the Raft entry `index`."""
        at = bisect_left(self._indexes, index)
        return self._outcomes[at][position] if at < len(self._indexes) and self._indexes[at] == index else "unknown"


def _notes(paths: Iterable[Path]) -> Iterator[tuple[int, bytes]]:
    for path in paths:
        with contextlib.suppress(OSError, DamagedJournal):  # reading its entries reports that
            for kind, index, note in logged(str(path), path.read_bytes(), int(path.name[8:])):
                if kind == NOTE:
                    yield index, note
