"""Runs rounds of overlapping events on one fleet."""

import random
import shutil
import threading
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from tests.support.processes import NotYet, Processes, eventually
from tests.torture.applications import Applications
from tests.torture.events.injection import (
    FOLLOWER,
    KINDS,
    LEADER,
    LOCK_HOLDER,
    OTHER_FOLLOWER,
    Injection,
    NoEffect,
    Stage,
)
from tests.torture.fleet import Fleet, FleetHost
from tests.torture.generated import draw_settings
from tests.torture.locks import NEXT_HOLDER_S
from tests.torture.promises import NOTICED_S, Promise, Record
from tests.torture.reach import Part
from tests.torture.recovery import Recovery, doctor
from tests.torture.schedule import Event
from tests.torture.workloads import Workloads


class Rounds:
    """A fleet of the release `version`, or for "" of this checkout. Call `start` first, and `close` in any case."""

    def __init__(self, version: str, seed: int) -> None:
        self._processes = Processes()
        #: A release may lack the settings of this checkout.
        self.settings = {} if version else draw_settings(seed)
        self._fleet = Fleet(self._processes, version, lambda text: self.workloads.record.note(text), self.settings)
        self.workloads = Workloads(self._fleet, seed)
        self._stage = Stage(self._fleet, Applications(self._fleet), self.workloads)
        self._recovery: Recovery | None = None
        #: By kind: how many events took effect, and how many could not prove it.
        self.effective: Counter[str] = Counter()
        self.ineffective: Counter[str] = Counter()

    def start(self) -> None:
        self._fleet.start()
        self._stage.applications.start()
        self._recovery = Recovery(self._fleet, self.workloads)
        self.workloads.start()
        if problem := self._recovery.wait():
            raise NotYet(f"the fleet does not work before any event: {problem}")
        self.workloads.outcomes.clear()

    def run(self, events: Sequence[Event]) -> Record:
        """Inject the events, wait for the recovery, and check the histories."""
        roles = self._resolve_roles()
        holder = roles[LOCK_HOLDER]
        # A holder that an event hits keeps the lock if it can. Otherwise the lock goes on moving.
        holder.busy = any(roles[event.role] is holder and len(KINDS[event.kind].roles) > 1 for event in events)
        record = Record()
        self.workloads.record = record
        record.note(f"{time.strftime('%X')}: {roles[LEADER]} leads, and {holder} holds the lock")
        threads = [threading.Thread(target=self._inject, args=(event, roles), daemon=True) for event in events]
        for thread in threads:
            thread.start()
        diagnosed: set[str] = set()
        while any(thread.is_alive() for thread in threads):
            self._check_doctor(diagnosed)
            time.sleep(0.2)
        holder.busy = False
        if problem := self._recovery.wait():
            record.broke(Promise.RECOVERS, "the fleet", problem)
        else:
            record.note("everything works")
            self.workloads.reach.clear()
        try:
            self.workloads.check_histories()
        except NotYet as e:
            record.broke(Promise.RECOVERS, "the keys cannot be read", str(e))
        self._processes.left()  # reaps orphans
        return record

    def keep_logs(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        for host in self._fleet.all_hosts:
            shutil.copy(host.log_pipe.path, directory / f"{host.name}.log")

    def close(self) -> None:
        if self._recovery is not None:
            self.workloads.stop()
        self._stage.applications.close()
        self._fleet.close()
        self._processes.close()

    def _resolve_roles(self) -> dict[str, FleetHost]:
        """Return the host of each role. The lock's holder keeps the lock until its `busy` is reset."""
        fleet = self._fleet
        leader = eventually("the servers agree on a leader", fleet.leader)
        holder = eventually("somebody holds the lock", self.workloads.locks.keep_holder, NEXT_HOLDER_S)
        follower, other_follower = (server for server in fleet.servers if server is not leader)
        roles = {LEADER: leader, FOLLOWER: follower, OTHER_FOLLOWER: other_follower, LOCK_HOLDER: holder}
        return roles | {host.name: host for host in (*fleet.clients, fleet.secondary)}

    def _inject(self, event: Event, roles: dict[str, FleetHost]) -> None:
        record = self.workloads.record
        kind = KINDS[event.kind]
        name = event.kind if len(kind.roles) == 1 else f"{event.kind} at {roles[event.role]}"
        time.sleep(event.at_s)
        record.note(f"{name} begins")
        try:
            details = kind.inject(Injection(self._stage, roles, event.role, event.for_s, random.Random(event.seed)))
        except NoEffect as e:
            self.ineffective[event.kind] += 1
            record.note(f"{name} ends: {e}")
        except Exception as e:
            record.broke(Promise.RECOVERS, f"{name} could not be completed", repr(e))
        else:
            self.effective[event.kind] += 1
            record.note(f"{name} ends" + (f": {details}" if details else ""))

    def _check_doctor(self, diagnosed: set[str]) -> None:
        """Run `doctor` on an untouched server, once for each set of lasting problems."""
        reach = self.workloads.reach
        problems = self._lasting_problems() - diagnosed
        servers = [server for server in self._fleet.servers if reach.parts(server.name) == Part.NOTHING]
        if not problems or not servers:
            return
        diagnosed |= problems
        if doctor(servers[0]):
            self.workloads.outcomes["diagnoses", "succeeded"] += 1
        elif lasting := problems & self._lasting_problems():
            self.workloads.record.broke(Promise.DIAGNOSED, f"doctor at {servers[0]}", f"Healthy despite {min(lasting)}")

    def _lasting_problems(self) -> set[str]:
        sick = [name for name, since in list(self._stage.sick_servers.items()) if time.monotonic() - since > NOTICED_S]
        return {f"the sick server {name}" for name in sick} | self.workloads.lasting_violations(NOTICED_S)
