"""The stage on the virtual clock: the `Server` objects and all simulated agents in this process (see `busy.py`).

The Raft log, state, connections, codec, watches and leader duties are Rostra's own. TLS is replaced by the costs from
`costs.py`, and the disk is the simulator's. Members are written to the log before their agents start, and setup takes
no time. A server's other threads and the agent on its host are not counted.
"""

import asyncio
import gc
import hashlib
import json
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pysyncobj.syncobj

from bench.fleet.busy import BusyLoop, Costs, FreeLoop, Host, Wire
from bench.fleet.crowd import Crowd
from bench.fleet.layout import Layout, address_of, name_of
from bench.fleet.light import SPEAKER, LightAgent, Tally, lighten
from bench.fleet.stage import Used
from bench.fleet.tokens import MANAGEMENT, token_of, with_token
from bench.fleet.virtual_time import Hands
from bench.processes import Failure
from rostra import __version__
from rostra.agent.cluster.membership.join import ServerHint
from rostra.agent.config import load
from rostra.agent.wiring import join_port
from rostra.runtime.observability import log as logging
from rostra.runtime.tls.node_role import server_key_hash
from rostra.runtime.tls.peer import peer_key_hash
from rostra.runtime.tls.secret import generate_secret
from rostra.server.leader import probing
from rostra.server.members import clones
from rostra.server.raft.log import RaftLog
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.endpoint import Endpoint
from rostra.server.rpc.shared_barrier import SharedBarrier
from rostra.server.settings import ServerSettings
from rostra.server.state.discovery.catalog import SERF_HEALTH, Register
from rostra.server.state.membership.cluster import BindNode
from rostra.server.wiring import raft
from rostra.server.wiring.server import Server as RealServer
from rostra.wire.transport.connection import FrameConnection
from rostra.wire.transport.frames import pack
from tests.sim.disk import EXECUTOR, OpenDisk, VirtualDisk
from tests.sim.world import World

RPC_PORT = 8300
JOIN_PORT = 8301
#: The agents start within so long, and so their pings are spread evenly.
STARTS_S = 0.5
LOOK_S = 0.02


@contextmanager
def virtual_stage(layout: Layout) -> Iterator[Virtual]:
    measured = subprocess.run([sys.executable, "-m", "bench.fleet.costs"], stdout=subprocess.PIPE)
    if measured.returncode:
        raise Failure("the costs of sockets could not be measured")
    costs = Costs(**json.loads(measured.stdout))
    print("costs in µs:", ", ".join(f"{n[:-2]} {1e6 * s:.4g}" for n, s in costs._asdict().items()), file=sys.stderr)
    directory = Path(tempfile.mkdtemp())
    with open(directory / "all.log", "w") as log:
        logging.configure("warn", stream=log)
        _leave_the_machine()
        yield Virtual(layout, costs, directory)


def _leave_the_machine() -> None:
    lighten()
    gc.disable()  # a collection of the agents' garbage must not count as a server's work
    pysyncobj.syncobj.monotonicTime = lambda: Hands.world.now
    join_port.JoinListener = lambda *_, **__: SimpleNamespace(start=lambda *_: asyncio.sleep(0), stop=None)
    Endpoint.listen_tcp = Endpoint.listen_unix = lambda *_: None
    SharedBarrier.open = lambda *_: False
    probing.is_port_open = clones.is_port_open = _is_open
    for module in [m for name, m in sys.modules.items() if name.startswith("rostra.")]:
        for function in (peer_key_hash, server_key_hash):
            if getattr(module, function.__name__, None) is function:
                setattr(module, function.__name__, lambda wire: wire.there.identity.key_hash)


async def _is_open(member: Any) -> bool:
    """Simulate the leader's port check, which needs a real socket."""
    try:
        async with asyncio.timeout(probing.PROBE_S):
            wire, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, member.address, JOIN_PORT)
    except OSError:
        return False
    wire.abort()
    return True


class Server:
    def __init__(self, stage: Virtual, name: str, directory: Path, secret: str) -> None:
        self.loop = loop = BusyLoop(stage.world, name)
        layout = stage.layout
        addresses = {server: f"127.0.2.{n}" for n, server in enumerate(layout.servers, 1)}
        self.host = Host(addresses[name], loop, None, self._accept)
        disk = OpenDisk(VirtualDisk(stage.world, name), loop)
        loop.process = {"disk": disk, "clock": loop.boottime_ns, "retire": lambda path: None}
        loop.executor = partial(disk.submit, EXECUTOR)
        loop.dial = lambda factory, address, is_tls: self.host.dial(stage.hosts[address], factory, is_tls)
        settings = ServerSettings(
            node_name=name,
            data_dir=str(directory / name),
            bind=addresses[name],
            advertise=addresses[name],
            bootstrap_expect=layout.voters,
            candidates=tuple(f"{address}:{RPC_PORT}" for address in addresses.values()),
            acl_enabled=layout.has_acls,
            acl_default_allow=not layout.has_acls,
            acl_management=MANAGEMENT if layout.has_acls else "",
            secrets=(secret,),
            version=__version__,
        )
        self.process = RealServer(settings, exit=lambda status: stage.world.violated(name, "has stopped"))

    async def start(self) -> None:
        await self.process.start()
        self.host.identity = self.process.host.identity

    def _accept(self, wire: Wire) -> None:
        """Hand a connection to the RPC endpoint as if its TLS handshake had just finished."""
        endpoint = self.process.endpoint
        shown = wire.there.identity
        connection, first = endpoint._expecting(wire.there.address)
        wire.carry(connection)
        known = {"key_hash": shown.key_hash, "node_id": shown.node_id, "name": shown.node_name}
        self.process.lifetime.spawn(
            endpoint._greet(connection, first, Peer(address=wire.there.address, public_key=b"?", **known))
        )


class Agent(LightAgent):
    """A simulated agent that is already enrolled, with a certificate that never expires."""

    def __init__(self, stage: Virtual, number: int, tally: Tally) -> None:
        name = name_of(number)
        address = address_of(number)
        config = replace(stage.config, node_name=name, bind_addr=address, advertise_addr=address)
        super().__init__(number, with_token(config, number) if stage.layout.has_acls else config, tally)
        self._stage = stage
        self.node.identity = _identity_of(number)
        self.host = stage.hosts[address] = Host(address, stage.loop, self.node.identity, self._answer_probe)

    async def _search(self) -> list[ServerHint]:
        hosts = [server.host for server in self._stage.simulated_servers.values()]
        first = self.number % len(hosts)
        return [ServerHint(host.address, RPC_PORT, host.identity.key_hash) for host in hosts[first:] + hosts[:first]]

    def _answer_probe(self, wire: Wire) -> None:
        said = {"name": self.node.identity.node_name, "node_id": self.node.identity.node_id}
        connection = wire.carry(FrameConnection(lambda _: connection.send(pack({"kind": "pong", "self": said}))))


def _identity_of(number: int) -> Any:
    key_hash = hashlib.sha256(b"%d" % number).hexdigest()
    return SimpleNamespace(
        node_name=name_of(number),
        node_id=str(uuid.UUID(key_hash[:32])),
        key_hash=key_hash,
        is_enrolled=True,
        valid_from=0.0,
        renew_at=float("inf"),
        anchor_hashes=("0" * 64,),
        issuer="0" * 64,
        is_due=lambda _: False,
        trusts=lambda *_: True,
        client_context=lambda: None,
    )


class Virtual:
    """A `Stage` on the virtual clock."""

    def __init__(self, layout: Layout, costs: Costs, directory: Path) -> None:
        self.layout = layout
        self._costs = costs
        self.servers = layout.servers
        self.world = Hands.world = World(0)
        self.world.now = 1000.0
        raft.RaftLog = lambda **given: RaftLog(**given | asyncio.get_running_loop().process)
        secret = generate_secret()
        self.simulated_servers = {name: Server(self, name, directory, secret) for name in self.servers}
        self.hosts = {server.host.address: server.host for server in self.simulated_servers.values()}
        self.config = replace(load([f"-data-dir={directory}", "-bind=127.0.0.1", f"-encrypt={secret}"]), data_dir="")
        self.loop = FreeLoop(self.world, "agents")
        self.loop.dial = lambda factory, address, is_tls: SPEAKER.get().host.dial(self.hosts[address], factory, is_tls)
        for server in self.simulated_servers.values():
            server.loop.run_now(server.loop.create_task, server.start())

    def now(self) -> float:
        return self.world.now

    def sleep(self, seconds: float) -> None:
        world = self.world
        ends = self.world.now + seconds
        while world.now < ends:
            world.run(lambda: False, min(ends, world.now + 0.5))
            if world.violation is not None:
                raise Failure(": ".join(world.violation))
            if gc.get_count()[0] > 500_000:
                gc.collect(0)

    def _run(self, loop: FreeLoop, work: Coroutine[Any, Any, Any]) -> Any:
        tasks: list[asyncio.Task[Any]] = []
        loop.run_now(lambda: tasks.append(loop.create_task(work)))
        while not (tasks and tasks[0].done()):
            self.sleep(LOOK_S)
        return tasks[0].result()

    def populate(self) -> None:
        async def gather() -> Crowd:
            return Crowd(self.layout, range(self.layout.agents), partial(Agent, self))

        self.sleep(1.0)
        while not all(server.process.node.tables.roots.rows for server in self.simulated_servers.values()):
            self.sleep(LOOK_S)
        leader = next(server for server in self.simulated_servers.values() if server.process.node.is_leader)
        self._run(leader.loop, _enrol(leader.process.node, self.layout))
        self._crowd = self._run(self.loop, gather())
        self.ask("start", at_once=self.layout.agents, over_s=STARTS_S)
        self.ask("watch", at_once=100)
        self.sleep(2.0)  # after its start, each agent runs a full anti-entropy sync and reports its coordinate
        for server in self.simulated_servers.values():
            server.loop.costs = self._costs

    def tell(self, order: str, **arguments: Any) -> list[Any]:
        return [self.ask(order, **arguments)]

    def ask(self, order: str, **arguments: Any) -> Any:
        return self._run(self.loop, getattr(self._crowd, order)(**arguments))

    def used(self, server: str) -> Used:
        return Used(self.simulated_servers[server].loop.used_s, 0.0)

    def metrics(self, server: str) -> dict[str, Any]:
        process = self.simulated_servers[server].process
        return process.metrics(process.node.tables)

    def agents_used(self) -> tuple[float, int]:
        return 0.0, self.loop.received_bytes

    def kill(self, server: str) -> None:
        self.simulated_servers[server].host.die()
        self.servers.remove(server)

    def cut(self, agents: int) -> None:
        for number in range(self.layout.agents):
            self.hosts[address_of(number)].is_cut = number < agents


async def _enrol(node: Any, layout: Layout) -> None:
    """Write all members at once. Real enrollment would write them one by one, at a cost that grows with the fleet."""

    async def enrol(number: int) -> None:
        one = _identity_of(number)
        address = address_of(number)
        check = {"id": SERF_HEALTH, "name": "Serf Health Status", "status": "passing"}
        await node.own_write(Register(one.node_name, address, one.node_id, checks=(check,)))
        about = {"node_id": one.node_id, "serf_port": JOIN_PORT, "version": __version__}
        await node.own_write(
            BindNode(name=one.node_name, key_hash=one.key_hash, role="client", address=address, **about)
        )
        if layout.has_acls:
            await node.own_write(token_of(layout, number))

    for first in range(0, layout.agents, 1000):
        await asyncio.gather(*map(enrol, range(first, min(layout.agents, first + 1000))))
