"""The adapter for the Raft library pysyncobj, and the only module that knows the library's private names.

pysyncobj (0.3.17) decides elections and commits. It uses Rostra's journal and transport; its own snapshots, pickling,
thread and sockets are disabled. Through the `Owner` callbacks, Rostra decides whether an election may start, replicates
entries and applies them. Because the adapter relies on private names, `check_library` verifies that the installed
source is the tested version.

Callers rely on these facts about the library. The log is never empty (entry 1 of term 0 is a no-op on every server). A
leader counts itself toward the majority as soon as it appends an entry, before the entry is durable. `_onTick` runs
elections, commit, apply and heartbeats in that order. The library's clock is CLOCK_MONOTONIC_RAW.
"""

import _socket
import functools
import hashlib
import socket
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Protocol

import pysyncobj.syncobj as library
from msgspec import Struct
from pysyncobj.config import SyncObjConf
from pysyncobj.journal import Journal as SyncObjJournal
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from rostra.wire.errors import Internal

# pysyncobj replaces this with a function for Windows on every platform. Restore it for the rest of the process.
socket.inet_ntop = _socket.inet_ntop

LIBRARY_SHA256 = "e8bdf06797085d734df86e24ab4802fe87893dff77268565ec036f7ad4a1cfe4"

# First byte of an entry's command, as pysyncobj defines it; configuration.py has MEMBERSHIP (2). H16: pysyncobj applies
# VERSION (3) twice, so it is never written.
BATCH = b"\x00"
NO_OP = b"\x01"

FOLLOWER = 0
CANDIDATE = 1
LEADER = 2


def check_library() -> None:
    """Raise Internal unless the installed pysyncobj is the one that this code was tested with."""
    found = hashlib.sha256(Path(str(library.__file__)).read_bytes()).hexdigest()
    if found != LIBRARY_SHA256:
        raise Internal(
            f"the installed pysyncobj is not the tested one: sha256 of {library.__file__} is {found}, expected "
            f"{LIBRARY_SHA256}. Install pysyncobj==0.3.17 as in constraints.txt"
        )


def _create_journal(journal: object = None, _original: Callable[[object], object] = library.createJournal) -> object:
    """Replace pysyncobj's `createJournal`, so that its configuration may hold a journal object instead of a
    file name.
    """
    return journal if isinstance(journal, SyncObjJournal) else _original(journal)


library.createJournal = _create_journal


class Timing(Struct, frozen=True):
    """The heartbeat interval and election timeouts. pysyncobj requires `election_min_s > 3 * heartbeat_s`."""

    heartbeat_s: float = 0.1
    election_min_s: float = 0.4
    election_max_s: float = 0.7


class Server(str, Node):  # type: ignore[misc]
    """A server's ID as a pysyncobj node.

    It subclasses `str` for speed: nodes are hashed and compared dozens of times per entry, which pysyncobj's `Node`
    does in Python and `str` does in C.
    """

    def __new__(cls, node_id: str) -> Server:
        return str.__new__(cls, node_id)


@functools.cache
def server(node_id: str) -> Server:
    return Server(node_id)


class _NoPoller:
    """A socket poller that does nothing. pysyncobj has no sockets here, and polling would cost a system call
    per tick.
    """

    def subscribe(self, *_: object) -> None: ...
    def unsubscribe(self, *_: object) -> None: ...
    def poll(self, _timeout: float) -> None: ...


class Owner(Protocol):
    """The callbacks that pysyncobj makes through the adapter."""

    def may_campaign(self) -> bool:
        """Return whether to start an election. Called when the election deadline has passed."""

    def send_appends(self) -> None:
        """Send entries or a heartbeat. Called when a heartbeat is due, and on becoming the leader."""

    def apply_committed(self) -> None:
        """Apply committed entries. Called when the commit index may have grown."""

    def state_changed(self, old: int, new: int) -> None: ...


class SyncObjAdapter(library.SyncObj):  # type: ignore[misc]
    """One server's pysyncobj instance, with accessors for its private Raft state and overrides of its private
    methods.
    """

    def __init__(
        self,
        node_id: str,
        peer_ids: Iterable[str],
        *,
        journal: SyncObjJournal,
        transport: Transport,
        timing: Timing,
    ) -> None:
        self.owner: Owner  # set before the first tick
        conf = SyncObjConf(
            autoTick=False,
            appendEntriesUseBatch=True,  # so pysyncobj opens no pipe, and sends only heartbeats by itself
            commandsWaitLeader=False,
            dynamicMembershipChange=False,
            raftMinTimeout=timing.election_min_s,
            raftMaxTimeout=timing.election_max_s,
            appendEntriesPeriod=timing.heartbeat_s,
            connectionTimeout=timing.election_max_s + 1,
            leaderFallbackTimeout=timing.election_min_s,
            journalFile=journal,
            fullDumpFile=None,
            pollerType="poll",  # until it is replaced below: epoll would have a descriptor
            onStateChanged=self._state_changed,
        )
        super().__init__(server(node_id), [server(peer) for peer in peer_ids], conf, transport=transport)
        self._poller = _NoPoller()

    # -- overrides of private methods, by their mangled names

    def _state_changed(self, old: int, new: int) -> None:
        self.owner.state_changed(old, new)

    def _SyncObj__connectedToAnyone(self) -> bool:
        return self.owner.may_campaign()

    def _SyncObj__sendAppendEntries(self) -> None:
        self._SyncObj__newAppendEntriesTime = library.monotonicTime() + self.conf.appendEntriesPeriod
        self.owner.send_appends()

    def _SyncObj__applyLogEntries(self) -> bool:
        self.owner.apply_committed()
        return False

    def _checkCommandsToApply(self) -> None:
        """Do nothing: entries go straight into the journal, and pysyncobj's queue stays empty."""

    def _SyncObj__tryLogCompaction(self) -> None:
        """Do nothing: pysyncobj's own log compaction can lose acknowledged entries (hazards H3, H4 and H22)."""

    def _SyncObj__loadDumpFile(self, clearJournal: bool) -> None:
        raise Internal("the core tried to load a snapshot of its own")  # H9: it would swallow a failure

    def _SyncObj__doApplyCommand(self, command: bytes) -> None:
        raise Internal("the core tried to apply an entry by itself")  # H15 H16

    def _SyncObj__parseChangeClusterRequest(self, command: bytes) -> None:
        """Ignore membership entries, which pysyncobj would unpickle (hazards H20 and H21). `set_peers` sets the
        members.
        """

    # -- accessors for private state

    def term(self) -> int:
        return self._SyncObj__raftCurrentTerm  # type: ignore[no-any-return]

    def state(self) -> int:
        return self._SyncObj__raftState  # type: ignore[no-any-return]

    def is_leader(self) -> bool:
        return self._SyncObj__raftState == LEADER  # type: ignore[no-any-return]

    def leader_id(self) -> str | None:
        leader = self._SyncObj__raftLeader
        return leader.id if leader is not None else None

    def forget_leader(self) -> None:
        """Clear the known leader, so that `leader_id` returns None until a leader sends a message."""
        self._SyncObj__raftLeader = None

    def adopt_term(self, term: int) -> None:
        """Become a follower in a higher term, without a vote or a leader."""
        self._SyncObj__setCurrentTerm(term, None)
        self.step_down()

    def step_down(self) -> None:
        """Become a follower in the same term. The vote of this term stays."""
        self._SyncObj__setState(FOLLOWER)
        self._SyncObj__raftLeader = None

    def commit_index(self) -> int:
        return self._SyncObj__raftCommitIndex

    def applied_index(self) -> int:
        return self._SyncObj__raftLastApplied

    def set_applied_index(self, index: int) -> None:
        self._SyncObj__raftLastApplied = index

    def set_commit_index(self, index: int) -> None:
        """Set the commit index. Only for an index that is known to be committed, such as a snapshot's."""
        self._SyncObj__raftCommitIndex = index
        self._SyncObj__raftLog.setRaftCommitIndex(index)

    def noop_index(self) -> int | None:
        """Return the index of the no-op entry that this server appended when it last became the leader, or None."""
        return self._SyncObj__noopIDx  # type: ignore[no-any-return]

    def is_established(self) -> bool:
        """Return whether this server is the leader and has applied the no-op of its term."""
        noop = self._SyncObj__noopIDx
        return self.is_leader() and noop is not None and self._SyncObj__raftLastApplied >= noop

    def next_index(self, node: Node) -> int:
        return self._SyncObj__raftNextIndex[node]  # type: ignore[no-any-return]

    def set_next_index(self, node: Node, index: int) -> None:
        self._SyncObj__raftNextIndex[node] = index

    def match_index(self, node: Node) -> int:
        return self._SyncObj__raftMatchIndex.get(node, 0)  # type: ignore[no-any-return]

    def set_match_index(self, node: Node, index: int) -> None:
        """Increase the match index of `node` to `index`, because the node has stored all entries up to that index."""
        if self._SyncObj__raftMatchIndex[node] < index:
            self._SyncObj__raftMatchIndex[node] = index

    def forget_match(self, node: Node) -> None:
        """Reset the match index of `node`, which has lost entries that it acknowledged."""
        if node in self._SyncObj__raftMatchIndex:
            self._SyncObj__raftMatchIndex[node] = 0

    def campaign_in(self, seconds: float) -> None:
        """Set the election deadline to `seconds` from now."""
        self._SyncObj__raftElectionDeadline = library.monotonicTime() + seconds

    def campaigns_in(self) -> float:
        """Return the seconds until the election deadline."""
        return self._SyncObj__raftElectionDeadline - library.monotonicTime()  # type: ignore[no-any-return]

    def heartbeat_is_due(self) -> bool:
        return library.monotonicTime() > self._SyncObj__newAppendEntriesTime  # type: ignore[no-any-return]

    def send_heartbeat(self) -> None:
        self._SyncObj__sendAppendEntries()

    def set_peers(self, voters: Iterable[str], others: Iterable[str]) -> None:
        """Tell pysyncobj which other servers exist. `voters` are the voting peers; `others` are the learners and
        replicas.
        """
        deciding = {server(each) for each in voters}
        told = {server(each) for each in others}
        now = library.monotonicTime()
        last = self._SyncObj__raftLog[-1][1]
        present = self._SyncObj__otherNodes | self._SyncObj__readonlyNodes
        for node in (deciding | told) - present:
            self._SyncObj__raftNextIndex[node] = last + 1
            self._SyncObj__raftMatchIndex[node] = 0
        for node in (deciding | told) - set(self._SyncObj__lastResponseTime):
            self._SyncObj__lastResponseTime[node] = now  # it has a whole timeout to be heard
        for node in present - (deciding | told):
            for indexed in ("NextIndex", "MatchIndex"):
                getattr(self, f"_SyncObj__raft{indexed}").pop(node, None)
            self._SyncObj__lastResponseTime.pop(node, None)
        self._SyncObj__otherNodes: set[Node] = deciding
        self._SyncObj__readonlyNodes: set[Node] = told

    def last_response_age_s(self, node: Node) -> float:
        """Return the seconds since `node` last responded to this leader."""
        return library.monotonicTime() - self._SyncObj__lastResponseTime.get(node, 0.0)  # type: ignore[no-any-return]
