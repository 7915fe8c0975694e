"""The faults that make a site continue from an older state: restores, recoveries from quorum loss, and rebuilds.

The operator follows the pages of docs/operate/ with the real commands, and repeats a step that another fault breaks.
"""

import random
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from tests.sim.system.client import Client
from tests.sim.system.faults import FAULTS, Fault, fault
from tests.sim.system.hosts import Host
from tests.sim.system.kernel.scheduler import kernel, sleep
from tests.sim.system.world import PRIMARY, SECONDARY, World
from tests.support.generated.requests import MANAGEMENT_TOKEN
from tests.torture.promises import RECOVERED_S, Promise

#: The kinds that need `keep_backups`.
NEED_BACKUPS = {"restores", "rebuild"}
_TOKEN = f"-token={MANAGEMENT_TOKEN}"


def keep_backups(world: World, site: str) -> None:
    """Create the site's recovery key and its first snapshot, and from then on save snapshots in the background."""
    server = world.servers(site)[0]
    create = partial(_succeeds, server, "recovery-key", "create", _TOKEN, str(world.recovery_key(site)))
    _repeat(world, "the creation of a recovery key", create)
    _repeat(world, "the first snapshot", partial(_save, world, server))

    def save_regularly(rng: random.Random) -> None:
        while not world.is_calm:
            sleep(rng.uniform(3, 12))
            _save(world, rng.choice(world.servers(site)))

    world.operator.start_thread(partial(save_regularly, world.rng("backups", site)))


@fault("restores", 2, endangers_locks=True)
def restore(event: Fault) -> None:
    """Restore one or two of the latest snapshots, up to four times within seconds."""
    world = event.world
    site = event.host.site if event.rng.random() < 0.2 else PRIMARY
    snapshots = [_draw_backup(event, site), _draw_backup(event, site)][: event.rng.choice((1, 1, 2))]
    for _ in range(event.rng.choice((1, 2, 3, 4))):
        saved_at, snapshot = event.rng.choice(snapshots)
        host = event.rng.choice(world.servers(site))
        event.announce(f"the snapshot of {saved_at:.1f} s is restored at {host}")
        world.begin_restore()
        response = Client(host).put("/v1/snapshot?force", snapshot)
        world.operator.start_thread(partial(world.end_restore, response))
        sleep(10 ** event.rng.uniform(-1.5, 0.7))


@fault("recovery", 2, endangers_locks=True)
def recover(event: Fault) -> None:
    """Destroy all servers but one, which may have been cut off, and continue from its data directory."""
    world = event.world
    servers = world.servers()
    if len(servers) == 1 or world.is_repairing or world.reshaped_by:
        return
    survivor = event.rng.choice(servers)
    lost = [server for server in servers if server is not survivor]
    with _repair(world):
        if event.rng.random() < 0.7:
            world.operator.start_thread(
                partial(FAULTS["isolation"], Fault(world, event.number, survivor, world.rng(kernel.now)))
            )
            sleep(event.rng.uniform(1, 12))
        event.announce(f"{lost} are destroyed, and the cluster is recovered from {survivor}")
        _take_down(event, servers, lost)
        data = str(survivor.disk.data)

        def apply() -> bool:
            if _succeeds(survivor, "recover", "apply", f"-keep={data}", f"-members={survivor.name}"):
                return True
            return "No recovery is needed" in survivor.run("recover", "plan", data)[1]  # it has failed after writing

        _repeat(world, "recover apply", apply)
        _bring_up(world, survivor, lost)


@fault("rebuild", 2, endangers_locks=True)
def rebuild(event: Fault) -> None:
    """Destroy all servers of a site, and rebuild it from one of the latest snapshots."""
    world = event.world
    if world.is_repairing or world.reshaped_by:
        return
    site = event.host.site if event.rng.random() < 0.5 else PRIMARY
    servers = world.servers(site)
    first = event.rng.choice(servers)
    saved_at, snapshot = _draw_backup(event, site)
    file = first.disk.root / "backup.snap"
    file.write_bytes(snapshot)
    arguments = [*first.arguments, f"-recovery-key={world.recovery_key(site)}", "-no-join-token", "-force", str(file)]

    def write_server() -> bool:
        first.disk.empty()
        return _succeeds(first, "recover", "rebuild", *arguments)

    with _repair(world):
        event.announce(f"{servers} are destroyed, and {first} is rebuilt from the snapshot of {saved_at:.1f} s")
        _take_down(event, servers, servers)
        _repeat(world, "recover rebuild", write_server)
        _bring_up(world, first, [server for server in servers if server is not first])
        # The rebuild may have created an agent token, which the restore of an earlier snapshot would delete.
        _repeat(
            world, "set-agent-token", partial(_succeeds, first, "acl", "set-agent-token", "agent", MANAGEMENT_TOKEN)
        )


def _save(world: World, server: Host) -> bool:
    response = Client(server).get("/v1/snapshot", timeout_s=5)
    if response.status == 200:
        world.backups[server.site].append((kernel.now, response.body))
    return response.status == 200


def _draw_backup(event: Fault, site: str) -> tuple[float, bytes]:
    return event.rng.choice(event.world.backups[site][-4:])


@contextmanager
def _repair(world: World) -> Iterator[None]:
    """Run a block that calls `_take_down` and `_bring_up`. Then make the secondary follow its primary again."""
    world.is_repairing = True
    yield
    if world.plan.has_secondary:
        secondary = world.servers(SECONDARY)[0]
        _repeat(world, "link follow", partial(_follows, secondary))
    world.lacks_servers = False
    world.is_repairing = False
    world.end_restore(None)


def _follows(secondary: Host) -> bool:
    status, output = secondary.run("link", "follow", _TOKEN, "-force", PRIMARY)
    return status == 0 or "already" in output


def _take_down(event: Fault, servers: list[Host], lost: list[Host]) -> None:
    """Replace the lost hosts with empty ones, and stop the other servers. No unit starts until `_bring_up`."""
    world = event.world
    world.begin_restore()
    world.lacks_servers = True
    for server in servers:
        server.mask()
    for server in lost:
        server.replace(event.rng)
        world.connected_hosts.discard(server)
    sleep(10 ** event.rng.uniform(-0.5, 1.3))
    for server in servers:
        for unit in server.units:
            unit.restart(signal.SIGTERM)
    while any(unit.process for server in servers for unit in server.units):
        sleep(0.2)
    for server in servers:
        server.boot()


def _bring_up(world: World, first: Host, others: list[Host]) -> None:
    """Start the only server of the new configuration, and then add the others."""
    first.unmask()
    _repeat(world, f"the start of {first}", lambda: first.name in _peers(first))
    for server in others:
        server.unmask()

    def admit() -> bool:
        peers = _peers(first)
        for server in others:
            if server.name not in peers:
                Client(first).request("POST", f"/v1/operator/raft/peer?name={server.name}", timeout_s=5)
        return len(peers) > len(others) and sum(peers.values()) >= min(3, len(peers))

    _repeat(world, "the admission of the other servers", admit)
    world.removed_servers.clear()


def _peers(server: Host) -> dict[str, bool]:
    """Return by name whether each member of the Raft configuration votes, or nothing if there is no leader."""
    response = Client(server).get("/v1/operator/raft/configuration", timeout_s=5)
    return {one["Node"]: one["Voter"] for one in response.json["Servers"]} if response.status == 200 else {}


def _succeeds(host: Host, *arguments: str) -> bool:
    return host.run(*arguments)[0] == 0


def _repeat(world: World, name: str, step: Callable[[], bool]) -> None:
    """Repeat a step until it succeeds, which it must do once the other faults have ended."""
    deadline = max(kernel.now, min(world.calm_at, kernel.now + 300)) + RECOVERED_S
    while not step():
        if kernel.now > deadline:
            excuse = "an operator has reshaped the cluster" if world.reshaped_by else ""
            world.violate(Promise.RECOVERS.value, f"{name} does not succeed", excuse=excuse)
            return
        sleep(1)
