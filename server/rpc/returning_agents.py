"""Keeps the first agents that return after a partition from dropping the instances of the others.

Servers that keep their quorum while they are cut off from the clients mark all clients as failed. The clients go on
calling each other with their last results. They then reconnect one by one, and the first would learn that all others
have failed. So if a watch has instances on nodes that failed after its index, an agent whose node had failed resumes
it only when those nodes are alive again, or have had time to reconnect. No other watch waits.
"""

import asyncio
import math
from functools import partial

from rostra.runtime.caches.limited_map import LimitedMap
from rostra.runtime.concurrency.slices import next_slice
from rostra.runtime.concurrency.tasks import on_failure
from rostra.server.node.forwarding import Spawn
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.state.discovery.catalog import SERF_HEALTH
from rostra.server.state.discovery.health import InstanceQuery
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.transaction import View
from rostra.server.state.mesh.gateway import GatewayInstances
from rostra.server.state.tables import Tables
from rostra.server.state.walks import keys_of
from rostra.wire.conventions.jitter import return_s

CHECK_EVERY_S = 0.25
AGENTS_MAX = 32_768
#: The number of waiting watches that one step of the event loop checks, and may resume.
WATCHES_AT_ONCE = 32


class ReturningAgents:
    """The agents whose nodes were marked as failed when they connected, and their waiting watches."""

    def __init__(self, node: ServerNode, spawn: Spawn) -> None:
        self._node = node
        self._spawn = spawn
        self._deadlines: LimitedMap[str, float] = LimitedMap(AGENTS_MAX)  # by node name
        self._waiting: dict[asyncio.Event, tuple[str, list[str]]] = {}  # -> the watcher, and the nodes it waits for
        self._task: asyncio.Task[object] | None = None

    def connecting(self, peer: Peer) -> None:
        """Record a new connection. Call this before enrolment, which marks the node as alive."""
        members = self._node.tables.members.rows
        member = members.get(peer.name)
        if member is not None and member.key_hash == peer.key_hash and member.status == "failed":
            self._deadlines[peer.name] = self._node.clock() + return_s(len(members))

    def must_wait(self, name: str, query: object, index: int) -> bool:
        """Return whether a watch of the node `name` must call `wait`. Its `index` is 0 if it has no result yet."""
        return index > 0 and self._is_returning(name) and isinstance(query, InstanceQuery | GatewayInstances)

    async def wait(self, name: str, query: Query[object], index: int) -> None:
        """Wait until no instance of `query` is on a node that failed after `index`, or until the deadline of `name`."""
        while self._is_returning(name):
            failed = await self._node.read_in_slices(partial(_failed_nodes, query, index))
            if not failed:
                return
            if self._task is None or self._task.done():
                self._task = on_failure(self._spawn(self._release_due()), self._release_all)
            released = asyncio.Event()
            self._waiting[released] = name, failed
            try:
                await released.wait()
            finally:
                del self._waiting[released]

    def _is_returning(self, name: str) -> bool:
        return self._node.clock() < self._deadlines.get(name, -math.inf)

    async def _release_due(self) -> None:
        while self._waiting:
            for at, (released, (name, failed)) in enumerate(self._waiting.copy().items(), 1):
                while failed and not _failed_at(self._node.tables, failed[-1]):
                    failed.pop()
                if not failed or not self._is_returning(name):
                    released.set()
                if at % WATCHES_AT_ONCE == 0:
                    await next_slice()
            await asyncio.sleep(CHECK_EVERY_S)

    def _release_all(self) -> None:
        self._deadlines.clear()
        for released in self._waiting:
            released.set()


def _failed_nodes(query: Query[object], index: int, tables: Tables) -> list[str]:
    """Return the nodes that have an instance of `query`, and have failed after `index`."""
    view = View(tables)
    keys = keys_of(query, view)
    return [key[0] for key in keys if _failed_at(tables, key[0]) > index and query.row(view, key) is not None]


def _failed_at(tables: Lookups, node: str) -> int:
    """Return the index at which a node has failed, or 0 if it is alive or has been removed."""
    check = tables.checks.get((node, SERF_HEALTH))
    return check.modify_index if check is not None and check.status != "passing" else 0
