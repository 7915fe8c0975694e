"""Migrate a real Consul cluster to Rostra, back, and to Rostra again, while real programs use it.

    python -m tests.programs.migration.run short|full|faults [--logs DIRECTORY]
    python -m tests.programs.migration.run events [--seed N] [--servers 1] [--phases NAME...] [--events NAME...]

Needs root and ROSTRA_CONSUL_BIN. Everything runs in private namespaces with no route out. Exits with 1 if a guarantee
was broken.
"""

import argparse
import random
import shutil
import signal
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.programs.migration.clusters import ConsulCluster, RostraCluster
from tests.programs.migration.events import EVENTS, PHASES, EventfulMigration
from tests.programs.migration.faults import Faults
from tests.programs.migration.hosts import Hosts, wait_until
from tests.programs.migration.procedure import Operator
from tests.programs.migration.programs import MeshService
from tests.programs.migration.record import LIMIT_S, Record
from tests.programs.migration.workload import Workload
from tests.support.isolation import require_namespaces
from tests.support.processes import Processes, send


@dataclass(frozen=True)
class Form:
    servers: int
    clients: int
    keys: int = 200
    sessions: int = 10
    has_time_limits: bool = False
    has_faults: bool = False


FORMS = {
    "short": Form(servers=1, clients=2),
    "full": Form(servers=3, clients=3, keys=20_000, sessions=1_000, has_time_limits=True),
    "faults": Form(servers=3, clients=3, has_faults=True),
}


class Migration:
    def __init__(self, form: Form, processes: Processes, record: Record) -> None:
        self._form = form
        self._record = record
        self._hosts = hosts = Hosts(processes, form.servers, form.clients)
        self._consul = consul = ConsulCluster(hosts)
        with ThreadPoolExecutor(1) as pool:
            starting = pool.submit(RostraCluster, hosts)
            consul.start_clients()
            consul.fill(form.keys, form.sessions)
            record.say("Consul runs")
            self._workload = Workload(record, hosts, consul)
        assert self._workload.bulk_counts() == (form.keys, form.sessions)
        rostra = starting.result()
        wait_until("Rostra is healthy", rostra.is_healthy)
        self._operator = Operator(record, hosts, rostra)
        self._faults = Faults(record, hosts, consul, rostra, self._operator, self._workload)

    def run(self) -> None:
        self._follow()
        # While the home changes, one sidecar is Rostra's and the other is Consul's.
        early, late = self._workload.mesh
        self._move_sidecar(early)
        self._front()
        self._move("cut-over", from_phase="fronted")
        self._workload.deploy("after-cut-over")
        self._go_back()
        with self._step("cut over again"):
            self._operator.move("cut-over")
        self._move_sidecar(late)
        self._finalize()
        self._workload.deploy("after-retiring")
        self._workload.check_data()

    @contextmanager
    def _step(self, name: str) -> Iterator[None]:
        self._record.begin(name)
        yield
        self._workload.check()

    def _follow(self) -> None:
        with self._step("share the mesh root"):
            self._operator.share_root()
        with self._step("follow"):
            self._operator.follow()
            for host in self._hosts.all:
                self._operator.attach(host)

    def _front(self) -> None:
        first, second, *others = self._hosts.clients
        with self._step(f"front {second.name}"):
            self._operator.front(second)
        if self._form.has_faults:
            self._faults.in_phase("partly fronted")
        with self._step("front the other hosts"):
            for host in (*self._hosts.servers, *others):
                self._operator.front(host)
            self._operator.check_cut_over_is_blocked_by(first)
            self._operator.front(first)

    def _move_sidecar(self, service: MeshService) -> None:
        with self._step(f"move the sidecar of {service.name}"), self._record.outage(self._workload.mesh_calls):
            self._operator.move_sidecar(service)

    def _move(self, command: str, from_phase: str) -> None:
        if self._form.has_faults:
            self._faults.in_phase(from_phase)
            self._faults.during(command)
        with self._step(command):
            self._operator.move(command)
        self._workload.check_data()

    def _go_back(self) -> None:
        """Make Consul the home again, and let the host with the locks use Consul directly for a while."""
        first, second = self._hosts.clients[:2]
        assert self._workload.acquires(first, "new-lock")
        self._move("go-back", from_phase="writing-behind")
        self._record.require(not self._workload.acquires(second, "new-lock"), "a lock from Rostra has two holders")
        with self._step(f"undo the front of {first.name}"):
            self._operator.undo_front(first)
        self._workload.check_data()
        with self._step(f"front {first.name} again"):
            self._operator.front(first)

    def _finalize(self) -> None:
        operator = self._operator
        shared_root = operator.active_root()
        for host in operator.status()["Hosts"]:
            self._record.say(f"    {host['Node']} compared {host['Compared']} responses: {host['Differences']} differ")
        with self._step("finalize"):
            operator.finalize()
        if self._form.has_faults:
            self._faults.in_phase("final")
        with self._step("retire Consul's clients"), ThreadPoolExecutor() as pool:
            list(pool.map(operator.retire, self._hosts.clients))
        with self._step("retire Consul's servers"):
            for host in self._hosts.servers:
                operator.retire(host)
            wait_until("the migration has ended", lambda: operator.status()["Phase"] == "none")
            wait_until("the shared mesh root is replaced", lambda: operator.active_root() != shared_root)

    def verdict(self) -> list[str]:
        """Print the results, and return each broken guarantee."""
        record = self._record
        record.stop()
        times_s = {f"longest delay of {one.name}": one.longest_delay_s() for one in self._workload.watchers}
        times_s["longest hold of writes"] = max(self._operator.holds_s, default=0.0)
        print(record.table(), self._workload.summary(), f"{self._faults.count} faults", sep="\n")
        print(*(f"{name}: {seconds:.2f} s" for name, seconds in times_s.items()), sep="\n")
        broken = record.violations + record.failures()
        if self._form.has_time_limits:
            broken += record.slow_calls()
            broken += [f"the {name} exceeds {LIMIT_S:g} s" for name, seconds in times_s.items() if seconds > LIMIT_S]
        return broken


def _end(processes: Processes, logs: Path) -> None:
    """Save the process logs, and kill all programs: a graceful stop would wait for agents that are stopping too."""
    logs.mkdir(parents=True, exist_ok=True)
    for log in (*processes.directory.glob("*.log"), *processes.directory.glob("*/*.log")):
        shutil.copy(log, logs / "-".join(log.relative_to(processes.directory).parts))
    for pid in processes.left():
        send(pid, signal.SIGKILL)
    processes.close()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n\n")[0])
    parser.add_argument("form", choices=[*FORMS, "events"])
    parser.add_argument("--logs", type=Path, help="directory for the process logs (default build/migration/FORM)")
    events = parser.add_argument_group("options of the form `events`")
    events.add_argument("--seed", type=int, default=random.randrange(1_000_000))
    events.add_argument("--servers", type=int, choices=(1, 3), default=3)
    events.add_argument("--phases", nargs="+", choices=PHASES, default=PHASES)
    events.add_argument("--events", nargs="+", choices=EVENTS, default=list(EVENTS))
    arguments = parser.parse_args()
    require_namespaces("tests.programs.migration.run")
    processes = Processes()
    record = Record()
    try:
        if arguments.form == "events":
            migration = EventfulMigration(arguments, processes, record)
        else:
            migration = Migration(FORMS[arguments.form], processes, record)
        try:
            migration.run()
        finally:
            broken = migration.verdict()
            print(*(f"BROKEN: {line}" for line in broken), sep="\n")
    finally:
        record.stop()
        _end(processes, arguments.logs or Path("build/migration", arguments.form))
    return int(bool(broken))


if __name__ == "__main__":
    sys.exit(main())
