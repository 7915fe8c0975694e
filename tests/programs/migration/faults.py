"""Kills either cluster's leader, and cuts off a host: in a settled phase, and while the home changes."""

import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial

from tests.programs.migration.clusters import ROSTRA_PORTS, ConsulCluster, RostraCluster
from tests.programs.migration.hosts import Hosts, wait_until
from tests.programs.migration.procedure import MOVES, Operator
from tests.programs.migration.record import Record
from tests.programs.migration.workload import Workload
from tests.support.network import between
from tests.support.processes import eventually

#: Longer than a hold of writes, and than Rostra needs to fail a node.
CUT_OFF_S = 6.0


class Faults:
    """Calls may fail during a fault. All checks of safety still apply, and no lock may change its holder."""

    def __init__(
        self,
        record: Record,
        hosts: Hosts,
        consul: ConsulCluster,
        rostra: RostraCluster,
        operator: Operator,
        workload: Workload,
    ) -> None:
        self._record = record
        self._hosts = hosts
        self._rostra = rostra
        self._operator = operator
        self._workload = workload
        self._victim = hosts.clients[1]  # has the standbys, and one side of the counter and of the contended lock
        self._faults = {
            "Rostra's leader is killed": partial(self._killed_leader, rostra, "rostra"),
            "Consul's leader is killed": partial(self._killed_leader, consul, "consul"),
            "a host is cut off": self._cut_off,
        }
        self.count = 0

    def in_phase(self, phase: str) -> None:
        for name, fault in self._faults.items():
            with self._trial(f"{phase}: {name}"), fault():
                pass

    def during(self, command: str) -> None:
        """Interrupt `cut-over` or `go-back` with each fault, and return to the phase before it each time."""
        [reverse] = MOVES.keys() - {command}
        for name, fault in self._faults.items():
            with (
                self._trial(f"{MOVES[command][0]}: {name}"),
                ThreadPoolExecutor(1) as pool,
                ExitStack() as recovery,
                self._holding_writes(pool, command),
            ):
                recovery.enter_context(fault())
            self._record.say(f"    the phase is now {self._operator.status()['Phase']}")
            self._operator.move(reverse)
            self._workload.check()

    @contextmanager
    def _trial(self, name: str) -> Iterator[None]:
        self._operator.await_readiness()
        self._record.begin(name)
        with self._record.outage(self._record.activities):
            yield
            wait_until("Rostra is healthy", self._rostra.is_healthy)
            self._operator.await_readiness()
            self._workload.check()
        self.count += 1

    @contextmanager
    def _holding_writes(self, pool: ThreadPoolExecutor, command: str) -> Iterator[None]:
        """Start the command, and keep it from finishing: one host reaches Consul, but not Rostra's servers."""
        nft = partial(self._hosts.network.nft, self._victim.name)
        rule = f"type filter hook output priority 0; tcp dport {ROSTRA_PORTS['server']} drop;"
        self._record.is_going_back = command == "go-back"
        for _ in range(3):
            nft(f"table ip fault {{ chain output {{ {rule} }}; }}")
            request = pool.submit(self._rostra.ask, "PUT", f"operator/migration/{command}", {})
            self._await_hold_or_end(request, MOVES[command][0])
            # On a slow machine, the servers notice the silent host before the command has made its checks.
            if not request.done() or f"host {self._victim.name} does not report" not in str(request.result()):
                break
            nft("delete table ip fault")
            self._operator.await_readiness()
        assert not request.done(), f"{command} ended before the fault: {request.result()}"
        yield
        nft("delete table ip fault")

    def _await_hold_or_end(self, request: Future, phase: str) -> None:
        eventually("writes are held", lambda: request.done() or self._operator.status()["Phase"] == phase)

    @contextmanager
    def _killed_leader(self, cluster: ConsulCluster | RostraCluster, program: str) -> Iterator[None]:
        leader = wait_until("there is a leader", cluster.leader)
        leader.programs[program].kill_tree()
        yield
        wait_until("there is a new leader", lambda: cluster.leader() is not leader)
        cluster.start(leader)
        wait_until("the server is back", lambda: cluster.ask("GET", "catalog/nodes?consistent", host=leader))

    @contextmanager
    def _cut_off(self) -> Iterator[None]:
        pairs = between([self._victim.name], [host.name for host in self._hosts.all if host is not self._victim])
        self._hosts.network.block(pairs)
        yield
        time.sleep(CUT_OFF_S)  # the length of the fault
        self._hosts.network.unblock(pairs)
