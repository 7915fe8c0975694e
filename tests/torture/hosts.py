"""The cluster under test: real `rostra agent` processes, each on its own host, and the faults of a single host.

With a network (`Network`), a host is a namespace that also holds its clients, so a partition does not separate them
from it. Without one, hosts are loopback addresses. If mounting is possible, the last server's data is on its own small
filesystem. Methods block. `Host.busy` is set while a fault uses the host.
"""

import base64
import contextlib
import http.client
import json
import os
import random
import shutil
import signal
import socket
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.support.isolation import enter, in_namespace
from tests.support.network import Network
from tests.support.nodes import AgentNode, agent_flags
from tests.support.processes import (
    ROSTRA,
    Processes,
    die_with_parent,
    eventually,
    new_host,
    send,
)
from tests.support.slow_sync import SlowSync, compiled

SMALL_DISK_MB = 640


@dataclass(frozen=True)
class Answer:
    status: int
    body: bytes
    index: int  # X-Consul-Index, 0 if there is none
    outcome: str = ""  # X-Rostra-Outcome

    @property
    def text(self) -> str:
        return self.body.decode(errors="replace").strip()


class Host(AgentNode):
    """An agent of the cluster, and the faults of its host."""

    def __init__(
        self, cluster: TortureCluster, name: str, address: str, is_server: bool, disk: SlowSync | None
    ) -> None:
        self._cluster = cluster
        self.name = name
        self.address = address
        self.is_server = is_server
        self.disk = disk
        self.env = disk.env if disk is not None else {}
        self.data_dir = cluster.directory / name
        self.namespace = name if cluster.network is not None else ""
        self.logs: list[Path] = []
        self.busy = False
        self.has_small_disk = False

    # -- its processes

    def start(self) -> None:
        argv = [*self._cluster.program, "agent", *self._cluster.flags(self)]
        self.process = self._cluster.processes.start(argv, env=self.env, preexec_fn=self.before_exec)
        self.logs.append(self.process.log_path)

    def before_exec(self) -> None:
        """Prepare the agent's process, after the fork."""
        if self._cluster.network is not None:
            enter(self._cluster.network.fd(self.name))
        die_with_parent()

    def stop(self) -> None:
        for pid in self.tree():
            send(pid, signal.SIGSTOP)

    def go_on(self) -> None:
        for pid in self.tree():
            send(pid, signal.SIGCONT)

    def is_up(self) -> bool:
        """Return whether the agent and any server process respond. Raises AssertionError if the agent exited."""
        assert self.process is not None
        assert self.process.popen.poll() is None, f"{self.name} ended with {self.process.popen.returncode}"
        if self.ask("GET", "/v1/agent/self", timeout_s=3).status != 200:
            return False
        return not self.is_server or (
            self.server_pid() > 0 and self.ask("GET", "/v1/kv/up?stale", timeout_s=3).status in (200, 404)
        )

    def wait_up(self, within_s: float = 40.0) -> None:
        eventually(f"{self.name} is up", self.is_up, within_s)

    def said(self, since: int = 0) -> str:
        """Return the output, from log number `since` on."""
        return "".join(path.read_text(errors="replace") for path in self.logs[since:])

    # -- asking it

    def socket(self) -> socket.socket:
        """Return an unconnected socket for the host's HTTP port."""
        return in_namespace(self.namespace, socket.socket)

    def ask(self, method: str, path: str, body: object = None, *, timeout_s: float = 10.0) -> Answer:
        """Send a request over a new connection. Raises OSError or HTTPException."""
        answer = self.request(method, path, body, timeout_s=timeout_s)
        return Answer(answer.status, answer.body, int(answer.headers.get("X-Consul-Index") or 0))

    def get(self, path: str, *, timeout_s: float = 10.0) -> Any:
        answer = self.ask("GET", path, timeout_s=timeout_s)
        assert answer.status == 200, f"GET {path} at {self.name}: {answer.status} {answer.text[:200]}"
        return json.loads(answer.body)

    def gauges(self) -> dict[str, float]:
        """Return the server's Raft metrics, by the last part of their names."""
        found = self.get("/v1/agent/metrics", timeout_s=3.0)
        rows = [*found["Gauges"], *(row | {"Value": row["Sum"]} for row in found["Counters"])]
        return {row["Name"].rpartition(".")[2]: row["Value"] for row in rows if ".server.raft." in row["Name"]}

    # -- its disk

    def mount_small_disk(self) -> None:
        self.data_dir.mkdir()
        _mount("-t", "tmpfs", "-o", f"size={SMALL_DISK_MB}m,mode=0700", "tmpfs", str(self.data_dir))
        self.has_small_disk = True

    def fill_disk(self) -> None:
        """Leave no free page on the host's filesystem."""
        assert self.has_small_disk

        def has_shrunk() -> bool:
            at = os.statvfs(self.data_dir)
            used_kb = (at.f_blocks - at.f_bfree) * at.f_frsize // 1024
            with contextlib.suppress(subprocess.CalledProcessError):  # the host has written more since
                _mount("-o", f"remount,size={used_kb}k", str(self.data_dir))
                return True
            return False

        eventually("the disk is full", has_shrunk)

    def wipe(self) -> None:
        """Delete the host's data, as if its disk was replaced."""
        for path in self.data_dir.iterdir():
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()

    def free_disk(self) -> None:
        _mount("-o", f"remount,size={SMALL_DISK_MB}m", str(self.data_dir))


def _mount(*words: str) -> None:
    subprocess.run(["mount", *words], check=True, capture_output=True, timeout=10)


class TortureCluster:
    """`servers` servers s1… and `clients` client agents c1…"""

    program: Sequence[str] = ROSTRA

    def __init__(self, processes: Processes, *, servers: int, clients: int, with_network: bool) -> None:
        self.processes = processes
        self.expect = servers
        self.directory = Path(processes.directory) / f"of-{servers}"
        self.directory.mkdir()
        names = [f"s{i + 1}" for i in range(servers)] + [f"c{i + 1}" for i in range(clients)]
        self.network = Network(names) if with_network else None
        self._secret = base64.b64encode(os.urandom(32)).decode()
        library = compiled(self.directory)
        self.hosts: dict[str, Host] = {}
        for name in names:
            address = self.network.addresses[name] if self.network is not None else new_host()
            disk = SlowSync(library, self.directory / f"{name}.disk") if library is not None else None
            self.hosts[name] = Host(self, name, address, name.startswith("s"), disk)
        if with_network:
            self.servers[-1].mount_small_disk()

    def flags(self, host: Host) -> list[str]:
        flags = agent_flags(host.name, host.address, host.data_dir, [server.address for server in self.servers])
        flags.append(f"-encrypt={self._secret}")
        return [*flags, "-server", f"-bootstrap-expect={self.expect}"] if host.is_server else flags

    @property
    def servers(self) -> list[Host]:
        return [host for host in self.hosts.values() if host.is_server]

    @property
    def clients(self) -> list[Host]:
        return [host for host in self.hosts.values() if not host.is_server]

    def start(self) -> None:
        for host in self.hosts.values():
            host.start()
        for host in self.hosts.values():
            host.wait_up()
        self.wait_settled(30)

    def wait_settled(self, within_s: float) -> None:
        """Wait until all agree on the leader, and a write through every agent succeeds."""

        def settled() -> bool:
            assert self.leader() is not None
            for host in self.hosts.values():
                answer = host.ask("PUT", f"/v1/kv/settled/{host.name}", os.urandom(8).hex().encode())
                assert answer.status == 200, f"{host.name}: {answer.status} {answer.text}"
                assert answer.text == "true", f"{host.name}: {answer.status} {answer.text}"
            return True

        eventually("the cluster works", settled, within_s)

    def leader(self, among: Sequence[Host] = ()) -> Host | None:
        """Return the leader that all responding servers name, or None if there is none or they disagree."""
        named = set()
        for host in among or self.servers:
            try:
                named.add(json.loads(host.ask("GET", "/v1/status/leader", timeout_s=1.0).body))
            except OSError, http.client.HTTPException, ValueError:
                continue
        named.discard("")
        if len(named) != 1:
            return None
        address = named.pop().rpartition(":")[0]
        return next((host for host in self.servers if host.address == address), None)

    def some_leader(self, rng: random.Random) -> Host | None:
        """Return the leader according to a random server, whose view may be newer or older than the others'."""
        servers = [host for host in self.servers if not host.busy]
        return self.leader([rng.choice(servers)]) if servers else None

    def close(self) -> None:
        for host in self.hosts.values():
            host.go_on()
            if host.process is not None:
                host.kill()
            if host.has_small_disk:
                subprocess.run(["umount", "-l", str(host.data_dir)], check=False, timeout=10)
        if self.network is not None:
            self.network.close()
