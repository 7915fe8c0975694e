"""A Nomad job with an Envoy sidecar goes through a live migration, beside a host that still uses Consul's proxy.

Consul 1.8.7 speaks only xDS v2, which Envoy has dropped. So the other host runs Consul's built-in proxy, and the job's
Envoy can connect to Consul but gets no configuration from it.

The test runs this module as a program, in private namespaces with no route out.
"""

import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.programs.migration.clusters import ConsulCluster, RostraCluster
from tests.programs.migration.hosts import HTTP_PORT, HTTPS_PORT, Connection, Host, Hosts, wait_until
from tests.programs.migration.procedure import Operator
from tests.programs.migration.programs import NOMAD_PORT, UPSTREAM_PORT, MeshService
from tests.programs.migration.record import Record
from tests.programs.nomad import (
    AUTH_METHOD,
    CNI_PLUGINS,
    CONTAINED,
    ENVOY,
    IPTABLES,
    NOMAD,
    PREPARE,
    SECOND,
    client_commands,
    client_config,
    envoy_task,
    task,
)
from tests.programs.site import grant, needs
from tests.support.isolation import in_namespace, require_namespaces
from tests.support.processes import REPO, Processes, die_with_parent, send
from tests.support.real_consul import needs_consul

pytestmark = [
    pytest.mark.programs,
    pytest.mark.long,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("nft"), reason="needs root and nftables"),
    needs_consul,
    needs("bin/nomad", f"{CNI_PLUGINS}/bridge", IPTABLES, ENVOY),
]

MODULE = "tests.programs.test_nomad_migration"
GRPC_PORT = 8502
APP_PORT = 7001
APP = f"""
import socketserver
class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        for _ in self.rfile:
            self.wfile.write(b"shop\\n")
socketserver.ThreadingTCPServer(("127.0.0.1", {APP_PORT}), Handler).serve_forever()
"""
FROM_AGENT = (
    f"-from=127.0.0.1:{HTTP_PORT}",
    "-from-token-file=consul.token",
    "-from-config=consul.d",
    "-out=rostra.d/from-consul.json",
)


@pytest.mark.parametrize("form", ["redirect", "own-ports"])
def test_job_on_a_moved_host_calls_and_is_called_by_a_host_that_has_not_moved(form):
    done = subprocess.run([sys.executable, "-m", MODULE, form], cwd=REPO, check=False, preexec_fn=die_with_parent)

    assert done.returncode == 0, f"see the output, and the process logs in build/migration/nomad-{form}"


def call_upstream(network: str) -> str:
    """Return the name of the service that responds at the upstream's port, or "" if the connection is closed."""
    connection = in_namespace(network, lambda: socket.create_connection(("127.0.0.1", UPSTREAM_PORT), 15))
    with connection, connection.makefile() as lines, suppress(ConnectionError):
        connection.sendall(b"\n")
        return lines.readline().strip()
    return ""


def require_response(network: str, upstream: str) -> None:
    assert call_upstream(network) == upstream


class NomadNode:
    """A Nomad agent with workload identities. Its job `shop` has an Envoy sidecar with the upstream `stock`."""

    def __init__(self, consul: ConsulCluster, host: Host, ca_file: str) -> None:
        self._host = host
        config = client_config("eth0") | {
            "bind_addr": host.address,
            "disable_update_check": True,
            "server": {"enabled": True, "bootstrap_expect": 1, "heartbeat_grace": "10m"},
        }
        config["consul"] = {
            "address": f"127.0.0.1:{HTTPS_PORT}",
            "grpc_address": f"127.0.0.1:{GRPC_PORT}",
            "ssl": True,
            "ca_file": ca_file,
            "grpc_ca_file": ca_file,
            "token": consul.token(
                agent_prefix=grant("read"), node_prefix=grant("write"), service_prefix=grant("write")
            ),
            "service_identity": {"aud": ["consul.io"], "ttl": "1h"},
            "timeout": "60s",
        }
        path = f"PATH={client_commands(host.directory)}:{host.processes.env['PATH']}"
        file = host.write("nomad.json", config)
        host.start("nomad", *CONTAINED, PREPARE, "sh", "env", path, NOMAD, "agent", f"-config={file}")
        wait_until("Nomad is ready", lambda: self._ask("GET", "nodes")[0]["Status"] == "ready")
        self._node = f"node/{self._ask('GET', 'nodes')[0]['ID']}"
        method = {
            "JWKSURL": f"http://{host.address}:{NOMAD_PORT}/.well-known/jwks.json",
            "BoundAudiences": ["consul.io"],
            "ClaimMappings": {"nomad_service": "nomad_service"},
        }
        consul.ask("PUT", "acl/auth-method", {"Name": AUTH_METHOD, "Type": "jwt", "Config": method})
        rule = {"AuthMethod": AUTH_METHOD, "BindType": "service", "BindName": "${value.nomad_service}"}
        consul.ask("PUT", "acl/binding-rule", rule)

    def submit(self) -> None:
        proxy = {"Upstreams": [{"DestinationName": "stock", "LocalBindPort": UPSTREAM_PORT}]}
        connect = {"SidecarService": {"Proxy": proxy}, "SidecarTask": envoy_task()}
        group = {
            "Name": "shop",
            "Networks": [{"Mode": "bridge"}],
            "Services": [{"Name": "shop", "PortLabel": str(APP_PORT), "Connect": connect}],
            "Tasks": [task(sys.executable, "-c", APP)],
        }
        self._ask("PUT", "jobs", {"Job": {"ID": "shop", "TaskGroups": [group]}})

    @contextmanager
    def drained(self) -> Iterator[None]:
        self._ask("PUT", f"{self._node}/drain", {"DrainSpec": {"Deadline": -SECOND}})
        wait_until("the job has stopped", lambda: all(one["ClientStatus"] == "complete" for one in self._allocations()))
        yield
        self._ask("PUT", f"{self._node}/drain", {"MarkEligible": True})
        wait_until("the job runs again", self.allocation)

    def allocation(self) -> str:
        """Return the ID of the running allocation. Raises AssertionError if there is none, or a task has restarted."""
        latest = max(self._allocations(), key=lambda one: one["CreateIndex"], default={})
        tasks = (latest.get("TaskStates") or {}).values()
        events = [event["DisplayMessage"] for one in tasks for event in one["Events"] or ()]
        assert [(one["State"], one["Restarts"]) for one in tasks] == [("running", 0)] * 2, events
        return latest["ID"]

    def network(self) -> str:
        """Return the name of the job's network namespace, which Nomad has created in its private /run."""
        allocation = self.allocation()
        link = Path("/run/netns", allocation)
        if not link.is_symlink():
            link.symlink_to(f"/proc/{self._host.programs['nomad'].pid}/root{link}")
        return allocation

    def _allocations(self) -> list[dict[str, Any]]:
        return self._ask("GET", "job/shop/allocations")

    def _ask(self, method: str, path: str, body: Any = None) -> Any:
        with closing(Connection(self._host, NOMAD_PORT, {}, self._host.address)) as connection:
            return connection.call(method, path, body)


class Migration:
    def __init__(self, processes: Processes, form: str) -> None:
        self._form = form
        self._record = Record()
        hosts = Hosts(processes, servers=1, clients=1)
        self._other, self._host = hosts.all
        self._host.write("consul.d/grpc.json", {"ports": {"grpc": GRPC_PORT}})
        self._consul = consul = ConsulCluster(hosts)
        self._rostra = RostraCluster(hosts)
        consul.start_clients()
        self._stock = MeshService(consul, self._other, "stock", upstream="shop")
        intention = {"SourceName": "shop", "DestinationName": "stock", "SourceType": "consul", "Action": "allow"}
        consul.ask("POST", "connect/intentions", intention)
        self._nomad = NomadNode(consul, self._host, hosts.tls_files["ca_file"])
        self._nomad.submit()
        wait_until("Rostra is healthy", self._rostra.is_healthy)
        self._operator = Operator(self._record, hosts, self._rostra)

    def run(self) -> None:
        self._move_before_the_cut_over()
        self._operator.front(self._other)
        self._operator.move("cut-over")
        self._check_calls("after the cut-over")
        self._move_back_and_forth()
        self._host.run("nft", "flush ruleset")
        self._check_intentions("after a firewall flush")
        self._host.programs["rostra"].kill_tree()
        self._rostra.start(self._host)
        self._operator.await_readiness()
        self._check_intentions("after a restart of Rostra's agent")
        self._finalize()

    def _move_before_the_cut_over(self) -> None:
        self._operator.share_root()
        self._operator.follow()
        self._operator.front(self._host)
        if self._form == "own-ports":
            self._own_ports()
        self._await_envoy_at_consul()
        assert "drain" in self._migrate(self._host, "grpc", status=1)
        with self._nomad.drained():
            self._migrate(self._host, "grpc")
        self._check_calls("while the other host uses only Consul")

    def _own_ports(self) -> None:
        wait_until("the job runs", self._nomad.allocation)
        self._migrate(self._host, "own-ports", "-from-config=consul.d")
        self._host.programs["consul"].kill_tree()
        self._consul.start(self._host)
        wait_until("Rostra's agent has the ports", lambda: self._rostra.ask("GET", "agent/migration")["OwnsPorts"])
        self._migrate(self._host, "own-ports", "-from-config=consul.d")
        assert "dnat" not in self._host.run("nft", "list ruleset")

    def _move_back_and_forth(self) -> None:
        self._operator.move_sidecar(self._stock)
        assert "drain" in self._migrate(self._host, "grpc", "-undo", status=1)
        with self._nomad.drained():
            self._migrate(self._host, "grpc", "-undo")
            assert "rostra migrate grpc" in self._migrate(self._host, "finalize", status=2)
        self._await_envoy_at_consul()
        wait_until("the sidecar is reported", lambda: self._nomad.allocation() in str(self._operator.status()["Hosts"]))
        assert self._nomad.allocation() in self._migrate(self._host, "finalize", status=2)
        for host in (self._host, self._other):
            assert self._nomad.allocation() in self._migrate(host, "retire", *FROM_AGENT, "-preview", status=1)
        with self._nomad.drained():
            self._migrate(self._host, "grpc")
            self._operator.front(self._host)  # must leave the gRPC port with Rostra
        self._check_calls("after moving again")

    def _finalize(self) -> None:
        allocation = self._nomad.allocation()
        for network, upstream in ((self._nomad.network(), "stock"), (self._other.name, "shop")):
            self._record.repeat(f"call {upstream}", self._host, 0.1, partial(require_response, network, upstream))
        self._operator.finalize()
        wait_until("the host knows the phase", lambda: self._rostra.ask("GET", "agent/migration")["Final"])
        assert "is final" in self._migrate(self._host, "grpc", "-undo", status=1)
        for host in (self._host, self._other):
            self._operator.retire(host)
            self._record.await_progress()
        self._record.stop()
        print(self._record.table())
        assert not self._record.violations + self._record.failures()
        self._check_intentions("after retiring both hosts")
        assert self._nomad.allocation() == allocation
        with self._nomad.drained():
            wait_until("the job is deregistered", lambda: not self._rostra.ask("GET", "catalog/connect/shop"))
        self._check_calls("of a new allocation")

    def _await_envoy_at_consul(self) -> None:
        wait_until("the job runs", self._nomad.allocation)
        listed = ("ss", "-Htnp", "state", "established", f"sport = :{GRPC_PORT}")
        wait_until("Envoy is connected to Consul", lambda: '"consul"' in self._host.run(*listed))

    def _check_intentions(self, when: str) -> None:
        """Check that the job's Envoy still gets updates."""
        intention = "connect/intentions/exact?source=stock&destination=shop"
        self._check_calls(when)
        self._rostra.ask("PUT", intention, {"Action": "deny"})
        wait_until(f"shop denies stock {when}", lambda: call_upstream(self._other.name) == "")
        self._rostra.ask("PUT", intention, {"Action": "allow"})
        wait_until(f"shop allows stock {when}", lambda: call_upstream(self._other.name) == "shop")

    def _check_calls(self, when: str) -> None:
        wait_until(f"shop calls stock {when}", lambda: call_upstream(self._nomad.network()) == "stock")
        wait_until(f"stock calls shop {when}", lambda: call_upstream(self._other.name) == "shop")
        self._record.say(f"calls {when} pass in both directions")

    def _migrate(self, host: Host, *words: str, status: int = 0) -> str:
        done = self._rostra.attempt(host, "migrate", *words)
        self._record.say(f"{host.name}$ rostra migrate {' '.join(words)}\n{done.out}{done.err}")
        assert done.status == status
        return done.out + done.err


def main(form: str) -> None:
    require_namespaces(MODULE)
    processes = Processes()
    try:
        Migration(processes, form).run()
    finally:
        logs = Path("build/migration", f"nomad-{form}")
        logs.mkdir(parents=True, exist_ok=True)
        for log in (*processes.directory.glob("*.log"), *processes.directory.glob("*/*.log")):
            shutil.copy(log, logs / "-".join(log.relative_to(processes.directory).parts))
        for pid in processes.left():
            send(pid, signal.SIGKILL)
        processes.close()


if __name__ == "__main__":
    main(sys.argv[1])
