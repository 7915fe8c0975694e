"""The light workload of the form `events`. Unlike `workload.py`, it expects hosts to restart, appear and disappear."""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from uuid import uuid4

from dnslib import RCODE, DNSRecord

from tests.programs.migration.hosts import DNS_PORT, Connection, Host, wait_until
from tests.programs.migration.record import Record
from tests.support.processes import descendants, eventually, is_alive
from tests.support.real_consul import CONSUL

#: The time for a change of health to reach DNS. Even on a busy machine, it ends long before any TTL of a copied check.
SPREAD_S = 12


class PlainLock:
    """`consul lock` with its defaults, under a supervisor. A file lock in its program detects any overlap."""

    KEY = "kv/app/leader/.lock"
    PROGRAM = """exec 9>../lock.running
        flock -n 9 || echo "$0 started while $(cat ../lock.holder) ran" >>../lock.overlaps
        echo $0 $$ >../lock.holder
        exec sleep infinity"""

    def __init__(self, directory: Path, token: str) -> None:
        self._directory = directory
        self._hosts: dict[str, Host] = {}
        self.token = token
        (directory / "lock.overlaps").touch()

    def start(self, host: Host) -> None:
        self._hosts[host.name] = host
        host.write("lock.token", self.token)
        program = self.PROGRAM.replace("$0", host.name)
        argv = [CONSUL, "lock", "-token-file=lock.token", "app/leader", program]
        host.start("lock", "sh", "-c", 'while :; do date; "$@"; sleep 2; done', "sh", *argv)

    def command_pids(self, host: Host) -> list[int]:
        """Return the pid of `consul lock`, or of the supervisor's pause."""
        return descendants(host.programs["lock"].pid)[:1]

    def holder(self, *, after_pid: int = 0) -> tuple[Host, int]:
        """Wait for a running program other than `after_pid`, and return its host and pid."""

        def running() -> tuple[Host, int] | None:
            name, pid = (self._directory / "lock.holder").read_text().split()
            return (self._hosts[name], int(pid)) if int(pid) != after_pid and is_alive(int(pid)) else None

        return wait_until("a program runs under the lock", running)

    def overlaps(self) -> list[str]:
        return (self._directory / "lock.overlaps").read_text().splitlines()


class Instance:
    """A service in a file of Consul's agent, with its own token and an HTTP check."""

    def __init__(self, host: Host, kind: str, token: str) -> None:
        self.host = host
        self.name = f"{kind}-{host.name}"
        self.token = token
        self.is_healthy = kind != "broken"
        #: Since when DNS must agree with `is_healthy`.
        self.settled_at = float("inf") if self.is_healthy else 0.0
        server = host.call(partial(ThreadingHTTPServer, ("127.0.0.1", 0), _HealthPage))
        server.instance = self
        self._url = f"http://127.0.0.1:{server.server_port}/"
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.define()

    def define(self, *tags: str) -> None:
        check = {"http": self._url, "interval": "1s", "timeout": "30s"}
        service = {"name": self.name, "port": 80, "tags": tags, "token": self.token, "check": check}
        self.host.write(f"consul.d/{self.name}.json", {"service": service})


class _HealthPage(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        with suppress(ConnectionError):
            self.send_response_only(200 if self.server.instance.is_healthy else 500)
            self.end_headers()


class Discovery:
    """Looks up every instance from several hosts. A wrong response is a violation, even during an outage."""

    def __init__(self, record: Record) -> None:
        self._record = record
        self._reported: set[tuple[str, str]] = set()
        self.instances: list[Instance] = []
        self.observers: list[Host] = []

    def observe(self, host: Host) -> None:
        self.observers.append(host)
        self._record.repeat("DNS", host, 0.4, partial(self._look_up_all, host))

    def _look_up_all(self, host: Host) -> None:
        for instance in self.instances.copy():
            began = time.monotonic()
            is_listed = resolves(instance.name)
            if is_listed != instance.is_healthy and instance.settled_at < began:
                state = "has failed, but is in" if is_listed else "is healthy, but not in"
                report = (self._record.step, f"{instance.name} {state} DNS on {host.name}")
                self._record.require(report in self._reported, report[1])
                self._reported.add(report)

    def expect(self, name: str, is_listed: bool, but: Host | None = None) -> None:
        for host in self.observers:
            if host is not but:
                what = f"{name} {'enters' if is_listed else 'leaves'} DNS on {host.name}"
                eventually(what, partial(host.call, lambda: resolves(name) == is_listed), SPREAD_S, every_s=0.2)

    @contextmanager
    def changing(self, *instances: Instance) -> Iterator[None]:
        """Allow any response for these instances during the block, and then wait for the right one."""
        for instance in instances:
            instance.settled_at = float("inf")
        yield
        for instance in instances:
            self.settle(instance)

    def settle(self, instance: Instance) -> None:
        self.expect(instance.name, instance.is_healthy)
        instance.settled_at = time.monotonic()

    def fail_and_recover(self, *instances: Instance) -> None:
        """Prove that DNS still follows the checks."""
        for is_healthy in (False, True):
            with self.changing(*instances):
                for instance in instances:
                    instance.is_healthy = is_healthy


def resolves(name: str) -> bool:
    response = DNSRecord.parse(DNSRecord.question(f"{name}.service.consul").send("127.0.0.1", DNS_PORT, timeout=10))
    assert response.header.rcode in (RCODE.NOERROR, RCODE.NXDOMAIN), f"{name}: {RCODE[response.header.rcode]}"
    return bool(response.rr)


class Writers:
    """Writes a new key each second on each host, and remembers those that were acknowledged."""

    def __init__(self, record: Record, token: str) -> None:
        self._record = record
        self._token = token
        self._acknowledged: set[str] = set()

    def start(self, host: Host) -> None:
        self._record.repeat("write", host, 1.0, partial(self._write, host.connect(self._token)), is_write=True)

    def _write(self, connection: Connection) -> None:
        key = f"app/written/{uuid4()}"
        assert connection.call("PUT", f"kv/{key}", 1)
        self._acknowledged.add(key)

    def lost(self, host: Host) -> set[str]:
        acknowledged = self._acknowledged.copy()
        return acknowledged - set(host.ask(self._token, "GET", "kv/app/written/?keys&consistent"))
