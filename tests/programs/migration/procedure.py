"""The operator's commands, as docs/get-started/migrate.md gives them."""

import json
from functools import partial
from typing import Any

from tests.programs.migration.clusters import RostraCluster
from tests.programs.migration.hosts import HTTP_PORT, HTTPS_PORT, Host, Hosts, wait_until
from tests.programs.migration.programs import MeshService
from tests.programs.migration.record import Record

BLOCKED = 2  # the exit status of a command that has changed nothing
ATTEMPTS = 20
#: For each command that changes the home: the phase in which it holds writes, and the phase that it leads to.
MOVES = {"cut-over": ("cutting-over", "writing-behind"), "go-back": ("going-back", "following")}


class Operator:
    def __init__(self, record: Record, hosts: Hosts, rostra: RostraCluster) -> None:
        self._record = record
        self._hosts = hosts
        self._rostra = rostra
        self._desk = hosts.clients[0]  # where the commands for the whole cluster run
        addresses = ",".join(f"https://{server.address}:{HTTPS_PORT}" for server in hosts.servers)
        token = "-from-token-file=consul.token"
        self._from_servers = [f"-from={addresses}", token, f"-from-ca-file={hosts.tls_files['ca_file']}"]
        files = ["-from-config=consul.d", "-out=rostra.d/from-consul.json"]
        self._from_agent = [f"-from=127.0.0.1:{HTTP_PORT}", token, *files]
        #: How long each change of the home held writes.
        self.holds_s: list[float] = []
        #: Hosts with only Consul. The status may say that they are not fronted.
        self.old_hosts: list[Host] = []

    def _attempt(self, host: Host, *words: str) -> tuple[bool, str]:
        """Run `rostra migrate`, which may be blocked but must not fail. Return whether it is done, and its output."""
        done = self._rostra.attempt(host, "migrate", *words)
        transcript = f"{host.name}$ rostra migrate {' '.join(words)}\n{done.out}{done.err}[exit {done.status}]\n"
        with (host.processes.directory / "commands.log").open("a") as log:
            log.write(transcript)
        assert done.status in (0, BLOCKED), transcript
        return done.status == 0, done.out

    def _run(self, host: Host, *words: str) -> str:
        """Run `rostra migrate` until it is no longer blocked, and return its output."""
        for _ in range(ATTEMPTS):
            is_done, output = self._attempt(host, *words)
            if is_done:
                return output
            self._record.say(f"    repeating {words[0]}: {' '.join(output.split()):.600}")
            self.await_readiness()
        raise AssertionError(f"{words[0]} was blocked {ATTEMPTS} times")

    def status(self) -> dict[str, Any]:
        return self._rostra.ask("GET", "operator/migration")

    def await_readiness(self) -> None:
        def has_no_problems() -> bool:
            status = self.status()
            expected = tuple(f"host {host.name} is not fronted" for host in self.old_hosts)
            assert all(problem.startswith(expected) for problem in status["Problems"]), status["Problems"]
            return status["Phase"] not in [holding for holding, _ in MOVES.values()]

        wait_until("the migration has no problems", has_no_problems)

    def share_root(self) -> None:
        self._run(self._desk, "share-root", *self._from_servers)

    def follow(self) -> None:
        self._run(self._desk, "follow", *self._from_servers)

    def attach(self, host: Host) -> None:
        self._run(host, "attach", *self._from_agent)

    def front(self, host: Host) -> None:
        """Front a host. A write that is sent just as its connection is closed may fail."""
        writers = [one for one in self._record.activities if one.is_write and one.host is host]
        with self._record.outage(writers):
            self._run(host, "front", *self._from_agent)

    def own_ports(self, host: Host) -> None:
        self._run(host, "own-ports", "-from-config=consul.d")

    def undo_front(self, host: Host) -> None:
        self._run(host, "front", "-undo")

    def move_sidecar(self, service: MeshService) -> None:
        self._run(service.host, "sidecar", f"-stop=kill {service.host.programs['proxy'].pid}", service.name)

    def check_cut_over_is_blocked_by(self, host: Host) -> None:
        is_done, output = self._attempt(self._desk, "cut-over")
        assert not is_done, output
        assert host.name in output
        assert self.status()["Phase"] == "following"

    def move(self, command: str) -> None:
        """Run `cut-over` or `go-back`. If it undoes itself, run it again."""
        self.await_readiness()
        self._record.is_going_back = command == "go-back"
        result = json.loads(self._run(self._desk, command, "-format=json"))
        assert result["Phase"] == MOVES[command][1], result
        if result["Changed"]:
            self.holds_s.append(result["HeldSeconds"])
            self._record.say(f"    {command} held writes for {result['HeldSeconds']:.2f} s")

    def check_way_back(self) -> None:
        self._run(self._desk, "go-back", "-preview")

    def finalize(self) -> None:
        for host in self._hosts.all:
            self._run(host, "retire", *self._from_agent, "-preview")
        self._run(self._desk, "finalize")

    def retire(self, host: Host) -> None:
        self._run(host, "retire", *self._from_agent)
        host.programs["consul"].wait(10)
        assert "dnat" not in self._hosts.network.nft(host.name, "list ruleset")

    def active_root(self) -> str:
        return wait_until("the mesh roots", partial(self._rostra.ask, "GET", "connect/ca/roots"))["ActiveRootID"]
