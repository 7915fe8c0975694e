"""The kinds of fault. Each runs in a thread of its own, and returns when it has ended."""

import math
import random
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

from tests.sim.system.hosts import Host
from tests.sim.system.kernel.disks import SYNC_S
from tests.sim.system.kernel.network import network
from tests.sim.system.kernel.scheduler import PASS_S, kernel, sleep
from tests.sim.system.units import RESTART_S, Unit
from tests.sim.system.world import World

#: By name. `WEIGHTED` repeats the names of the faults that are enabled more often.
FAULTS: dict[str, Callable[[Fault], None]] = {}
WEIGHTED: list[str] = []
#: The same for the faults that hide the loss of a lock from its holder, or that give a lock to an earlier holder.
ENDANGER_LOCKS: list[str] = []
_FAULT_S_MAX = 80.0
_START_S_MAX = 30.0


@dataclass
class Fault:
    world: World
    number: int
    host: Host
    rng: random.Random

    @property
    def unit(self) -> Unit:
        is_agent = self.world.plan.is_about_locks and self.rng.random() < 0.7
        return self.host.agent if is_agent else self.rng.choice(self.host.units)

    def announce(self, text: str) -> None:
        self.world.note(f"EVENT {self.number}: {text}")

    @contextmanager
    def lasting(self, text: str) -> Iterator[None]:
        """Run the block, and then wait for a random duration, or until the run calms down."""
        shortest_s = self.world.plan.fault_s_min
        for_s = shortest_s * (_FAULT_S_MAX / shortest_s) ** self.rng.random()
        for_s = min(for_s, max(1.0, self.world.calm_at - kernel.now))
        self.announce(f"{text}, for {for_s:.1f} s")
        yield
        sleep(for_s)


def fault(name: str, weight: int = 1, *, endangers_locks: bool = False) -> Callable[[Callable[[Fault], None]], None]:
    def register(inject: Callable[[Fault], None]) -> None:
        FAULTS[name] = inject
        WEIGHTED.extend([name] * weight)
        ENDANGER_LOCKS.extend([name] * weight * endangers_locks)

    return register


@fault("isolation", 3)
def isolate(event: Fault) -> None:
    _cut(event, [other for other in event.world.hosts if other is not event.host])


@fault("partition", 3)
def partition(event: Fault) -> None:
    """Cut a host off from some others. Often it keeps only the server that it uses."""
    others = [other for other in event.world.hosts if other is not event.host]
    if event.rng.random() < 0.5:
        _cut(event, [other for other in others if other is not event.world.server_of(event.host)])
    else:
        _cut(event, event.rng.sample(others, event.rng.randint(1, len(others) - 1)))


@fault("split")
def split(event: Fault) -> None:
    """Divide all hosts into two sides, by site if there are two."""
    world = event.world
    others = [other for other in world.hosts if other is not event.host]
    side = [event.host, *event.rng.sample(others, len(others) // 2)]
    side = world.primary if world.plan.has_secondary else side
    paths = [(one, other) for one in side for other in world.hosts if other not in side]
    _drop(event, f"{side} are cut off from the others", paths + [path[::-1] for path in paths])


def _cut(event: Fault, others: list[Host]) -> None:
    direction = event.rng.choice(("to and from", "to and from", "to and from", "to", "from"))
    paths = [(event.host, other) for other in others if "to" in direction]
    paths += [(other, event.host) for other in others if "from" in direction]
    _drop(event, f"{event.host} loses all packets {direction} {others}", paths)


def _drop(event: Fault, text: str, paths: list[tuple[Host, Host]]) -> None:
    with event.lasting(text):
        network.cuts.update(paths)
    network.cuts.subtract(paths)


@fault("packet loss")
def lose_packets(event: Fault) -> None:
    share = event.rng.choice((0.02, 0.1, 0.3))
    with event.lasting(f"{event.host} loses {share:.0%} of its packets"):
        network.loss[event.host] = share
    network.loss.pop(event.host, None)


@fault("slow network")
def delay_packets(event: Fault) -> None:
    lag_s = 10 ** event.rng.uniform(-2, 0.3)
    with event.lasting(f"the packets of {event.host} take {lag_s:.2f} s longer"):
        network.lag_s[event.host] = lag_s
    network.lag_s.pop(event.host, None)


@fault("lost address")
def lose_address(event: Fault) -> None:
    with event.lasting(f"{event.host} has no address"):
        event.host.has_address = False
    event.host.has_address = True


@fault("hung disk", 3)
def hang_disk(event: Fault) -> None:
    with event.lasting(f"the disk of {event.host} hangs"):
        event.host.disk.hangs += 1
    event.host.disk.end_hang()


@fault("slow disk")
def slow_disk(event: Fault) -> None:
    sync_s = 3 ** event.rng.uniform(-3, 1)
    with event.lasting(f"syncs take {sync_s:.2f} s at {event.host}"):
        event.host.disk.sync_s = sync_s
    event.host.disk.sync_s = SYNC_S


@fault("disk error")
def fail_disk(event: Fault) -> None:
    with event.lasting(f"syncs fail at {event.host}"):
        event.host.disk.errors += 1
    event.host.disk.errors -= 1


@fault("overload")
def overload(event: Fault) -> None:
    pass_s = 10 ** event.rng.uniform(-3, -1.3)
    with event.lasting(f"each wake-up takes {1000 * pass_s:.0f} ms at {event.host}"):
        event.host.pass_s = pass_s
    event.host.pass_s = PASS_S


@fault("freeze", 3, endangers_locks=True)
def freeze(event: Fault) -> None:
    unit = event.unit
    process = unit.process
    if process is None:
        return
    if unit.is_active and event.rng.random() < 0.5:
        with event.lasting(f"{unit} gets SIGSTOP"):
            process.stop()
        process.resume()
    else:
        with event.lasting(f"{unit} is frozen"):
            process.freeze()
        process.thaw()


@fault("crash", 2)
def crash(event: Fault) -> None:
    unit = event.unit
    event.announce(f"{unit} is killed")
    unit.signal(signal.SIGKILL)


@fault("restart", 2)
def restart(event: Fault) -> None:
    unit = event.unit
    event.announce(f"{unit} is restarted")
    _restart(event, unit)


@fault("slow start", 2, endangers_locks=True)
def start_slowly(event: Fault) -> None:
    """Restart or kill a unit whose next start is slow: either Python loads slowly, or the disk hangs."""
    unit = event.unit
    delay_s = event.rng.uniform(1, _START_S_MAX)
    disk = event.host.disk
    hangs = event.rng.random() < 0.3

    def delay() -> None:
        if delay not in unit.obstacles:  # this fault has ended while another delayed the start
            return
        unit.obstacles.remove(delay)
        if hangs:
            disk.hangs += 1
            kernel.after(delay_s, disk.end_hang)
        else:
            sleep(delay_s)

    verb = _restart(event, unit, may_kill=True)
    event.announce(f"{unit} is {verb}, and {'its disk hangs' if hangs else 'Python loads'} for {delay_s:.1f} s")
    unit.obstacles.append(delay)
    sleep(delay_s + 2 * RESTART_S)
    if delay in unit.obstacles:
        unit.obstacles.remove(delay)


@fault("failed start", 2, endangers_locks=True)
def fail_starts(event: Fault) -> None:
    """Restart or kill a unit that cannot start for a time, because its package or its configuration is broken."""
    unit = event.unit
    file = event.host.config_dir / f"broken-{event.number}.json"
    breaks_file = event.rng.random() < 0.3  # a broken package is worse: it leaves the stored sockets open
    fail = partial(sys.exit, 1)
    verb = _restart(event, unit, may_kill=True)
    with event.lasting(f"{unit} is {verb} with a broken {'configuration' if breaks_file else 'package'}"):
        if breaks_file:
            file.write_text("{")
        else:
            unit.obstacles.append(fail)
    if breaks_file:
        file.unlink()
    else:
        unit.obstacles.remove(fail)


def _restart(event: Fault, unit: Unit, *, may_kill: bool = False) -> str:
    if may_kill and event.rng.random() < 0.25:
        unit.signal(signal.SIGKILL)
        return "killed"
    unit.restart(signal.SIGUSR2 if unit is event.host.agent else signal.SIGTERM)
    return "restarted"


@fault("stop")
def stop(event: Fault) -> None:
    unit = event.unit
    pause_s = event.rng.uniform(3, 30)
    event.announce(f"{unit} is stopped, for {pause_s:.1f} s")
    unit.restart(signal.SIGTERM, pause_s)
    sleep(pause_s)


@fault("reload")
def reload(event: Fault) -> None:
    if event.host.agent.is_ready:
        event.announce(f"{event.host.agent} is reloaded")
        event.host.agent.signal(signal.SIGHUP)


@fault("power loss", 3)
def lose_power(event: Fault) -> None:
    _power_off(event, [event.host])


@fault("power loss of a site")
def lose_site(event: Fault) -> None:
    site = [host for host in event.world.hosts if host.site == event.host.site]
    _power_off(event, event.rng.choice((site, event.world.servers(event.host.site))))


def _power_off(event: Fault, hosts: list[Host]) -> None:
    running = [host for host in hosts if host.is_on]
    if not running:
        return
    with event.lasting(f"{running} lose power"):
        for host in running:
            host.lose_power(event.rng)
    for host in running:
        host.boot()


@fault("wrong clock")
def step_clock(event: Fault) -> None:
    step_s = event.rng.choice((-1, 1)) * 10 ** event.rng.uniform(0, 5)
    with event.lasting(f"the clock of {event.host} is {step_s:+.0f} s off"):
        event.host.wall_offset_s += step_s
        event.host.clock_wrong_until = math.inf
    event.host.wall_offset_s -= step_s
    event.host.clock_wrong_until = kernel.now
