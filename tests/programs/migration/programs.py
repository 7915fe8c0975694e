"""The real programs that run through the migration. None is reconfigured, and no lock holder is restarted."""

import socket
import sys
from contextlib import closing
from functools import partial
from typing import Any

from tests.programs.migration.clusters import ConsulCluster
from tests.programs.migration.hosts import HTTP_PORT, HTTPS_PORT, Connection, Host, wait_until
from tests.programs.migration.record import Record
from tests.programs.nomad import CONTAINED, NOMAD, PREPARE, SECOND, task
from tests.programs.site import PREFIX, grant
from tests.support import patroni
from tests.support.processes import EchoServer
from tests.support.real_consul import CONSUL

VAULT_PORT = 8200
NOMAD_PORT = 4646
UPSTREAM_PORT = 9191


class VaultPair:
    """An active Vault server and a standby, with Consul as their storage over HTTPS."""

    LOCK = "vault/core/lock"

    def __init__(self, consul: ConsulCluster, hosts: list[Host], ca_file: str) -> None:
        self._hosts = hosts
        token = consul.token(
            key_prefix=grant("write", "vault/"),
            service=grant("write", "vault"),
            session_prefix=grant("write"),
            agent_prefix=grant("read"),
        )
        agent = {"address": f"127.0.0.1:{HTTPS_PORT}", "scheme": "https", "tls_ca_file": ca_file, "token": token}
        for host in hosts:
            config = {
                "storage": {"consul": {**agent, "path": "vault/"}},
                # Vault renews its TTL check only just in time, which fails on a busy machine even with Consul.
                "service_registration": {"consul": {**agent, "check_timeout": "1h"}},
                "listener": [{"tcp": {"address": f"0.0.0.0:{VAULT_PORT}", "tls_disable": True}}],
                "api_addr": f"http://{host.address}:{VAULT_PORT}",
                "disable_mlock": True,
                "disable_cache": True,  # so that each read shows what is stored
            }
            host.start("vault", PREFIX / "bin/vault", "server", "-config", host.write("vault.json", config))
        self._root_token = ""
        self.secrets: list[int] = []
        for host in hosts:
            wait_until("Vault listens", partial(self._ask, host, "GET", "sys/seal-status"))
        keys = self._ask(hosts[0], "PUT", "sys/init", {"secret_shares": 1, "secret_threshold": 1})
        self._root_token = keys["root_token"]
        for host in hosts:
            self._ask(host, "PUT", "sys/unseal", {"key": keys["keys"][0]})
            wait_until("the first Vault server is active", partial(self._ask, hosts[0], "GET", "sys/mounts"))
        self._ask(hosts[0], "PUT", "sys/mounts/secret", {"type": "kv"})

    def _ask(self, host: Host, method: str, path: str, body: Any = None) -> Any:
        with closing(Connection(host, VAULT_PORT, {"X-Vault-Token": self._root_token})) as connection:
            return connection.call(method, path, body)

    def observe(self, record: Record) -> None:
        record.repeat("Vault write", self._hosts[0], 0.5, self._write, is_write=True)

    def _write(self) -> None:
        number = len(self.secrets)
        self._ask(self._hosts[0], "PUT", f"secret/{number}", {"number": number})
        self.secrets.append(number)

    def lost_secrets(self) -> set[int]:
        written = set(self.secrets)
        return written - set(map(int, self._ask(self._hosts[0], "GET", "secret?list=true")["data"]["keys"]))

    def changes_of_holder(self) -> int:
        log = "".join(host.programs["vault"].log for host in self._hosts)
        return log.count("acquired lock, enabling active operation") - 1 + log.count("leadership lost")


class PatroniPair:
    """A PostgreSQL primary and its standby. Their sessions have the shortest TTL that Consul allows."""

    LOCK = "service/pg/leader"

    def __init__(self, consul: ConsulCluster, hosts: list[Host]) -> None:
        self._hosts = hosts
        token = consul.token(
            key_prefix=grant("write", "service/pg"), service=grant("write", "pg"), session_prefix=grant("write")
        )
        agent = {"host": f"127.0.0.1:{HTTP_PORT}", "token": token}
        self._nodes = []
        for host, role in zip(hosts, ("primary", "replica"), strict=True):
            host.processes.directory.chmod(0o711)  # for the user postgres
            node = host.call(partial(patroni.Node, host.processes, host.name, host.address, agent))
            self._nodes.append(node)
            host.call(node.start)
            wait_until(f"Patroni has a {role}", partial(self._has_role, host, node, role))

    def _has_role(self, host: Host, node: patroni.Node, role: str) -> bool:
        with closing(Connection(host, node.rest_port, {}, host.address)) as connection:
            return bool(connection.request("GET", f"/{role}").json())

    def observe(self, record: Record) -> None:
        host = self._hosts[0]
        record.repeat("Patroni is primary", host, 1.0, partial(self._has_role, host, self._nodes[0], "primary"))

    def changes_of_holder(self) -> int:
        log = "".join(node.log for node in self._nodes).lower()
        return log.count("promoted self") + log.count("demoting self")


class LockCommands:
    """`consul lock` on two hosts. The first holds the lock, and the second waits for it."""

    LOCK = "app/job/.lock"

    def __init__(self, hosts: list[Host], token: str) -> None:
        self._hosts = hosts
        # The default of three retries ends before Consul has elected a leader.
        argv = [CONSUL, "lock", f"-token={token}", "-monitor-retry=15", "app/job", "echo holding; exec sleep infinity"]
        holder = hosts[0].start("lock", *argv)
        wait_until("the first command holds the lock", lambda: "holding" in holder.log)
        # A waiting command exits at its first failed request, so it runs as under a supervisor.
        hosts[1].start("lock", "sh", "-c", 'until "$@"; do sleep 1; done', "sh", *argv)

    def observe(self, record: Record) -> None:
        """Nothing to poll: the commands' output and exit show every change."""

    def changes_of_holder(self) -> int:
        holder, waiter = (host.programs["lock"] for host in self._hosts)
        return (holder.popen.poll() is not None) + waiter.log.count("holding")


class NomadJob:
    """A Nomad agent with a job whose service `shop` has an HTTP check and a script check."""

    def __init__(self, consul: ConsulCluster, host: Host, ca_file: str) -> None:
        self.host = host
        token = consul.token(agent_prefix=grant("read"), node_prefix=grant("write"), service_prefix=grant("write"))
        options = {
            "driver.allowlist": "raw_exec",
            "fingerprint.denylist": "env_aws,env_azure,env_digitalocean,env_gce,vault",
        }
        config = {
            "data_dir": "/run/nomad",
            "bind_addr": host.address,
            "disable_update_check": True,
            "server": {"enabled": True, "bootstrap_expect": 1, "heartbeat_grace": "10m"},
            "client": {"enabled": True, "network_interface": "eth0", "cpu_total_compute": 10_000, "options": options},
            "plugin": {"raw_exec": {"config": {"enabled": True}}},
            "consul": {"address": f"127.0.0.1:{HTTPS_PORT}", "ssl": True, "ca_file": ca_file, "token": token},
        }
        host.start("nomad", *CONTAINED, PREPARE, "sh", NOMAD, "agent", f"-config={host.write('nomad.json', config)}")
        self._api = Connection(host, NOMAD_PORT, {}, host.address)
        wait_until("Nomad is ready", lambda: self._api.call("GET", "nodes")[0]["Status"] == "ready")
        self.submit("shop")

    def submit(self, name: str) -> None:
        timing = {"Interval": 3 * SECOND, "Timeout": 20 * SECOND}
        checks = [
            {"Name": "page", "Type": "http", "Path": "/", **timing},
            {"Name": "script", "Type": "script", "Command": "/bin/true", "TaskName": "app", **timing},
        ]
        group = {
            "Name": name,
            "Networks": [{"DynamicPorts": [{"Label": "http"}]}],
            "Services": [{"Name": name, "PortLabel": "http", "Checks": checks}],
            "Tasks": [task(sys.executable, "-m", "http.server", "${NOMAD_PORT_http}")],
        }
        self._api.call("PUT", "jobs", {"Job": {"ID": name, "TaskGroups": [group]}})

    def restarts(self) -> int:
        allocations = self._api.call("GET", "job/shop/allocations")
        return len(allocations) - 1 + sum(one["TaskStates"]["app"]["Restarts"] for one in allocations)


class MeshService:
    """A service behind Consul's built-in proxy. It is defined in a file, with its own token, and added by a reload."""

    def __init__(self, consul: ConsulCluster, host: Host, name: str, upstream: str) -> None:
        self.host = host
        self.name = name
        self._upstream = upstream
        token = consul.ask("PUT", "acl/token", {"ServiceIdentities": [{"ServiceName": name}]})["SecretID"]
        intention = {"SourceName": name, "DestinationName": upstream, "SourceType": "consul", "Action": "allow"}
        consul.ask("POST", "connect/intentions", intention)
        port = host.call(partial(EchoServer, "127.0.0.1", name)).port
        sidecar = {
            "port": 21000,
            "check": {"tcp": "127.0.0.1:21000", "interval": "2s"},
            "proxy": {"upstreams": [{"destination_name": upstream, "local_bind_port": UPSTREAM_PORT}]},
        }
        service = {
            "name": name,
            "port": port,
            "token": token,
            "check": {"tcp": f"127.0.0.1:{port}", "interval": "2s"},
            "connect": {"sidecar_service": sidecar},
        }
        host.write(f"consul.d/{name}.json", {"service": service})
        consul.ask("PUT", "agent/reload", host=host)
        host.start("proxy", CONSUL, "connect", "proxy", f"-sidecar-for={name}", f"-token={token}")

    def call_upstream(self) -> bool:
        """Open a new connection through both sidecars, and check who answers."""
        with socket.create_connection(("127.0.0.1", UPSTREAM_PORT), 15) as connection, connection.makefile() as lines:
            connection.sendall(b"\n")
            response = lines.readline()
        assert response == f"{self._upstream}\n", f"{self._upstream} responded {response!r}"
        return True
