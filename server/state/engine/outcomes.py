"""Collects the outcomes of one Raft entry's commands, as a note that the journal stores for the audit log.

A note is a msgpack array: one byte for each command, the descriptions of the tokens that the commands deleted, by
AccessorID, and the names of the objects that a command changed, by its position. It is no part of the replicated state.
"""

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import msgpack

#: Stored on disk, as positions in `OUTCOMES` of `wire/methods/backup.py`.
APPLIED, REFUSED, WITHOUT_EFFECT = range(3)
#: The feature level from which journals have such notes. Earlier releases cannot open a journal that has one.
OUTCOMES_LEVEL = 12
NAME_CHARS_MAX = 200
#: Ends the names of a command that changed more objects than a note may name.
MORE = "..."
#: The limit on the descriptions, and on the names, in one note, which must fit a record of the journal.
_NAMES_MAX = 1000

#: The commands whose fields do not name the objects that they change.
INDIRECT_KINDS = frozenset((
    *("acl.delete-method", "acl.delete-policy", "acl.delete-role", "acl.delete-token", "acl.delete-tokens"),
    *("failure.end-sessions", "history.undo", "kv.rollback-tree", "session.destroy", "session.expire"),
))  # fmt: skip
#: The name of a row, by its table.
_NAMES: dict[str, Callable[[Any], str]] = {
    "kv": lambda row: f"key={row.key}",
    "config-entries": lambda row: f"entry={row.entry['Kind']}/{row.entry['Name']}",
    "intentions": lambda row: f"intention={row.source} => {row.destination}",
    "policies": lambda row: f"policy={row.name}",
    "roles": lambda row: f"role={row.name}",
    "tokens": lambda row: f"token={row.description or row.accessor}",
}

_pack = msgpack.Packer().pack


class Note(NamedTuple):
    codes: bytes
    descriptions: dict[str, str]
    names: dict[int, list[str]]


class Outcomes:
    """Collects the note of the Raft entry that is being applied."""

    def __init__(self) -> None:
        self.codes = bytearray()
        self._descriptions: dict[str, str] = {}
        self._names: dict[int, list[str]] = {}

    def note_deleted_tokens(self, changes: Iterable[Any]) -> None:
        for table, accessor, old, new in changes:
            if table.name == "tokens" and new is None and len(self._descriptions) < _NAMES_MAX:
                self._descriptions[accessor] = old.description[:NAME_CHARS_MAX]

    def note_names(self, changes: Iterable[Any]) -> None:
        """Add the names of the objects that the current command has changed."""
        names = self._names.setdefault(len(self.codes), [])
        room = _NAMES_MAX - sum(map(len, self._names.values()))
        found = [
            _NAMES[table.name](new or old)[:NAME_CHARS_MAX] for table, _, old, new in changes if table.name in _NAMES
        ]
        if MORE not in names[-1:]:
            names += found if len(found) <= room else [*found[: max(0, room)], MORE]

    def take(self, level: int) -> bytes:
        """Return the note, which is empty below `OUTCOMES_LEVEL`, and begin the next one."""
        note = _pack((self.codes, self._descriptions, self._names)) if level >= OUTCOMES_LEVEL else b""
        self.codes = bytearray()
        self._descriptions = {}
        self._names = {}
        return note


def read_note(note: bytes) -> Note:
    return Note(*msgpack.unpackb(note, strict_map_key=False))
