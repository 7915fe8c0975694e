"""Faults of a host's resolver, log reader, clock, disk and files, none of which may spread to other hosts or services.

They are injected one at a time. Each method proves that its fault took effect, excuses the probes that may fail, ends
the fault, and waits for the recovery. The first fault that fails ends the run, because its damage would fail the rest.

After each fault, all lookups and calls must succeed, new leaf certificates must verify, and no check or condition may
stay critical. A token with a TTL of 20 hours and a key's history must survive.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import http.client
import itertools
import random
import time
from collections.abc import Callable, Iterator
from email.utils import parsedate_to_datetime
from functools import partial

from tests.support.processes import eventually
from tests.torture import damage
from tests.torture.faults import RAFT, Injector
from tests.torture.fleet import Fleet, FleetHost
from tests.torture.locks import Locks
from tests.torture.probes import CALL, LOOKUP, Probes, look_up
from tests.torture.recovery import RECOVERY_S, Recovery

HOUR_S = 3600
DAY_S = 24 * HOUR_S
#: These pass a time zone, the life of a leaf, the intermediate's renewal, and the life of a node's certificate.
JUMPS_S = (2 * HOUR_S, 4 * DAY_S, 340 * DAY_S, 400 * DAY_S)
SHORT_FORM_JUMP_S = 340 * DAY_S
LONGEST_FAULT_S = 25.0
#: Longer than the timeouts of checks and probes.
STALL_S = 6.0
#: More names than a default thread pool has threads.
SLOW_NAMES = 40
SHOWN_FAILURES = 5


class HostFaults(Injector):
    """With `is_short`, each kind is injected once, for the shortest time that shows its effect."""

    def __init__(
        self, fleet: Fleet, locks: Locks, rng: random.Random, note: Callable[[str], None], *, is_short: bool
    ) -> None:
        super().__init__(rng, note)
        self._fleet = fleet
        self._hosts: list[FleetHost] = list(fleet.hosts.values())
        self._locks = locks
        self._is_short = is_short
        self._service_names = (f"temporary-{n}" for n in itertools.count(1000))
        self.probes = Probes(self._hosts)
        self._recovery = Recovery(fleet, self.probes)
        blocking = {
            "silent resolver": self._silent_resolver,
            "blocked log": self._blocked_log,
            "full disk at a client": self._full_disk,
        }
        for role in ("leader", "follower", "client"):
            blocking[f"clock ahead at a {role}"] = partial(self._clock_jump, role, 1)
            blocking[f"clock behind at a {role}"] = partial(self._clock_jump, role, -1)
        self.kinds = {kind: partial(asyncio.to_thread, inject) for kind, inject in blocking.items()}
        for role in ("server", "client"):
            self.kinds[f"damaged files at a {role}"] = partial(self._damaged_files, role)
        self._add({"frozen agent of a lock holder": self._frozen_agent}, "outlasts a lock delay" if is_short else "")

    async def run(self, until: float) -> None:
        """Inject each kind once. Except in the short form, go on without a pause until the given monotonic time."""
        self.probes.start(self._rng)
        try:
            await asyncio.to_thread(self._recovery.wait)
            self.probes.is_counting = True
            for kind in self._draw(until):
                await self._one(kind)
                if failures := self.probes.take_failures():
                    lines = [f"{kind}: {len(failures)} unaffected lookups or calls failed", *failures[:SHOWN_FAILURES]]
                    self.violations.append("\n    ".join(lines))
                if self.violations:
                    return
        finally:
            self.probes.is_counting = False
            await asyncio.to_thread(self.probes.stop)

    def _draw(self, until: float) -> Iterator[str]:
        yield from self._rng.sample(list(self.kinds), len(self.kinds))
        while self.kinds and not self._is_short:
            for kind in self._rng.sample(list(self.kinds), len(self.kinds)):
                if time.monotonic() >= until:
                    return
                yield kind

    # -- the faults

    def _silent_resolver(self) -> str:
        """Drop the DNS queries of all hosts, while one of them checks many names."""
        host = self._rng.choice(self._hosts)
        checks = [host.application_check(f"db{n}.example.test") for n in range(SLOW_NAMES)]
        with self._temporary_service(host, checks) as service:
            host.name_server.dropped = 0
            for each in self._hosts:
                each.name_server.is_silent = True
            try:
                held_s = self._hold(STALL_S)
                self._wait_for_dns(service, "NXDOMAIN")
            finally:
                for each in self._hosts:
                    each.name_server.is_silent = False
            assert host.name_server.dropped, f"the name server of {host.name} got no query"
            self._wait_for_dns(service, host.address)
        self._recovery.wait()
        return f"{host.name_server.dropped} queries of {host.name} dropped in {held_s:.1f} s"

    def _blocked_log(self) -> str:
        """Fill the log pipes of all hosts, and then give the agents and the server processes something to log."""
        marker = next(self._service_names)
        for host in self._hosts:
            host.log_pipe.block()
        try:
            for host in self._hosts:
                host.put("/v1/agent/service/register", {"Name": marker, "Check": {"TTL": "1h", "Status": "passing"}})
                host.put(f"/v1/agent/check/fail/service:{marker}")
                host.put(f"/v1/agent/service/deregister/{marker}")
            transfer = partial(self._hosts[0].ask, "POST", RAFT + "transfer-leader", b"")
            eventually("a leadership transfer", lambda: transfer().status == 200, RECOVERY_S, every_s=1.0)
            held_s = self._hold(STALL_S)
            self._recovery.wait()
            for host in self._hosts:
                assert host.log_pipe.is_full(), f"the log pipe of {host.name} is not full"
                assert marker not in host.said(), f"{host.name} could write its log"
        finally:
            for host in self._hosts:
                host.log_pipe.unblock()
        eventually("all logs resume", lambda: all(marker in host.said() for host in self._hosts), every_s=0.2)
        self._recovery.wait()
        return f"{len(self._hosts)} pipes full for {held_s:.1f} s"

    def _full_disk(self) -> str:
        """Fill a client's disk. A failed check and maintenance mode must still take an instance out of DNS."""
        host = self._choose("client")
        with (
            self._temporary_service(host, [{"TTL": "1h", "Status": "passing"}]) as failing,
            self._temporary_service(host, []) as drained,
        ):
            host.fill_disk()
            try:
                _use_up_disk(host)
                host.put(f"/v1/agent/service/maintenance/{drained}?enable=true")
                host.put(f"/v1/agent/check/fail/service:{failing}")
                held_s = self._hold(1.0)
                self._wait_for_dns(drained, "NXDOMAIN")
                self._wait_for_dns(failing, "NXDOMAIN")
            finally:
                host.free_disk()
                (host.data_dir / "filler").unlink(missing_ok=True)
            host.put(f"/v1/agent/service/maintenance/{drained}?enable=false")
            host.put(f"/v1/agent/check/pass/service:{failing}")
            self._wait_for_dns(drained, host.address)
            self._wait_for_dns(failing, host.address)
        self._recovery.wait()
        return f"{host.name} for {held_s:.1f} s"

    def _clock_jump(self, role: str, sign: int) -> str:
        """Shift a host's wall clock, and request leaves meanwhile. Only that host's mesh calls may fail."""
        host = self._choose(role)
        offset_s = sign * (SHORT_FORM_JUMP_S if self._is_short else self._rng.choice(JUMPS_S))
        for pid in host.tree():
            assert host.clock.is_used_by(pid), f"process {pid} of {host.name} has the real clock"
        leaf_path = self._recovery.new_leaf_path()
        with self.probes.excuse(host, CALL):
            try:
                _shift_clock(host, offset_s)
                held_s = self._hold(2.0)
                for each in self._hosts:
                    with contextlib.suppress(OSError, http.client.HTTPException):  # the leader may refuse to sign
                        each.ask("GET", leaf_path, timeout_s=0.2)
            finally:
                _shift_clock(host, 0)
            self._recovery.wait(leaf_path)
        return f"{host.name} by {abs(offset_s) / HOUR_S:g} h for {held_s:.1f} s"

    async def _damaged_files(self, role: str) -> str:
        """Kill a host's processes, damage its expendable files, and start it again."""
        host = await asyncio.to_thread(self._choose, role)
        rng = random.Random(self._rng.random())
        async with self._locks.without(host):
            with self.probes.excuse(host, LOOKUP, CALL):
                await asyncio.to_thread(host.kill)
                damaged = damage.damage_expendable_files(host.data_dir, rng)
                self._note(f"damaged at {host.name}: {', '.join(dict.fromkeys(damaged))}")
                host.start()
                assert damaged, f"{host.name} has no expendable file"
                await asyncio.to_thread(host.wait_up, RECOVERY_S)
                await asyncio.to_thread(self._recovery.wait)
        return f"{len(damaged)} files of {host.name}"

    async def _frozen_agent(self) -> str:
        """Stop the lock holder's agent, whose sockets still accept connections, until another host has the lock."""
        locks = self._locks
        while (host := locks.holder) is None:
            await asyncio.to_thread(locks.wait_for_next_holder)
        with self.probes.excuse(host, LOOKUP, CALL):
            host.busy = True
            host.stop()
            try:
                await asyncio.to_thread(locks.wait_for_next_holder)
            finally:
                host.go_on()
                host.busy = False
            await asyncio.to_thread(self._recovery.wait)
        return host.name

    # -- their steps

    def _choose(self, role: str) -> FleetHost:
        leader = eventually("the servers agree on a leader", self._fleet.leader)
        candidates = {
            "leader": [leader],
            "follower": [server for server in self._fleet.servers if server is not leader],
            "server": self._fleet.servers,
            "client": self._fleet.clients,
        }
        return self._rng.choice(candidates[role])

    def _hold(self, at_least_s: float) -> float:
        held_s = at_least_s if self._is_short else self._rng.uniform(at_least_s, LONGEST_FAULT_S)
        time.sleep(held_s)
        return held_s

    @contextlib.contextmanager
    def _temporary_service(self, host: FleetHost, checks: list[dict[str, str]]) -> Iterator[str]:
        """Register a service, and yield its name once it is in DNS."""
        service = next(self._service_names)
        host.put("/v1/agent/service/register", {"Name": service, "Checks": checks})
        self._wait_for_dns(service, host.address)
        yield service
        host.put(f"/v1/agent/service/deregister/{service}")

    def _wait_for_dns(self, service: str, expected: str) -> None:
        def all_agree() -> bool:
            return all(look_up(host, service) == expected for host in self._hosts)

        eventually(f"{service} resolves to {expected}", all_agree, RECOVERY_S, every_s=0.1)


def _use_up_disk(host: FleetHost) -> None:
    """Prove that the disk is full, and use any pages that the agent has freed since."""
    error_number = 0
    try:
        (host.data_dir / "filler").write_bytes(bytes(1 << 20))
    except OSError as e:
        error_number = e.errno
    assert error_number == errno.ENOSPC, f"the disk of {host.name} is not full"


def _shift_clock(host: FleetHost, offset_s: int) -> None:
    """Shift the clock, and wait until the agent's Date header shows it."""

    def is_shifted() -> bool:
        date = parsedate_to_datetime(host.request("GET", "/v1/agent/version").headers["Date"])
        return abs(date.timestamp() - time.time() - offset_s) < 60

    host.clock.shift(offset_s)
    eventually(f"the clock of {host.name} is off by {offset_s} s", is_shifted, every_s=0.1)
