"""Locks and semaphores, and the oracles for the programs that `lock_clients.py` runs under them.

Two promises are judged here: no two programs run under one lock, and a holder whose path is spared keeps its lock.
"""

import math
from dataclasses import dataclass, field

from tests.sim.system.client import Client
from tests.sim.system.hosts import Host
from tests.sim.system.kernel.scheduler import kernel
from tests.sim.system.world import Hold, World
from tests.torture.promises import Promise

#: For how long after its cause an event can still cost a holder its lock, with default settings.
AFTERMATH_S = 45.0
#: For how long the programs of a lock may run. Short ones let the holder differ between two snapshots.
_DURATIONS_S = ((2, 20, 200, 200), (2, 20, 200, 200), (2, 6, 15, 40))


@dataclass(eq=False)
class Program:
    client: Client
    session: str
    session_created_at: float
    began: float = field(default_factory=lambda: kernel.now)
    #: Why the servers say that its session has lost the lock, once a later holder has asked.
    reason: str | None = None

    def __post_init__(self) -> None:
        self.host: Host = self.client.host
        self._booted_at = self.host.booted_at

    @property
    def is_running(self) -> bool:
        return self.host.is_on and self.host.booted_at == self._booted_at


class Lock:
    """The lock under `prefix`, or with a `limit` above 1 a semaphore. Its keys are in the datacenter `site`."""

    def __init__(self, world: World, prefix: str, site: str, limit: int = 1) -> None:
        self.prefix = prefix
        self.site = site
        self.limit = limit
        self.key = f"{prefix}/.lock"
        self.durations_s = world.rng("durations", prefix).choice(_DURATIONS_S)
        self.acquisitions = 0
        #: The sessions whose clients have given up renewing them.
        self.unrenewed: set[str] = set()
        self._world = world
        self._programs: list[Program] = []

    def key_of(self, session: str) -> str:
        """Return the key that this session holds while its program runs."""
        return self.key if self.limit == 1 else f"{self.prefix}/{session}"

    def path(self, key: str, query: str = "") -> str:
        return f"/v1/kv/{key}?dc={self.site}&{query}".rstrip("&")

    def start(self, program: Program, style: str) -> None:
        world = self._world
        others = [other for other in self._programs if other.is_running]
        self._programs = [*others, program]
        self.acquisitions += 1
        world.count("progress", "programs under a lock")
        world.note(f"{program.host} starts its program under {self.prefix} ({style or 'as consul lock'})")
        world.holds[self.key] = Hold(program.host, program.session, self.key_of(program.session), self.site)
        if len(others) >= self.limit:
            world.operator.start_thread(lambda: self._judge_overlap(program, others))

    def lose(self, program: Program, loss: str) -> None:
        world = self._world
        world.count("progress", "lost locks")
        world.note(f"{program.host} has lost {self.prefix}: {loss}")
        since = max(program.session_created_at, kernel.now - AFTERMATH_S)
        hosts = [program.host, *(world.servers(self.site) if program.host.site != self.site else ())]
        if program.session not in self.unrenewed and all(world.is_spared(host, since) for host in hosts):
            names = (self.key_of(program.session), program.session)
            touched_at = max(world.touched_at.get(name, -math.inf) for name in names)
            excuse = "an operator ended the hold" if max(touched_at, world.restored_at) > since else ""
            detail = f"{program.host} lost {self.prefix}: {loss}"
            world.violate(Promise.AVAILABLE.value, detail, excuse=excuse or world.excuse_by_setting(loss))

    def stop(self, program: Program) -> None:
        self._programs.remove(program)
        self._world.note(f"{program.host} has stopped its program under {self.prefix}")

    def end_programs(self) -> None:
        """Make the running programs end, because the run has calmed down."""
        for program in self._programs:
            program.client.interrupt()

    def _judge_overlap(self, program: Program, others: list[Program]) -> None:
        excuses = [excuse for other in others if (excuse := self._excuse(other, program))]
        is_excused = len(others) - len(excuses) < self.limit
        beside = " and ".join(f"{other.host} ({other.reason or 'no recorded loss'})" for other in others)
        detail = f"at {program.began:.1f} s, {program.host} started under {self.prefix} beside {beside}"
        self._world.violate(Promise.EXCLUSIVE.value, detail, excuse=excuses[0] if is_excused else "")

    def _excuse(self, program: Program, successor: Program) -> str:
        """Return the exception to the promise that covers a program, or ""."""
        world = self._world
        if program.reason is None:
            program.reason = self._recorded_reason(program, successor)
        was_key_touched = world.touched_at.get(self.key_of(program.session), -math.inf) > program.began - AFTERMATH_S
        is_given_up = "released" in program.reason or "deleted" in program.reason
        if was_key_touched and (is_given_up or not program.reason):
            return "another client released or deleted the lock"
        if program.host.site != self.site and "serfHealth" in program.reason:
            return "the session's node is not the holder's"
        return ""

    def _recorded_reason(self, program: Program, successor: Program) -> str:
        for host in (successor.host, *self._world.servers(self.site)):
            response = Client(host).get(self.path(self.key_of(program.session), "why"), timeout_s=2)
            if response.status == 200:
                last = response.json["LastHold"]
                return last["Reason"] if last and last["Session"] == program.session else ""
        return ""
