"""What became of the commands of one Raft entry. The journal stores this note for the audit log.

A note is a msgpack array: one byte for each command, and the descriptions of the tokens that the commands deleted, by
AccessorID. It is no part of the replicated state.
"""

from collections.abc import Iterable
from typing import Any

import msgpack

from rostra.wire.methods.backup import OUTCOMES

#: Stored on disk, as positions in `OUTCOMES`.
APPLIED, REFUSED, WITHOUT_EFFECT = range(3)
#: The feature level from which journals have such notes. Earlier releases cannot open a journal that has one.
OUTCOMES_LEVEL = 12
DESCRIPTION_CHARS_MAX = 200
#: The limit on the descriptions in one note, which must fit a record of the journal.
_DESCRIPTIONS_MAX = 4096

_pack = msgpack.Packer().pack


class Outcomes:
    """Collects the note of the Raft entry that is being applied."""

    def __init__(self) -> None:
        self.codes = bytearray()
        self._descriptions: dict[str, str] = {}

    def note_deleted_tokens(self, changes: Iterable[Any]) -> None:
        for table, accessor, old, new in changes:
            if table.name == "tokens" and new is None and len(self._descriptions) < _DESCRIPTIONS_MAX:
                self._descriptions[accessor] = old.description[:DESCRIPTION_CHARS_MAX]

    def take(self, level: int) -> bytes:
        """Return the note, which is empty below `OUTCOMES_LEVEL`, and begin the next one."""
        note = _pack((self.codes, self._descriptions)) if level >= OUTCOMES_LEVEL else b""
        self.codes = bytearray()
        self._descriptions = {}
        return note


def read_note(note: bytes) -> tuple[tuple[str, ...], dict[str, str]]:
    """Return the outcome of each command, and the descriptions of the deleted tokens."""
    codes, descriptions = msgpack.unpackb(note)
    return tuple(OUTCOMES[code] for code in codes), descriptions
