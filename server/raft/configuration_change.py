"""Membership changes on the leader: checks that a change may start, appends it, and reports when it is committed.

`configuration.py` defines which changes are allowed, and `active_configuration.py` tracks which member list is in
force.
"""

import asyncio
from functools import partial

from rostra.server.raft.active_configuration import Membership
from rostra.server.raft.configuration import Members, check_change, encode_members, voters
from rostra.server.raft.persistence.journal import Journal
from rostra.server.raft.proposals import fail_all
from rostra.server.raft.pysyncobj_adapter import SyncObjAdapter
from rostra.wire.errors import Conflict, NoLeader, Timeout


class ConfigurationChanges:
    """The leader's membership changes. At most one is uncommitted at a time."""

    def __init__(self, syncobj: SyncObjAdapter, journal: Journal, membership: Membership, node_id: str) -> None:
        self._syncobj = syncobj
        self._journal = journal
        self._membership = membership
        self._node_id = node_id
        self._waiting: dict[int, asyncio.Future[None]] = {}  # by index

    def check(self, new: Members) -> None:
        """Raise NoLeader, BadRequest or Conflict if the leader may not append the member list `new` to the Raft log
        now.
        """
        syncobj = self._syncobj
        membership = self._membership
        check_change(membership.members, new)
        if new == membership.members:
            raise Conflict("the list of servers is unchanged")
        # Raft §4.1 and the erratum to it: one change at a time, and none before an entry of this term is committed.
        if not syncobj.is_established() or self._journal.durable_index < (syncobj.noop_index() or 0):
            raise NoLeader("the leader has only just been elected")
        if membership.index > syncobj.commit_index():
            raise Conflict("another change of the servers is in progress: try again when it is done")
        if self._node_id not in voters(new):
            raise Conflict("the leader cannot remove its own vote: transfer leadership first")

    def write(self, new: Members, outcome: asyncio.Future[None]) -> None:
        """Append a new member list to the Raft log. The list takes effect at once.

        `outcome` completes when the entry is committed.
        """
        index = self._journal.last_index + 1
        entry = (encode_members(new), index, self._syncobj.term())
        self._waiting[index] = outcome
        self._journal.add(*entry)
        self._membership.appended([entry])

    def committed(self, index: int) -> None:
        outcome = self._waiting.pop(index, None)
        if outcome is not None and not outcome.done():
            outcome.set_result(None)

    def abandon(self, why: str) -> None:
        """Fail the pending change with Timeout, because its outcome is unknown."""
        waiting, self._waiting = self._waiting, {}
        fail_all(waiting.values(), partial(Timeout, f"{why}: the servers may or may not have been changed"))
