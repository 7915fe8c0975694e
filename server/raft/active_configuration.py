"""Tracks the Raft configuration in force: the newest member list in this server's log, committed or not (Raft §4.1).

Each list is stored with the index of its log entry. So truncating the log restores the previous list, and a snapshot
can store the list that applied at its index. pysyncobj alone would use the list given to its constructor until entries
are applied, which allows two disjoint majorities (hazard H21 in docs/internals/raft.md).
"""

from collections.abc import Callable, Iterable

from rostra.server.raft.configuration import MEMBERS_MAX, MEMBERSHIP, Member, Members, decode_members

Entry = tuple[bytes, int, int]


class Membership:
    """The member lists in the log. Calls `on_change()` whenever the current list changes."""

    def __init__(self, index: int, members: Members) -> None:
        """Start with the member list from the log entry or snapshot at `index`."""
        self._lists: list[tuple[int, Members]] = [(index, members)]
        self._introduced: Members = ()
        self.on_change: Callable[[], None] = lambda: None

    @property
    def members(self) -> Members:
        return self._lists[-1][1]

    @property
    def index(self) -> int:
        """The index of the log entry that holds the current member list."""
        return self._lists[-1][0]

    def heard(self, *, is_settled: bool) -> Members:
        """Return the servers whose messages are accepted: the members, and some non-members whose votes are ignored.

        The servers passed to `introduce` are always included. `is_settled` tells whether the current member list is
        committed. Until then, the members of the previous list are included too. An uncommitted list may be rolled
        back, and only those members could tell this server about the rollback.
        """
        before = () if is_settled else self._lists[-2:][0][1]  # the current list if there is no previous one
        return _latest((*self._introduced, *before, *self.members))

    def introduce(self, introduced: Members) -> None:
        """Add non-member servers whose messages are accepted. An empty argument forgets all such servers."""
        self._introduced = _latest((*self._introduced, *introduced))[-MEMBERS_MAX:] if introduced else ()

    def appended(self, entries: Iterable[Entry]) -> None:
        found = [(index, decode_members(command)) for command, index, _ in entries if command[:1] == MEMBERSHIP]
        if found:
            self._lists += found
            self.on_change()

    def truncated(self, first: int) -> None:
        """Drop the member lists whose log entries have index `first` or higher, because the log was truncated there."""
        if self._lists[-1][0] >= first and len(self._lists) > 1:
            while self._lists[-1][0] >= first and len(self._lists) > 1:
                self._lists.pop()
            self.on_change()

    def at(self, index: int) -> tuple[int, Members]:
        """Return the member list that was in force at log index `index`, as (index of the list's own entry,
        members).
        """
        return next((each for each in reversed(self._lists) if each[0] <= index), self._lists[0])

    def forget_before(self, index: int) -> None:
        """Drop the member lists that were already superseded at `index`, the last log index that a snapshot covers."""
        while len(self._lists) > 1 and self._lists[1][0] <= index:
            del self._lists[0]

    def replaced(self, index: int, members: Members, tail: Iterable[Entry]) -> None:
        """Replace all member lists after a snapshot was installed.

        `members` is the snapshot's list. `tail` holds the log entries after the snapshot, and any lists in them are
        added.
        """
        before = self.members
        self._lists = [(index, members)]
        self._lists += [(at, decode_members(command)) for command, at, _ in tail if command[:1] == MEMBERSHIP]
        if self.members != before:
            self.on_change()


def _latest(members: Iterable[Member]) -> Members:
    """Deduplicate by ID, keeping the last occurrence of each member."""
    found: dict[str, Member] = {}
    for member in members:
        found.pop(member.id, None)
        found[member.id] = member
    return tuple(found.values())
