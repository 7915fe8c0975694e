"""Which list of members is in force: the newest in this server's log, committed or not (Raft §4.1).

Entries come and are truncated again. So the lists are kept with the index of their entry: a truncation brings back the
one before, and a snapshot carries the one of its own index. H21: the core would take its configuration from its
constructor until entries are applied, two views of what a majority is.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from rostra.server.raft.configuration import MEMBERS_MAX, MEMBERSHIP, Member, Members, decode_members

Entry = tuple[bytes, int, int]


class Membership:
    """`on_change()` is called whenever another list is in force."""

    def __init__(self, index: int, members: Members) -> None:
        """The list that counts before anything in the log says otherwise; `index` of the entry or snapshot it is of."""
        self._lists: list[tuple[int, Members]] = [(index, members)]
        self._introduced: Members = ()
        self.on_change: Callable[[], None] = lambda: None

    @property
    def members(self) -> Members:
        return self._lists[-1][1]

    @property
    def index(self) -> int:
        """Of the log entry that put the present list in force."""
        return self._lists[-1][0]

    def heard(self, *, is_settled: bool) -> Members:
        """The members, and the servers that this one listens to besides, whose votes count for nothing.

        These are the members of the list before, until the list in force is committed (`is_settled`): it may never be,
        and then only they can say so. The servers that were introduced are heard, too.
        """
        before = () if is_settled else self._lists[-2:][0][1]  # the same once more where there is no list before
        return _latest((*self._introduced, *before, *self.members))

    def introduce(self, introduced: Members) -> None:
        """Hear these as well, besides those that were introduced before. Empty: hear none of them any more."""
        self._introduced = _latest((*self._introduced, *introduced))[-MEMBERS_MAX:] if introduced else ()

    def appended(self, entries: Iterable[Entry]) -> None:
        found = [(index, decode_members(command)) for command, index, _ in entries if command[:1] == MEMBERSHIP]
        if found:
            self._lists += found
            self.on_change()

    def truncated(self, first: int) -> None:
        """The entries from `first` on are gone."""
        if self._lists[-1][0] >= first and len(self._lists) > 1:
            while self._lists[-1][0] >= first and len(self._lists) > 1:
                self._lists.pop()
            self.on_change()

    def at(self, index: int) -> tuple[int, Members]:
        """The list that was in force at `index`, and the index of its entry."""
        return next((each for each in reversed(self._lists) if each[0] <= index), self._lists[0])

    def forget_before(self, index: int) -> None:
        """A snapshot at `index` is kept: lists older than the one that it carries are not needed any more."""
        while len(self._lists) > 1 and self._lists[1][0] <= index:
            del self._lists[0]

    def replaced(self, index: int, members: Members, tail: Iterable[Entry]) -> None:
        """A snapshot was installed; `tail` is what is left of the log after it."""
        before = self.members
        self._lists = [(index, members)]
        self._lists += [(at, decode_members(command)) for command, at, _ in tail if command[:1] == MEMBERSHIP]
        if self.members != before:
            self.on_change()


def _latest(members: Iterable[Member]) -> Members:
    """Each once, as it was named last, and in that order."""
    found: dict[str, Member] = {}
    for member in members:
        found.pop(member.id, None)
        found[member.id] = member
    return tuple(found.values())
