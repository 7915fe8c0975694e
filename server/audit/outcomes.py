"""Looks up what became of the commands in the journal's segments, from the notes that follow them there."""

import contextlib
import functools
from array import array
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from rostra.server.raft.persistence.journal_format import NOTE, DamagedJournal, logged
from rostra.server.state.engine.outcomes import Note, read_note
from rostra.wire.methods.backup import OUTCOMES


class Outcome(NamedTuple):
    """`changed` has the names of the changed objects, if the command's fields do not."""

    word: str = "unknown"
    changed: list[str] | None = None


class RecordedOutcomes:
    """The notes in `paths`, followed by the `unwritten` ones as (Raft index, note)."""

    def __init__(self, paths: Iterable[Path], unwritten: Iterable[tuple[int, bytes]]) -> None:
        #: The descriptions of deleted tokens, by AccessorID.
        self.descriptions: dict[str, str] = {}
        self._indexes = array("Q")
        self._notes: list[Note] = []
        read = functools.lru_cache(maxsize=1024)(read_note)  # most notes are equal, and then share their memory
        for index, note in chain(_notes(paths), unwritten):
            if not self._indexes or index > self._indexes[-1]:  # each start of the server repeats the latest notes
                self._indexes.append(index)
                self._notes.append(read(note))
                self.descriptions |= self._notes[-1].descriptions

    def of(self, index: int, position: int) -> Outcome:
        """Return the outcome of the command at `position` in the Raft entry `index`."""
        at = bisect_left(self._indexes, index)
        if at == len(self._indexes) or self._indexes[at] != index:
            return Outcome()
        note = self._notes[at]
        return Outcome(OUTCOMES[note.codes[position]], note.names.get(position))


def _notes(paths: Iterable[Path]) -> Iterator[tuple[int, bytes]]:
    for path in paths:
        with contextlib.suppress(OSError, DamagedJournal):  # reading its entries reports that
            for kind, index, note in logged(str(path), path.read_bytes(), int(path.name[8:])):
                if kind == NOTE:
                    yield index, note
