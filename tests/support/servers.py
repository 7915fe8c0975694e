"""Real servers in one process: three `Server`s on loopback with everything but the processes, and an agent's session.

What a test does to them is what happens to real ones: `kill` drops a server without a goodbye and keeps its data.
"""

import asyncio
import base64
import os
import re
from pathlib import Path
from typing import Any

from rostra.agent.cluster.connection.dialed import ServerAddress
from rostra.agent.cluster.connection.server_link import ServerLink
from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.tls.contexts import client_context
from rostra.runtime.tls.peer import peer_key_hash
from rostra.server.settings import ServerSettings
from rostra.server.wiring.server import Server
from rostra.wire.errors import Conflict, NotFound, Timeout
from tests.support.ports import kept_port
from tests.support.waiting import POLL_S, eventually


class Cluster:
    """Use as `async with Cluster(tmp_path) as cluster`."""

    def __init__(self, directory: Path, size: int = 3) -> None:
        self.secret = base64.b64encode(os.urandom(32)).decode()
        self.directory = directory
        self.names = [f"s{i + 1}" for i in range(size)]  # the bootstrap servers
        self.servers: dict[str, Server] = {}
        self._ports: dict[str, int] = {}
        self._sessions: dict[Server, ServerLink] = {}
        self._tasks = Tasks("test")

    async def __aenter__(self) -> Cluster:
        for name in self.names:
            await self.start(name)
        addresses = [f"127.0.0.1:{c.rpc_port}" for c in self.servers.values()]
        for server in self.servers.values():
            server.learn(addresses)
        await eventually(self.leader, 10.0 * len(self.names))  # all on one loop
        await eventually(self._is_founded, 10.0 * len(self.names))
        return self

    def _is_founded(self) -> bool:
        """A majority has a leader before the others have begun, and before the log says who the servers are."""
        return self.leader() is not None and all(
            server.node.leader_id
            and server.node.tables.members.rows.keys() >= set(self.names)
            and len(server.parts.peers.clients()) == len(self.names) - 1
            for server in self.servers.values()
        )

    async def __aexit__(self, *error: object) -> None:
        await self._tasks.stop()
        for name in list(self.servers):
            await self.stop(name)

    async def start(self, name: str, **changed: Any) -> Server:
        """Start a server, with its data and on its port if it was here before. `changed`: other settings."""
        options: dict[str, Any] = {
            "node_name": name,
            "data_dir": str(self.directory / name),
            "bind": "127.0.0.1",
            "advertise": "127.0.0.1",
            "rpc_port": self._ports.get(name, 0),
            "bootstrap_expect": len(self.names),
            "secrets": (self.secret,),
            "version": "test",
        }
        options |= changed
        options["rpc_port"] = options["rpc_port"] or kept_port()  # nobody else gets it while the server is stopped
        server = Server(ServerSettings(**options))
        await server.start()
        self._ports[name] = server.rpc_port
        self.servers[name] = server
        return server

    async def add(self, name: str, **changed: Any) -> Server:
        """Start one more server that knows where the others are, as `retry_join` would tell it."""
        server = await self.start(name, **changed)
        server.learn([f"127.0.0.1:{c.rpc_port}" for c in self.servers.values() if c is not server])
        return server

    async def grow(self, name: str, **changed: Any) -> Server:
        """Start a server like `add` and admit it as an operator would. It becomes a learner, or takes the role it asked
        for.
        """
        server = await self.add(name, **changed)
        await eventually(lambda: name in [w["name"] for w in self.waiting()], what=f"{name} waits")
        await self.call("raft.add-peer", {"name": name})
        return server

    async def call(self, kind: str, args: dict[str, Any], *, at: str = "") -> Any:
        """Make an RPC call as the agent on a server's host does: to server `at`, or to the leader."""
        is_change = kind in ("raft.add-peer", "raft.remove-peer")
        is_repeated = False
        while True:
            server = self.servers[at] if at else await eventually(self.leader)
            if server not in self._sessions:
                self._sessions[server] = self.session(server)
            try:
                return await self._sessions[server].call(kind, args, timeout_s=60.0, once=is_change)
            except Timeout:
                if not is_change:
                    raise
                is_repeated = True  # an election came between: perhaps it is done
            except NotFound:
                if not (is_repeated and kind == "raft.remove-peer"):
                    raise
                return ()
            except Conflict as e:
                if is_repeated and "is a server of this cluster already" in e.message:
                    return ()
                if not re.search(
                    rf"another change of the servers is in progress \((promoting|removing|adding {args.get('name')}\))",
                    e.message,
                ):
                    raise
            await asyncio.sleep(POLL_S)  # autopilot is faster than a test on a busy machine: as an operator, try again

    def waiting(self) -> list[dict[str, Any]]:
        """Return the servers that await admission, as the leader knows them."""
        leader = self.leader()
        return leader.parts.roster.describe_waiting() if leader is not None else []

    def suffrages(self) -> dict[str, str]:
        """name -> suffrage, as the leader has it; empty while nobody leads or a change is on its way."""
        leader = self.leader()
        raft = leader.node.raft if leader is not None else None
        return {m.name: m.suffrage for m in raft.members} if raft is not None and raft.members_committed else {}

    async def stop(self, name: str) -> None:
        await self.servers.pop(name).stop()

    def leader(self) -> Server | None:
        def leads(server: Server) -> bool:
            raft = server.node.raft
            return raft is not None and raft.is_leader and raft.lease_valid()

        return next(filter(leads, self.servers.values()), None)

    async def leading(self) -> Server:
        """Wait for a leader that takes clients' writes, and return it."""

        def initialized() -> Server | None:
            found = self.leader()
            return None if found is None or found.node.is_initializing else found

        leader: Server = await eventually(initialized)
        return leader

    def followers(self) -> list[Server]:
        return [c for c in self.servers.values() if not c.node.is_leader]

    def session(self, server: Server, name: str = "") -> ServerLink:
        """Connect as the agent on `server`'s own host or, given a name, as a client agent over mTLS."""
        path = str(self.directory / server.settings.node_name / "server" / "core.sock")

        async def addresses(has_failed: bool) -> list[ServerAddress]:
            if name:
                return [ServerAddress(host="127.0.0.1", port=c.rpc_port) for c in self.servers.values()]
            return [ServerAddress(path=path)]

        context: Any = None
        if name:
            from rostra.runtime.tls.identity import NodeIdentity
            from rostra.runtime.tls.secret import parse_secrets

            identity = NodeIdentity.open(self.directory / f"agent-{name}", name, parse_secrets([self.secret]))
            context = client_context(identity)
        session = ServerLink(
            addresses=addresses,
            context=lambda: context,
            about=lambda: {"name": name or server.settings.node_name, "role": "client", "address": "127.0.0.1"},
            key_of=peer_key_hash,
            spawn=lambda coro: self._tasks.start("session", coro),
        )
        self._tasks.start("session", session.run())
        return session
