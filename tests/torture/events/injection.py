"""The registry of the kinds of event, and the context in which one is injected."""

import contextlib
import random
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from tests.support.processes import NotYet, eventually
from tests.support.waiting import PATIENCE
from tests.torture.applications import Applications
from tests.torture.fleet import CLIENTS, SECONDARY, Fleet, FleetHost
from tests.torture.reach import Part
from tests.torture.workloads import Workloads

#: Roles, which a round resolves to hosts at its start. The name of a client or of the secondary is a role too.
LEADER = "leader"
FOLLOWER = "follower"
OTHER_FOLLOWER = "other follower"
LOCK_HOLDER = "lock holder"
SERVER_ROLES = (LEADER, FOLLOWER, OTHER_FOLLOWER)
ANY_SERVER = (*SERVER_ROLES, LEADER, SECONDARY)
ANY_HOST = (*ANY_SERVER, *CLIENTS, LOCK_HOLDER, LOCK_HOLDER)


class NoEffect(Exception):
    """An event could not prove that it took effect, as when another event has stopped its process."""


@dataclass
class Stage:
    """A fleet with all that runs on it."""

    fleet: Fleet
    applications: Applications
    workloads: Workloads
    #: By host: since when its server has been unusable, which `doctor` must notice.
    sick_servers: dict[str, float] = field(default_factory=dict)
    turns: dict[tuple[str, str], threading.Lock] = field(default_factory=lambda: defaultdict(threading.Lock))


@dataclass
class Injection:
    """One event in progress. It has its own thread."""

    stage: Stage
    roles: dict[str, FleetHost]
    role: str
    for_s: float
    rng: random.Random

    @property
    def fleet(self) -> Fleet:
        return self.stage.fleet

    @property
    def host(self) -> FleetHost:
        return self.roles[self.role]

    def touch(self, parts: Part) -> None:
        self.stage.workloads.reach.touch(self.host.name, parts)

    def turn(self, resource: str, host: FleetHost | None = None) -> threading.Lock:
        """Return the lock that events hold while they use a host's "units", "services" or "disk"."""
        return self.stage.turns[(host or self.host).name, resource]

    def entries_turn(self) -> threading.Lock:
        """Return the lock that keeps an operator's writes out of the time that a restore undoes."""
        return self.stage.turns["", "entries"]

    def hold(self) -> None:
        time.sleep(self.for_s)

    @contextlib.contextmanager
    def sick_server(self) -> Iterator[None]:
        """Require `doctor` to notice the block, if the host is a server of the primary."""
        if self.host in self.fleet.servers:
            self.stage.sick_servers[self.host.name] = time.monotonic()
        try:
            yield
        finally:
            self.stage.sick_servers.pop(self.host.name, None)

    def prove[T](self, what: str, look: Callable[[], T], within_s: float = 30.0) -> T:
        """Wait for evidence that the event took effect. Raises NoEffect."""
        try:
            return eventually(what, look, within_s / PATIENCE, every_s=0.2)
        except NotYet as e:
            raise NoEffect(f"no proof that {what}: {str(e).partition('last seen: ')[2]}") from None


@dataclass(frozen=True)
class Kind:
    name: str
    inject: Callable[[Injection], str | None]
    #: The roles that it can hit. One that is repeated is drawn more often.
    roles: tuple[str, ...]
    #: The range of its duration. An event that takes its own time has an estimate.
    lasts_s: tuple[float, float]
    weight: float
    #: False if the last release breaks a promise under it, so that it cannot overlap an upgrade.
    suits_last_release: bool


KINDS: dict[str, Kind] = {}


def kind(
    name: str,
    roles: tuple[str, ...],
    lasts_s: tuple[float, float],
    weight: float = 1,
    *,
    suits_last_release: bool = True,
) -> Callable[[Callable[[Injection], str | None]], Callable[[Injection], str | None]]:
    """Register a kind of event. Its function may return details for the timeline."""

    def register(inject: Callable[[Injection], str | None]) -> Callable[[Injection], str | None]:
        KINDS[name] = Kind(name, inject, roles, lasts_s, weight, suits_last_release)
        return inject

    return register
