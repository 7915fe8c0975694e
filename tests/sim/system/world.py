"""The simulated sites, what the oracles know about them, and the record of a run."""

import base64
import hashlib
import itertools
import math
import random
import re
import traceback
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from tests.sim.system.client import BROKEN, TIMED_OUT
from tests.sim.system.hosts import Host
from tests.sim.system.kernel import sockets
from tests.sim.system.kernel.disks import SYNC_S
from tests.sim.system.kernel.network import network
from tests.sim.system.kernel.scheduler import Machine, Process, kernel, sleep
from tests.sim.system.plan import Plan
from tests.sim.system.units import Unit
from tests.support.generated.requests import MANAGEMENT_TOKEN, Response

PRIMARY = "dc1"
SECONDARY = "dc2"
SERVER_PORT = 8300
#: What the oracles check, besides the promises of `tests/torture/promises.py`.
DEFECT = "No process logs an internal error or crashes"
REGISTERED = "A service whose checks never failed stays registered"
SERVERS_DECIDE = "No agent is less strict than its servers"
PROGRESS = "The workloads make progress"
#: The line of the timeline after which the events begin.
STARTED = "everything works"

_SERVER_ACLS = {"acl.enabled": True, "acl.default_policy": "deny"}
#: What a client's files may say instead.
_CLIENT_ACLS = (
    _SERVER_ACLS,
    {},
    {"acl.enabled": True},
    {"acl.enabled": False},
    {"acl.enabled": True, "acl.default_policy": "allow"},
)
_TROUBLE_CHECK_S = 0.2


@dataclass
class Violation:
    rule: str
    at_s: float
    detail: str


@dataclass
class Hold:
    host: Host
    session: str
    key: str
    site: str


@dataclass
class Record:
    """All that leaves the process of a run."""

    seed: int
    violation: Violation | None = None
    #: Events, exits, lock holders and the product's warnings, each with its time.
    timeline: list[tuple[float, str]] = field(default_factory=list)
    #: By section and name, such as ("route", "GET /v1/kv/{key}") or ("excused", "released by another client").
    counts: Counter[tuple[str, str]] = field(default_factory=Counter)
    digest: str = ""
    simulated_s: float = 0.0
    cpu_s: float = 0.0


class World:
    def __init__(self, plan: Plan, directory: Path, trace: Callable[[str], None] | None) -> None:
        self.plan = plan
        self.record = Record(plan.seed)
        self._trace = trace
        self._directory = str(directory)
        names = [(f"s{n}", PRIMARY) for n in range(1, plan.servers + 1)] + [("c1", PRIMARY), ("c2", PRIMARY)]
        names += [("s9", SECONDARY)] if plan.has_secondary else []
        self.hosts = [
            Host(name, f"10.0.0.{number}", site, directory, self._report_unit, self.trace)
            for number, (name, site) in enumerate(names, 1)
        ]
        self.by_name = {host.name: host for host in self.hosts}
        self.primary = [host for host in self.hosts if host.site == PRIMARY]
        self.operator = Process(Machine("operator", "10.0.0.99", PRIMARY), "operator")
        network.machines["10.0.0.99"] = self.operator.machine
        #: What the product's log says about the servers.
        self.leaders: dict[str, Host] = {}
        self.elected_at = -math.inf
        self.removed_servers: set[str] = set()
        #: By the name of a session or a key: when an operator's action last named it.
        self.touched_at: dict[str, float] = {}
        #: It is odd while a restore may be in progress. Only what happened within one even epoch can be judged.
        self.epoch = 0
        self.restored_at = -math.inf
        self._restores = 0
        #: By site: the operator's snapshots, each with its time.
        self.backups: dict[str, list[tuple[float, bytes]]] = {PRIMARY: [], SECONDARY: []}
        #: Whether a recovery or a rebuild is in progress, and whether it has begun to remove servers.
        self.is_repairing = False
        self.lacks_servers = False
        #: Why nothing that needs a working cluster is judged from now on, or "".
        self.reshaped_by = ""
        #: By key: the latest hold of each lock.
        self.holds: dict[str, Hold] = {}
        #: The latest time at which the last event ends, and whether it has ended.
        self.calm_at = math.inf
        self.is_calm = False
        #: The hosts whose agent has had a response of a server.
        self.connected_hosts: set[Host] = set()
        self.on_next_log: list[Callable[[], None]] = []
        for host in self.hosts:
            host.configure(self._base_settings(host))
        kernel.on_crash = lambda process, trace: self.violate(DEFECT, f"{process} crashed: {trace}")
        self._note_trouble()

    def servers(self, site: str = PRIMARY) -> list[Host]:
        return [host for host in self.hosts if host.is_server and host.site == site]

    def longest_s(self, key: str, default_s: float) -> float:
        """Return the longest value that any host has for a duration."""
        return max(default_s, *(float(host.settings.get(key, "0s").removesuffix("s")) for host in self.hosts))

    def rng(self, *names: object) -> random.Random:
        """Return a random source of its own, so that removing an event changes no other choice."""
        return random.Random(f"{self.plan.seed} {names}")

    # -- older states

    def recovery_key(self, site: str) -> Path:
        return Path(self._directory, f"{site}.key")

    def begin_restore(self) -> None:
        self._restores += 1
        self.epoch |= 1
        self.restored_at = math.inf

    def end_restore(self, response: Response | None) -> None:
        """End the epoch of a restore. One without a clear outcome may still apply, until the cluster has worked."""
        if response is not None and response.status in (BROKEN, TIMED_OUT, 500):
            began = kernel.now
            while kernel.now < began + 30 or any(host.troubled_at > kernel.now - 15 for host in self.servers()):
                sleep(1)
        self._restores -= 1
        if not self._restores:
            self.epoch += 1
            self.restored_at = kernel.now

    # -- the record

    def note(self, text: str, at_s: float | None = None) -> None:
        self.record.timeline.append((kernel.now if at_s is None else at_s, text))
        self.trace(text)

    def trace(self, text: str) -> None:
        if self._trace is not None:
            self._trace(f"{kernel.now:8.3f}  {text}")

    def count(self, section: str, name: str) -> None:
        self.record.counts[section, name] += 1

    def violate(self, rule: str, detail: str, *, excuse: str = "") -> None:
        """End the run with a violation, or only count it if it has an excuse."""
        if self.plan.known and re.search(self.plan.known, f"{rule}: {detail}"):
            excuse = "known"
        if excuse:
            self.count("excused", excuse)
            self.trace(f"excused ({excuse}): {detail}")
        elif self.record.violation is None:
            self.record.violation = Violation(rule, kernel.now, detail)
            kernel.is_stopped = True

    def log(self, level: str, event: str, fields: Mapping[str, object]) -> None:
        """Take a line of the running process's log."""
        process = kernel.process
        event = event.replace(self._directory, "")  # its name differs between runs
        self.count("log", f"{event}: {fields['problem']}" if "problem" in fields else event)
        if event == "refused a request":  # the probes with deleted tokens
            return
        kernel.digest.update(f"{kernel.now} {process} {event}".encode())
        values = " ".join(f"{name}={value}" for name, value in fields.items() if name != "exc_info")
        line = f"{process}: {event}: {values}".replace(self._directory, "")[:400]
        error = fields.get("exc_info")
        if event == "internal error" or (error and level == "err"):
            trace = "".join(traceback.format_exception(error)[-6:]) if isinstance(error, BaseException) else ""
            self.violate(DEFECT, f"{line}\n{trace}", excuse="disk error" if self._has_disk_error(process) else "")
        if level in ("warn", "err") or event == "leadership":
            self.note(line)
            waiting = self.on_next_log
            self.on_next_log = []
            for callback in waiting:
                callback()
        else:
            self.trace(line)
        self._learn(process.machine, event, values)

    # -- who must be served

    def is_spared(self, host: Host, since: float) -> bool:
        """Return whether nothing has touched the host or its path to a healthy majority since that time."""
        return host.troubled_at < since and not self.reshaped_by and self._is_well(host)

    def excuse_by_setting(self, failure: str) -> str:
        """Return the excuse for a failure that a drawn setting asks for, or ""."""
        keys = [key for host in self.hosts for key in host.settings if key in failure]
        return "a configured rate limit" if failure.startswith("429") and keys else ""

    def excuse(self, host: Host, for_s: float = 0.0) -> None:
        host.excused_until = max(host.excused_until, kernel.now + for_s)
        host.troubled_at = kernel.now

    def server_of(self, host: Host) -> Host | None:
        """Return the server to which the host's agent has most recently sent something."""
        endpoints = [sockets.endpoint_of(fd) for fd in sockets.descriptors_of(host.agent.process)]
        to_servers = [one for one in endpoints if one.peer and one.peer_name and one.peer_name[1] == SERVER_PORT]
        if to_servers:
            return max(to_servers, key=lambda endpoint: endpoint.last_sent_at).peer.machine
        return host if host.is_server else None

    def is_healthy_server(self, host: Host) -> bool:
        disk = host.disk
        has_good_disk = not disk.hangs and not disk.errors and disk.sync_s <= SYNC_S
        return host.server.is_working and has_good_disk and _is_sound(host) and host.name not in self.removed_servers

    def _is_well(self, host: Host) -> bool:
        if not host.agent.is_working or not _is_sound(host) or kernel.now < host.excused_until or self.lacks_servers:
            return False
        return self._reaches_majority(host, host.site) and (host.site == PRIMARY or self._reaches_all_primary(host))

    def _reaches_all_primary(self, host: Host) -> bool:
        """A link is one connection to one server, so it is judged only while it could use any of them."""
        return all(self.is_healthy_server(server) and _are_connected(host, server) for server in self.servers())

    def _reaches_majority(self, host: Host, site: str) -> bool:
        servers = self.servers(site)
        healthy = [server for server in servers if self.is_healthy_server(server)]
        return any(
            all(_are_connected(*pair) for pair in itertools.combinations(majority, 2))
            and any(_are_connected(host, server) for server in majority)
            for majority in itertools.combinations(healthy, len(servers) // 2 + 1)
        )

    def _note_trouble(self) -> None:
        for host in self.hosts:
            if not self._is_well(host):
                host.troubled_at = kernel.now + _TROUBLE_CHECK_S
            others = [other for other in self.hosts if other is not host]
            if any(network.reaches(host, other) or network.reaches(other, host) for other in others):
                host.reachable_at = kernel.now
        kernel.after(_TROUBLE_CHECK_S, self._note_trouble)

    def _has_disk_error(self, process: Process) -> bool:
        return process.machine.disk is not None and process.machine.disk.errors > 0

    def _learn(self, host: Machine, event: str, values: str) -> None:
        name = (re.search(r"(?:name|server|node)=(\w+)", values) or ["", ""])[1]
        if event == "leadership" and "mine=True" in values:
            self.leaders[host.site] = host
            self.elected_at = kernel.now
        elif event.startswith("autopilot removed a dead server"):
            self.removed_servers.add(name)
        elif event == "removed a server from the cluster":
            self.reshaped_by = "an operator has removed a server"
        elif event == "promoted a server to voter":
            self.removed_servers.discard(name)
        elif event.startswith(("left the cluster", "stopping without having left")) and host.is_server:
            self.reshaped_by = "a server has left, or may have"

    def _report_unit(self, unit: Unit, text: str) -> None:
        self.count("log", f"{unit.name} {text}")
        self.note(f"{unit} {text}")
        if unit.name == "agent":
            self.excuse(unit.machine)

    def _base_settings(self, host: Host) -> dict[str, object]:
        servers = self.servers(host.site)
        settings: dict[str, object] = {
            "retry_join": [server.address for server in servers],
            "encrypt": base64.b64encode(hashlib.sha256(b"simulation").digest()).decode(),
            **(_SERVER_ACLS if host.is_server else self.rng("ACL settings", host).choice(_CLIENT_ACLS)),
            "acl.tokens.default": MANAGEMENT_TOKEN,
        }
        if host.is_server:
            settings["bootstrap_expect"] = len(servers)
        if self.plan.has_secondary:
            settings["primary_datacenter"] = PRIMARY
        if host.site == SECONDARY:
            settings["retry_join_wan"] = [server.address for server in self.servers()]
            settings["acl.tokens.replication"] = MANAGEMENT_TOKEN
        elif host.is_server:
            settings["acl.tokens.initial_management"] = MANAGEMENT_TOKEN
        return settings


def _is_sound(host: Host) -> bool:
    return host.has_address and not host.is_overloaded and host not in network.loss and host not in network.lag_s


def _are_connected(one: Host, other: Host) -> bool:
    return network.reaches(one, other) and network.reaches(other, one)
