"""Runs one plan: starts the sites and the workloads, injects the events, and waits for the recovery."""

import io
import random
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Mapping
from functools import partial, partialmethod
from pathlib import Path

from rostra.runtime.observability import log
from rostra.server.raft.log import Limits, RaftLog
from tests.sim.system import disasters
from tests.sim.system import plan as plans
from tests.sim.system.actions import Actions
from tests.sim.system.client import Client
from tests.sim.system.faults import FAULTS, Fault
from tests.sim.system.hosts import Host
from tests.sim.system.kernel import entropy
from tests.sim.system.kernel.network import network
from tests.sim.system.kernel.scheduler import kernel, sleep
from tests.sim.system.plan import Event, Plan
from tests.sim.system.recovery import Recovery
from tests.sim.system.workloads import changes
from tests.sim.system.workloads.access import probe_defaults
from tests.sim.system.workloads.listings import change_listing, poll_listing
from tests.sim.system.workloads.lock_clients import TTL_S, Contender, draw_style
from tests.sim.system.workloads.locks import Lock
from tests.sim.system.workloads.registers import Registers, write_large_values
from tests.sim.system.workloads.services import Service, flap, look_up_services
from tests.sim.system.workloads.sessions import abandon_sessions
from tests.sim.system.world import PRIMARY, PROGRESS, SECONDARY, STARTED, Record, World
from tests.support.generated import requests, settings
from tests.torture.promises import RECOVERED_S, Promise

#: The largest error in the speed of a host's clocks: ten times that of a poor crystal.
DRIFT_MAX = 0.001
#: How long the last faults may go on after the last event has begun.
LAST_FAULTS_S = 30.0
#: The settings for which `doctor` reports a fault if the servers differ.
_SAME_ON_ALL_SERVERS = {"default_intention_policy"}


def run(plan: Plan, directory: Path, trace: Callable[[str], None] | None) -> Record:
    """Run a plan. This uses up the process, because simulated processes never really end."""
    began_cpu_s = time.process_time()
    entropy.seed(plan.seed)
    kernel.rng.seed(f"kernel {plan.seed}")
    tempfile.tempdir = str(directory)
    world = World(plan, directory, trace)
    _capture_output(world)
    world.operator.start_thread(Run(world).operate)
    kernel.run()
    record = world.record
    record.digest = kernel.digest.hexdigest()[:16]
    record.simulated_s = kernel.now
    record.cpu_s = time.process_time() - began_cpu_s
    return record


class Run:
    def __init__(self, world: World) -> None:
        self._world = world
        self._actions = Actions(world)
        self._registers = Registers(world)
        self._lock = Lock(world, "leader", PRIMARY)
        self._services = [Service(world, host, world.rng("service", host)) for host in world.hosts]
        self._recovery = Recovery(world, self._registers, self._lock, self._services)
        self._focuses: dict[int, Host] = {}
        self._has_started = threading.Event()
        self._has_large_values = False
        self._has_impatient_operator = False
        # A safeguard that one client triggers can protect the host's other clients, so many seeds have only one style.
        rng = world.rng("lock clients")
        self._styles = [draw_style(rng) for _ in range(rng.choice((1, 1, 1, 2, 3, 8)))]
        self._events_in_progress = 0

    def operate(self) -> None:
        world = self._world
        self._add_workloads()
        timed = [event for event in world.plan.events if not self._prepare(event)]
        rng = world.rng("machines")
        network.between_sites_s = rng.choice((0.002, 0.02, 0.08))
        for host in world.hosts:
            host.clock_rate = 1 + rng.uniform(-DRIFT_MAX, DRIFT_MAX)
            host.boot()
        if problem := self._recovery.wait(2 * RECOVERED_S, asks_doctor=False):
            world.violate(PROGRESS, f"the cluster does not work before any event: {problem}")
        if disasters.NEED_BACKUPS & {event.kind for event in timed}:
            for site in sorted({host.site for host in world.hosts}):
                disasters.keep_backups(world, site)
        world.note(STARTED)
        self._has_started.set()
        world.calm_at = kernel.now + world.plan.duration_s + LAST_FAULTS_S
        world.operator.start_thread(self._recovery.watch_doctor)
        self._events_in_progress = len(timed)
        for event in timed:
            world.operator.start_thread(partial(self._happen, event))
        while self._events_in_progress:
            sleep(1)
        world.is_calm = True
        self._lock.end_programs()
        self._judge_recovery()
        self._registers.judge()
        kernel.is_stopped = True

    def _judge_recovery(self) -> None:
        world = self._world
        # A dead holder's session lasts for twice its TTL, and its failure timeout also extends the closed time.
        raised_s = (
            world.longest_s("session_ttl_min", TTL_S) - TTL_S + world.longest_s("session_failure_timeout", 10) - 10
        )
        within_s = 0 if world.reshaped_by else RECOVERED_S + 2 * raised_s
        if problem := self._recovery.wait(within_s, asks_doctor=True):
            excuse = "an operator has reshaped the cluster" if world.reshaped_by else ""
            world.violate(Promise.RECOVERS.value, problem, excuse=excuse)

    def _add_workloads(self) -> None:
        world = self._world
        watched_key = changes.WatchedKey(world)
        all_changes = [changes.Revocation(world), changes.Deny(world), changes.Deregistration(world)]
        all_changes += [changes.Withdrawal(world), watched_key]
        for change in all_changes:
            world.operator.start_thread(partial(change.repeat, world.rng(change.name)))
        for host, service in zip(world.hosts, self._services):
            host.applications += [
                service.listen,
                partial(service.keep, world.rng("keep", host)),
                partial(look_up_services, host, self._services, world.rng("lookups", host)),
                partial(self._registers.use, host, world.rng("registers", host), 4.0),
                partial(watched_key.watch, host),
                partial(probe_defaults, world, host, world.rng("defaults", host)),
                *(partial(change.probe, host, world.rng(change.name, host)) for change in all_changes),
            ]
        world.operator.start_thread(partial(abandon_sessions, world, world.rng("sessions")))
        world.operator.start_thread(partial(change_listing, world, world.rng("listing")))
        for host in world.primary:
            host.applications.append(partial(poll_listing, world, host, world.rng("polls", host)))
        rng = world.rng("contenders")
        self._contend(self._lock, rng.sample(world.primary, 3))
        for prefix in ("job", "cron"):  # a lost lock stays closed for a time, and the next incident needs a holder
            self._contend(Lock(world, prefix, PRIMARY), rng.sample(world.primary, 2))

    def _contend(self, lock: Lock, hosts: list[Host]) -> None:
        for host in hosts:
            rng = self._world.rng(lock.key, host)
            host.applications.append(Contender(self._world, lock, host, rng.choice(self._styles), rng).run)

    def _prepare(self, event: Event) -> bool:
        """Apply an event that lasts from the start. Return False if it is not of such a kind."""
        world = self._world
        rng = random.Random(event.seed)
        some_hosts = rng.choice((world.hosts, world.hosts, rng.sample(world.hosts, 2)))
        description = event.kind
        if event.kind == plans.SETTING:
            key, value = settings.draw(rng)
            if key in _SAME_ON_ALL_SERVERS:
                some_hosts = [host for host in world.hosts if host.is_server or host in some_hosts]
            hosts = [host for host in some_hosts if host.add_setting(key, value)]
            description = f"{key} = {value!r} at {hosts}"
            world.count("setting" if hosts else "refused setting", key)
        elif event.kind == plans.READER:
            clients, count = rng.choice(((1, 1), (1, 6), (4, 1)))
            routes = requests.draw_routes(rng, count, lambda name: name.startswith("GET "))
            pause_s = rng.choice((10, 30))
            for host in some_hosts:
                for number in range(clients):
                    reader = partial(self._actions.read, host, routes, pause_s, world.rng(event.seed, host, number))
                    host.applications.append(partial(self._after_start, reader))
            description = f"{clients} clients at each of {some_hosts} poll {', '.join(routes)}"
        elif event.kind == "semaphore":
            self._contend(Lock(world, "slots", rng.choice(world.hosts).site, limit=2), world.primary)
        elif event.kind == "lock at the other site":
            if world.plan.has_secondary:
                site = rng.choice((PRIMARY, SECONDARY, SECONDARY))
                self._contend(Lock(world, "remote", site), [*rng.sample(world.primary, 2), world.hosts[-1]])
        elif event.kind == plans.FURTHER_LOCK:
            clients = [host for host in world.primary if not host.is_server]
            self._contend(Lock(world, f"lock-{event.number}", PRIMARY), clients)
        elif event.kind == plans.IMPATIENT_OPERATOR:
            self._has_impatient_operator = True
        elif event.kind == "large values":
            self._has_large_values = True
        elif event.kind == "small Raft log":  # so that snapshots are taken and sent
            limits = Limits(segment_bytes=8 << 10, snapshot_log_bytes=16 << 10, chunk_bytes=4 << 10)
            RaftLog.__init__ = partialmethod(RaftLog.__init__, limits=limits)
        elif event.kind == "flaps":
            host = rng.choice(world.hosts)
            host.applications.append(partial(flap, host, rng))
        elif event.kind == "busy writer":
            host = rng.choice(world.primary)
            host.applications.append(partial(self._registers.use, host, rng, 0.3))
        else:
            return False
        world.note(f"EVENT {event.number}: {description}")
        return True

    def _after_start(self, work: Callable[[], None]) -> None:
        while not self._has_started.is_set():
            sleep(1)
        work()

    def _happen(self, event: Event) -> None:
        world = self._world
        rng = random.Random(event.seed)
        sleep(event.at_s)
        if event.incident and rng.random() < 0.3:  # strike while the product reacts to something
            has_logged = threading.Event()
            world.on_next_log.append(has_logged.set)
            has_logged.wait(8)
            sleep(10 ** rng.uniform(-3, 0))
        focus = self._focus(event.incident) if event.incident else None
        if event.kind == plans.EVERY_ROUTE:
            self._actions.try_every_route(rng)
        elif event.kind == plans.ACTION:
            self._actions.act(event.number, focus, rng)
        else:
            leader = world.leaders.get(focus.site)
            focus_weight = 20 if world.plan.is_about_locks else 5
            host = rng.choice((*[focus] * focus_weight, *[world.server_of(focus)] * 3, leader, None))
            host = host or rng.choice(world.hosts)
            self._start_writes(host, rng)
            if self._has_impatient_operator and rng.random() < 0.8:
                world.operator.start_thread(partial(self._actions.take_locks_from, host, random.Random(rng.random())))
            world.count("fault", event.kind)
            FAULTS[event.kind](Fault(world, event.number, host, rng))
        self._events_in_progress -= 1

    def _start_writes(self, host: Host, rng: random.Random) -> None:
        """Let writes be in progress when a fault strikes at a host, which chance alone would rarely do."""
        world = self._world
        if self._has_large_values:
            writer = rng.choice(world.primary)
            world.operator.start_thread(partial(write_large_values, writer, random.Random(rng.random())))
        if host.is_on:
            host.processes[0].start_thread(partial(self._registers.write, Client(host), self._registers.draw_key(rng)))
            sleep(10 ** rng.uniform(-4, -2))

    def _focus(self, incident: int) -> Host:
        """Return the host that an incident is aimed at, which is chosen at its first event."""
        world = self._world
        if incident not in self._focuses:
            rng = world.rng("focus", incident)
            holder = rng.choice(list(world.holds.values())).host
            holder_weight = 8 if world.plan.is_about_locks else 3
            focus = rng.choice((*[holder] * holder_weight, world.leaders.get(PRIMARY), None))
            self._focuses[incident] = focus or rng.choice(world.hosts)
        return self._focuses[incident]


def _capture_output(world: World) -> None:
    """Send the product's log to the world, and what a process prints to its `output` or else to the timeline."""
    write = log.Log.write

    def write_log(logger: log.Log, level: str, event: str, fields: Mapping[str, object]) -> None:
        if log.LEVELS[level] >= log.LEVELS["info"] and kernel.process.output is None:
            world.log(level, event, fields)
        if log.subscribers():
            log._stream = io.StringIO()
            write(logger, level, event, fields)

    class Output(io.StringIO):
        def write(self, text: str) -> int:
            if kernel.process.output is not None:
                kernel.process.output.write(text)
            elif text.strip():
                world.note(f"{kernel.process} prints: {text.strip()}")
            return len(text)

    log.Log.write = write_log
    sys.stdout = sys.stderr = Output()
