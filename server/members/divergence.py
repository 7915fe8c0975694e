"""Stops a server whose data has diverged from that of a majority (ADR 48).

Servers exchange the checksums of recent spans of commands (`Store.span_checksums`). A server is *outvoted* if a quorum
of the others agrees on other changes of data for one span. It then leaves a file that prevents its restart, and exits,
unless `stop_on_divergence` is off. Any other difference, such as one in tombstones or results, is only reported.

Before it stops, a server withholds its own checksums and asks the others again. So the last server to stop was
outvoted by a quorum of which none has stopped, even if all checksums are wrong.
"""

import asyncio
import functools
import os
import platform
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Set
from hashlib import blake2b
from pathlib import Path

import rostra
from rostra.runtime.concurrency.tasks import describe_os_error
from rostra.runtime.observability import conditions
from rostra.runtime.observability.log import get
from rostra.runtime.storage.damaged_files import UnusableData
from rostra.runtime.storage.files import write_durably
from rostra.server.node.server_node import ServerNode
from rostra.server.raft.log import RaftLog
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.fanout import call_servers
from rostra.server.rpc.method import by_node_key, handle, method_table
from rostra.server.state.store import DATA_BITS, SPAN_COMMANDS
from rostra.wire.caller import Caller
from rostra.wire.errors import Denied
from rostra.wire.methods.raft import COMPARE_CHECKSUMS, Checksums
from rostra.wire.values.shell import shell_words

log = get("server")

PART = "replicated state"
BOOKKEEPING_PART = "replicated bookkeeping"
MARKER = "server/diverged"
COMPARE_EVERY_S = 5.0
ASK_S = 1.0
_PROCEDURE = "docs/operate/nodes.md#replace-a-server-whose-state-has-diverged"
_REMEDY = (
    "Replace the server that has stopped, or that reports a quorum against itself. If there is none, start any server"
    f" that is down, so that a majority can decide. See {_PROCEDURE}"
)
_BOOKKEEPING_REMEDY = (
    "The data is the same, and no server needs a repair. Unless it follows an upgrade, report it as a bug."
)


def outvoted_at(differing: Mapping[str, Mapping[int, int]], voters: Set[str], server_count: int) -> int | None:
    """Return the first index at which a quorum of `voters`, and at least half of all servers, agree against this one.

    `differing` has the other servers' checksums that differ from this server's, by name and index.
    """
    agreeing: dict[tuple[int, int], set[str]] = defaultdict(set)
    for name, checksums in differing.items():
        for span in checksums.items():
            agreeing[span].add(name)
    lost = (
        index
        for (index, _), names in agreeing.items()
        if 2 * len(names & voters) > len(voters) and 2 * len(names) >= server_count
    )
    return min(lost, default=None)


def check_not_diverged(directory: Path, name: str) -> None:
    """Raise UnusableData if the server of this data directory was stopped because its state had diverged."""
    marker = directory / MARKER
    if not marker.exists():
        return
    problem = "this server's state has diverged from that of the other servers"
    raise UnusableData(f"{marker}: {problem}; {_replacement_hint(directory, name)}")


def _replacement_hint(directory: Path, name: str) -> str:
    return (
        f"stop its agent, run `rostra force-leave -prune {shell_words(name)}` on another server, move the content of"
        f" {directory} aside for a bug report, and add this host as a new server. See {_PROCEDURE}"
    )


class DivergenceMonitor:
    """Compares this server with the others. `step_down` gives up leadership, and `stop` ends the process.

    If `stop` is None, an outvoted server only reports that.
    """

    def __init__(
        self,
        node: ServerNode,
        directory: Path,
        step_down: Callable[[], Awaitable[None]],
        stop: Callable[[], object] | None,
    ) -> None:
        self._node = node
        self._directory = directory
        self._step_down = step_down
        self._stop = stop
        self._build = build_id()
        self._is_withholding = False
        self._differences: dict[str, int] = {}  # server ID -> the first index at which its data differed
        self._reported: dict[str, int] = {}  # server ID -> the last index at which only its bookkeeping differed
        self.table = method_table(handle(COMPARE_CHECKSUMS, self._exchange, by_node_key))

    async def run(self, raft: RaftLog) -> None:
        """Compare periodically, until this server is outvoted and stops."""
        if self._stop is None and (self._directory / MARKER).exists():
            problem = "this server was stopped for a divergence, and runs only because `stop_on_divergence` is false"
            remedy = f"Replace it. If its data is right, delete {self._directory / MARKER} and restart it."
            conditions.report(MARKER, problem, f"{remedy} See {_PROCEDURE}")
        while True:
            self._is_withholding = False
            await asyncio.sleep(COMPARE_EVERY_S)
            if await self._compare_all(raft) is None or self._stop is None:
                continue
            self._is_withholding = True
            await self._step_down()
            if (index := await self._compare_all(raft)) is not None:
                self._stop_permanently(index, self._stop)
                return

    def _message(self, own: Mapping[int, int]) -> Checksums:
        can_vote = self._node.raft is not None and not self._is_withholding
        return {"build": self._build, "spans": list(own.items()) if can_vote else []}

    async def _exchange(self, peer: Peer, args: Checksums, caller: Caller | None) -> Checksums:
        if peer.role != "server":
            raise Denied("only servers may compare checksums")
        own = self._node.store.span_checksums()
        self._compare(own, peer.node_id, args)  # the caller may have stopped before this server's next round
        return self._message(own)

    async def _compare_all(self, raft: RaftLog) -> int | None:
        """Exchange checksums with the other servers. Return an index at which this server is outvoted, or None."""
        node = self._node
        members = raft.members
        names = {member.id: member.name for member in members}
        others = [(i, client) for i in names if (client := node.peer(i))]
        # Compare what was sent, not later spans. Then the others find the same difference, and can report the stop.
        own = node.store.span_checksums()
        replies = await call_servers(others, COMPARE_CHECKSUMS, self._message(own), timeout_s=ASK_S)
        differing = {names[server_id]: self._compare(own, server_id, reply) for server_id, reply in replies}
        index = None
        if any(differing.values()) and raft.members == members and raft.members_committed:
            # Also count the servers that autopilot has removed, or each stop would make the next one easier.
            servers = {r.name for r in node.tables.members.rows.values() if r.role == "server" and r.status != "left"}
            index = outvoted_at(differing, {m.name for m in members if m.votes}, len(servers.union(names.values())))
        self._report(names, is_outvoted=index is not None)
        return index

    def _compare(self, own: Mapping[int, int], server_id: str, theirs: Checksums) -> dict[int, int]:
        """Record whether another server differs from this one. Return its differing checksums of data, by index."""
        if theirs["build"] != self._build:
            return {}
        common = {index: checksum for index, checksum in theirs["spans"] if index in own}
        unequal = {index: checksum & DATA_BITS for index, checksum in common.items() if checksum != own[index]}
        differing = {index: checksum for index, checksum in unequal.items() if checksum != own[index] & DATA_BITS}
        if unequal and not differing:
            self._report_bookkeeping(server_id, max(unequal))
        if differing:
            self._differences.setdefault(server_id, min(differing))
        elif (first := self._differences.get(server_id)) is not None:
            span_end = first + -first % SPAN_COMMANDS
            if any(first <= index <= span_end for index in common):  # it has restarted, and applied that span again
                del self._differences[server_id]
        return differing

    def _report_bookkeeping(self, server_id: str, index: int) -> None:
        """Report a harmless difference once, as an event, because its span may stay comparable for months."""
        if index <= self._reported.get(server_id, 0) or server_id in self._differences:
            return
        self._reported[server_id] = index + -index % SPAN_COMMANDS
        members = self._node.raft.members if self._node.raft else ()
        name = next((member.name for member in members if member.id == server_id), server_id)
        problem = f"its tombstones, history or results of commands differ from those of {name} (at index {index})"
        conditions.report(BOOKKEEPING_PART, problem, _BOOKKEEPING_REMEDY, for_s=conditions.EVENT_S)

    def _report(self, names: Mapping[str, str], *, is_outvoted: bool) -> None:
        self._differences = {i: index for i, index in self._differences.items() if i in names}
        self._reported = {i: index for i, index in self._reported.items() if i in names}
        if not self._differences:
            conditions.clear(PART)
            return
        found = sorted(f"{names[i]} (at index {index})" for i, index in self._differences.items())
        problem = f"it differs from the state of {', '.join(found)}"
        remedy = _REMEDY
        if is_outvoted and self._stop is None:
            problem += ". A quorum agrees against this server, which runs only because `stop_on_divergence` is false"
            remedy = f"Replace this server, which may serve wrong data. See {_PROCEDURE}"
        conditions.report(PART, problem, remedy, is_critical=True)

    def _stop_permanently(self, index: int, stop: Callable[[], object]) -> None:
        """Exit without yielding to the event loop, which would serve more requests."""
        hint = _replacement_hint(self._directory, self._node.name)
        try:
            write_durably(self._directory / MARKER, f"This server's data had diverged at index {index}.\n".encode())
        except OSError as e:
            log.err("cannot record the divergence: do not start this server again", reason=describe_os_error(e))
        log.err("this server's state has diverged from that of a majority; stopping", index=index, hint=hint)
        stop()


# Identifies the code that a server runs. Only servers of one build compare their checksums.


@functools.cache
def build_id() -> str:
    """Return the versions of Rostra and Python, and a hash of Rostra's source, because many commits share a version.

    Call this at the start of the process, before an upgrade can replace the files.
    """
    return f"{rostra.__version__} {platform.python_version()} {source_hash(Path(rostra.__file__).parent)}"


def source_hash(package: Path) -> str:
    """Return a hash of the package's Python files, wherever it is installed. Without readable files, it is random."""
    names = sorted(
        f"{directory}/{name}"
        for directory, _, files in os.walk(package, followlinks=True)  # a checkout has symlinks
        for name in files
        if name.endswith(".py")
    )
    digest = blake2b(b"" if names else os.urandom(16), digest_size=8)
    for name in names:
        digest.update(os.fsencode(name.removeprefix(str(package))) + b"\0")
        try:
            with open(name, "rb", buffering=0) as file:
                digest.update(file.read())
        except OSError:
            digest.update(os.urandom(16))
    return digest.hexdigest()
