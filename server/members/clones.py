"""Refuses a *clone*: a second process that presents a node's key while the first, the *original*, is alive.

A clone comes from a copied data directory, so TLS cannot tell the two apart. Each process therefore puts a random ID
in its hello. A new ID alone may mean a restart or a move, so a process is refused only on evidence that another one
runs at the same time. A server that cannot be asked is no evidence, and never keeps a node out.

The endpoint calls `screen` before enrolment and before Raft, so a refused clone changes nothing.
"""

import asyncio
import random
import ssl
from collections.abc import Callable, Mapping
from contextlib import suppress

from msgspec import Struct

from rostra.runtime.caches.limited_map import LimitedMap
from rostra.runtime.observability import conditions
from rostra.runtime.observability.log import RateLimited, get
from rostra.server.leader.failure_detector import SILENT_S
from rostra.server.leader.probing import is_port_open
from rostra.server.node.forwarding import Spawn
from rostra.server.node.server_node import ServerNode
from rostra.server.node.server_pool import Peers, dial, ping_agent
from rostra.server.rpc.agent_sessions import Agents
from rostra.server.rpc.arguments import Peer, text_in
from rostra.server.rpc.fanout import call_servers
from rostra.server.rpc.method import by_node_key, handle, method_table
from rostra.server.state.engine.rows import MemberRow
from rostra.wire.caller import Caller
from rostra.wire.conventions.clones import PART, REMEDY, SHOWN_S, Instance, describe_clone
from rostra.wire.errors import Denied, RostraError
from rostra.wire.methods.members import OTHER_INSTANCES, InstanceQuery
from rostra.wire.methods.status import PING
from rostra.wire.reasons import Reason
from rostra.wire.rpc import hello
from rostra.wire.transport.connection import FrameConnection

log = get("enrolment")

#: The timeout of a probe, and of a request to another server.
ASK_S = 1.0
#: The same for an agent that only changes servers. Its failover must not wait for the server that it has lost.
FAILOVER_ASK_S = 0.1
#: The interval at which another process's connection is checked for a new heartbeat.
POLL_S = 0.1
#: How long a clone stays refused after the original was last seen, so that the original can restart.
RESERVED_S = 20.0
#: The delay before an admitted agent is checked again. It is random, so that only one of two agents is disconnected.
RECHECK_S = (1.0, 3.0)
CLONES_MAX = 1024


class _Clone(Struct):
    """A refused process, and the times of the first and the latest evidence against it."""

    instance: Instance
    original: Instance
    first_at: float
    last_at: float


class Clones:
    """Detects and remembers the clones that connect to this server. `about()` returns this server's hello fields."""

    def __init__(
        self,
        node: ServerNode,
        agents: Agents,
        peers: Peers,
        *,
        context: Callable[[], ssl.SSLContext],
        about: Callable[[], dict[str, object]],
        server_id: Callable[[str], str | None],
        spawn: Spawn,
    ) -> None:
        self._node = node
        self._agents = agents
        self._peers = peers
        self._context = context
        self._about = about
        self._server_id = server_id
        self._spawn = spawn
        self._now = asyncio.get_running_loop().time
        self._clones: LimitedMap[tuple[str, str], _Clone] = LimitedMap(CLONES_MAX)  # by key hash and instance ID
        self._admitted_servers: LimitedMap[str, str] = LimitedMap(CLONES_MAX)  # server ID -> instance ID
        self._log = RateLimited(log, 60.0)
        self.table = method_table(handle(OTHER_INSTANCES, self.other_instances, by_node_key))

    async def screen(self, connection: FrameConnection, peer: Peer, message: Mapping[str, object]) -> None:
        """Raise Denied if the peer, whose hello is `message`, is a clone."""
        if peer.local:
            return
        if message["protocol"] == "knock":
            self._screen_host(peer, message)
        elif message["protocol"] in ("rpc", "join"):
            await self._screen_agent(peer, message)
            self._spawn(self._recheck(connection, peer))
        elif (server_id := self._server_id(peer.key_hash)) is not None and message.get("address"):
            await self._screen_server(peer, server_id, message)

    async def other_instances(
        self, peer: Peer, args: InstanceQuery, caller: Caller | None
    ) -> list[tuple[Instance, float]]:
        if peer.role != "server":
            raise Denied("only servers may ask which nodes are connected")
        return self._own_view(args)

    def _own_view(self, query: InstanceQuery) -> list[tuple[Instance, float]]:
        if not query.get("reserved"):
            return self._agents.other_instances(query)
        clone = self._clones.get((query["key_hash"], query["instance"]))
        # A single sighting reserves nothing: it may have been the last heartbeat of an agent that was stopping.
        if clone is None or clone.last_at - clone.first_at < SILENT_S:
            return []
        age_s = self._now() - clone.last_at
        return [(clone.original, age_s)] if age_s < RESERVED_S else []

    def _screen_host(self, peer: Peer, message: Mapping[str, object]) -> None:
        """Tell `rostra doctor` if a clone on its host was refused recently."""
        host = (text_in(message, "address", 253), peer.address)
        for (key_hash, _), clone in self._clones.items():
            is_here = (clone.instance.address, clone.instance.source) == host
            if key_hash == peer.key_hash and is_here and self._now() - clone.last_at < RESERVED_S:
                raise _refusal(peer.name, clone.original, clone.instance)

    # -- agents

    async def _screen_agent(self, peer: Peer, message: Mapping[str, object]) -> None:
        address = text_in(message, "address", 253) or peer.address
        peer.instance = Instance(text_in(message, "process", 64), address, peer.address)
        member = self._member(peer)
        clone = self._clones.get((peer.key_hash, peer.instance.id))
        is_listed = member is not None and member.address == address
        if is_listed and clone is None and message.get("is_new") is not True:
            original = await self._connected_original(peer, FAILOVER_ASK_S)
        else:
            connected, probed, reservations = await asyncio.gather(
                self._connected_original(peer, ASK_S),
                self._probed_original(peer),
                self._ask_servers(peer, ASK_S, reserved=True),
            )
            original = connected or probed
            if original is None and reservations:
                raise _refusal(peer.name, reservations[0][0], peer.instance)
        if original is not None:
            raise self._refuse(peer, original)
        self._clones.pop((peer.key_hash, peer.instance.id), None)

    async def _connected_original(self, peer: Peer, timeout_s: float) -> Instance | None:
        """Return another live process that is connected to any server with the peer's key.

        A host that loses power leaves its connection open, so this waits up to `SILENT_S` for the next heartbeat. If
        none comes, the connection is closed: a process that was only paused must then be screened again.
        """
        began = self._now()
        while True:
            waited_s = self._now() - began
            others = await self._ask_servers(peer, timeout_s)
            if not others:
                return None
            other, silent_s = min(others, key=lambda one: one[1])
            if silent_s < waited_s - POLL_S:
                return other
            if silent_s >= SILENT_S:
                break
            await asyncio.sleep(POLL_S)
        member = self._member(peer)
        is_elsewhere = other.address not in (peer.address, peer.instance.address)
        with suppress(TimeoutError):
            async with asyncio.timeout(2 * POLL_S):
                if member and member.address == other.address and is_elsewhere and await is_port_open(member):
                    return other  # it is stalled, but its host still has its sockets
        await self._ask_servers(peer, timeout_s, close=True)
        return None

    async def _ask_servers(
        self, peer: Peer, timeout_s: float, *, close: bool = False, reserved: bool = False
    ) -> list[tuple[Instance, float]]:
        query = InstanceQuery(
            name=peer.name, key_hash=peer.key_hash, instance=peer.instance.id, close=close, reserved=reserved
        )
        found = self._own_view(query)
        # A server without a reply is down.
        for _, others in await call_servers(self._peers.clients(), OTHER_INSTANCES, query, timeout_s=timeout_s):
            found += [(Instance(*instance), silent_s) for instance, silent_s in others]
        return found

    async def _probed_original(self, peer: Peer) -> Instance | None:
        """Return another process that responds at the node's address."""
        member = self._member(peer)
        if member is None or member.address == peer.address:
            return None
        info = await ping_agent(member, self._context(), ASK_S)
        if info is None:
            return None
        process = text_in(info, "process", 64)
        return Instance(process, member.address) if process != peer.instance.id else None

    async def _recheck(self, connection: FrameConnection, peer: Peer) -> None:
        """Disconnect an agent if another process was admitted with it, for example at another server at once."""
        await asyncio.sleep(random.uniform(*RECHECK_S))  # noqa: S311 - breaks a tie, guards nothing
        if connection.open and (original := await self._connected_original(peer, ASK_S)):
            member = self._member(peer)
            if member is not None and member.address == peer.instance.address != original.address:
                await self._ask_servers(peer, ASK_S, close=True)  # keep the process whose address is in the catalog
            else:
                connection.abort("another process runs this node")

    # -- servers

    async def _screen_server(self, peer: Peer, server_id: str, message: Mapping[str, object]) -> None:
        peer.instance = _server_instance(message)._replace(source=peer.address)
        clone = self._clones.get((peer.key_hash, peer.instance.id))
        if clone is not None and self._now() - clone.last_at < RESERVED_S:
            raise self._refuse(peer, clone.original)  # even if the original is gone: the clone's Raft log is outdated
        if self._admitted_servers.get(server_id) == peer.instance.id:
            return
        running = await self._running_server(peer, server_id)
        if running is not None and running.id != peer.instance.id:
            raise self._refuse(peer, running)
        self._admitted_servers[server_id] = peer.instance.id

    async def _running_server(self, peer: Peer, server_id: str) -> Instance | None:
        """Return the process that responds as this server, on its connection or else at its known address."""
        if server_id == self._node.node_id:
            return _server_instance(self._about())
        with suppress(RostraError):
            if (client := self._peers.client(server_id)) is not None:
                connected = _server_instance(self._peers.hellos[server_id])
                if connected.id != peer.instance.id:
                    await PING.call(client, {})  # the pool closes a silent connection, which ends the call
                return connected
        place = self._peers.address_of(server_id)
        if place is None or place[0] == peer.address:
            return None
        with suppress(RostraError):
            knock = hello("knock", **self._about())
            connection, said, _ = await dial(*place, self._context(), knock, key_hash=peer.key_hash, timeout_s=ASK_S)
            connection.close()
            return _server_instance(said)
        return None

    # -- both

    def _member(self, peer: Peer) -> MemberRow | None:
        member = self._node.tables.members.get(peer.name)
        return member if member is not None and member.key_hash == peer.key_hash else None

    def _refuse(self, peer: Peer, original: Instance) -> Denied:
        """Remember the peer as a clone, report it here and to the original's agent, and return the error to raise."""
        now = self._now()
        key = (peer.key_hash, peer.instance.id)
        clone = self._clones.get(key)
        if clone is not None and now - clone.last_at < SILENT_S:
            return _refusal(peer.name, clone.original, clone.instance)
        clone = self._clones[key] = _Clone(peer.instance, original, clone.first_at if clone else now, now)
        self._log.warn(
            "refused a clone", key=peer.name, node=peer.name, original=str(original), clone=str(peer.instance)
        )
        conditions.record(PART, describe_clone(peer.name, str(original), str(peer.instance)), REMEDY, for_s=SHOWN_S)
        if (member := self._member(peer)) is not None:
            notice = {"original": str(original), "clone": str(peer.instance)}
            self._spawn(ping_agent(member, self._context(), ASK_S, **notice))
        return _refusal(peer.name, clone.original, clone.instance)


def _server_instance(message: Mapping[str, object]) -> Instance:
    address = text_in(message, "address", 253)
    return Instance(text_in(message, "process", 64), address)


def _refusal(name: str, original: Instance, clone: Instance) -> Denied:
    return Denied(f"{describe_clone(name, str(original), str(clone))}. {REMEDY}", Reason.CLONE)
