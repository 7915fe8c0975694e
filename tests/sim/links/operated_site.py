"""A simulated site of one server, which an operator can upgrade, back up, restore and rebuild."""

from types import SimpleNamespace
from typing import NamedTuple

from rostra.server.backup.dump import sealed
from rostra.server.backup.rebuild import Rebuild
from rostra.server.backup.verify import Saved
from rostra.server.federation.rebuilding import reconcile
from rostra.server.methods.restore import Restores
from rostra.server.raft.pysyncobj_adapter import Timing
from rostra.server.state.engine.snapshot import Loader, dump
from rostra.server.state.tables import Tables
from rostra.wire.archive import Origin
from rostra.wire.errors import RostraError
from tests.sim.cluster import Profile, SimulatedCluster
from tests.sim.links.revocations import StateObserver
from tests.sim.links.site import PRIMARY, SiteServer
from tests.sim.run import must
from tests.sim.server import EPOCH_S
from tests.sim.world import Loop

#: Above the longest time limit of a command.
COMMAND_S = 120.0


class Snapshot(NamedTuple):
    origin: Origin
    dump: bytes  # what a restore uploads
    state: list[bytes]  # what the recovery key opens
    revoked: set[str]  # at the site, when it was saved
    blocked: set[str]  # likewise


class OperatedServer(SiteServer):
    def _start(self):
        super()._start()
        self.node.level._common = lambda: self.cluster.level
        if self.cluster.rebuilt_state:  # in place of the Raft snapshot that `Rebuild.write` stores
            self.node.adopt(_loaded(self.cluster.rebuilt_state))


class OperatedSite(SimulatedCluster):
    """`level` is the highest feature level that the installed version reaches."""

    primary_datacenter = PRIMARY
    server_class = OperatedServer

    def __init__(self, world, network, revocations, datacenter, level):
        self.datacenter = datacenter
        self.id = f"cluster-{datacenter}"
        self.host_prefix = f"{datacenter}-s"
        super().__init__(world, Profile(voters=1, clients=0, timing=Timing(0.2, 0.7, 0.9)), network)
        self.is_quiet = True
        self.level = level
        self.rebuilt_state = []
        self.snapshots = []
        self._revocations = revocations
        self.oracle = StateObserver(world, revocations, datacenter)
        (self.machine,) = self.machines

    @property
    def node(self):
        return self.machine.server.node

    @property
    def federation(self):
        return self.machine.server.federation

    def replication(self):
        return self.federation.replication.secondary.status()

    def start(self):
        self.machine.start()
        must(self.world, self.describe, "starts", 10.0, lambda: self.leader() and self.node.store.cluster_id)
        self.run(self.node.barrier("default"))
        self.run(self.node.level.raise_it())

    def restart(self):
        self.crash(self.machine)
        self.start()

    def spawn(self, work, loop=None):
        """Start a coroutine in the server. Return a list that receives its result, or None if it is refused."""
        results = []
        loop = loop or self.machine.server.loop

        async def record():
            try:
                results.append(await work)
            except RostraError as e:
                self.world.note(self.datacenter, f"refuses: {e.message}")
                results.append(None)
            except Exception as e:
                loop.call_exception_handler({"message": "a command has failed", "exception": e})

        loop.run_now(lambda: loop.create_task(record()))
        return results

    def run(self, work, loop=None):
        results = self.spawn(work, loop)
        must(self.world, self.describe, "a command returns", COMMAND_S, lambda: bool(results))
        return results[0] if results else None

    def call(self, method, **arguments):
        """Call an RPC method as the server's own agent would."""
        return self.run(self.federation.table[method].run(SimpleNamespace(role="server", link=""), arguments, None))

    def save(self):
        store = self.node.store
        if store.is_partly_applied:
            return
        origin = Origin(store.index, 1, 0, self.node.wall_ms(), store.tables.level, "1", self.datacenter, self.id)
        *_, dumped = dump(store)
        state = list(filter(None, store.capture()))
        revoked = set(self._revocations.revoked[self.datacenter])
        blocked = set(self._revocations.blocked[self.datacenter])
        self.snapshots.append(Snapshot(origin, b"".join(sealed(dumped, ()).chunks()), state, revoked, blocked))

    def restore(self, snapshot, *, keep, force):
        pieces = [None, snapshot.dump]

        async def take_bytes():
            return pieces.pop()

        request = {"level": snapshot.origin.level, "cluster_id": self.id, "keep": keep, "force": force}
        request["check_revocations"] = True  # as `rostra snapshot restore` does
        handler = Restores(self.node, None, ())._restore
        return self.run(handler(None, request, None, SimpleNamespace(take_bytes=take_bytes)))

    def prepare_rebuild(self, snapshot):
        """Do what `rostra recover rebuild` does before it writes. Return the `Rebuild` and its `Findings`."""
        tables = _loaded(snapshot.state).tables
        tables.replaced.remove("")  # recovery data lacks it
        rebuild = Rebuild(Saved(snapshot.origin, 0, tables))
        loop = Loop(self.world, "cli", self.machine.clock, unhandled=self.dead[0]._unhandled)
        command = SimpleNamespace(loop=loop, host=self.machine.name, cluster=self, key_hash="")
        loop.connector = lambda factory, host: self.network.connect(command, factory, host)
        loop.executor = lambda work, done: done(work(), None)
        self.dead.append(command)

        async def dial(tables, connection, link, host, port):
            return await connection.dial(host, port, None, "")

        now_ms = int(1000 * (EPOCH_S + self.world.now))
        return rebuild, self.run(reconcile(tables, rebuild.index, now_ms, dial), loop)

    def install(self, rebuild):
        self.rebuilt_state = list(filter(None, rebuild._store.capture()))
        self.machine.replace()
        self.machine.members = (self.machine.member("voter"),)
        self.oracle = StateObserver(self.world, self._revocations, self.datacenter)


def _loaded(chunks):
    loader = Loader(Tables())
    for chunk in chunks:
        loader.feed(chunk)
    loader.finish()
    return loader
