"""The Consul cluster that is migrated, and the Rostra cluster beside it on the same hosts."""

import base64
import json
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any
from uuid import uuid4

from rostra.runtime.migration.front import RELAY_HEADER
from tests.programs.migration.hosts import HTTP_PORT, HTTPS_PORT, Connection, Host, Hosts, wait_until
from tests.programs.site import grant
from tests.support.processes import ROSTRA, Done
from tests.support.real_consul import CONSUL

ROSTRA_PORTS = {"http": 18500, "dns": 18600, "server": 18300, "serf_lan": 18301}


class ConsulCluster:
    """Consul with default-deny ACLs, gossip encryption, TLS for RPC and the API, and the mesh."""

    def __init__(self, hosts: Hosts) -> None:
        self._hosts = hosts
        self.management_token = str(uuid4())
        self._gossip_key = base64.b64encode(os.urandom(32)).decode()
        self.migration_token = self.management_token
        self.agent_tokens = {"agent": str(uuid4()), "default": str(uuid4())}
        for host in hosts.all:
            self.configure(host)
        for host in hosts.servers:
            self.start(host)

    def start_clients(self) -> None:
        """Create the agents' tokens, then start the clients."""
        wait_until("Consul has ACLs", lambda: self.ask("GET", "acl/tokens"))
        self.token(self.agent_tokens["agent"], node_prefix=grant("write"), service_prefix=grant("read"))
        self.token(self.agent_tokens["default"], node_prefix=grant("read"), service_prefix=grant("read"))
        for host in self._hosts.clients:
            self.start(host)
        for host in self._hosts.all:
            self.await_member(host)

    def await_member(self, host: Host) -> None:
        wait_until(f"{host.name} is in Consul", lambda: self._has_joined(host))

    def _has_joined(self, host: Host) -> bool:
        host.ask(self.management_token, "GET", "acl/token/self")
        members = self.ask("GET", "agent/members")
        has_acls = any(one["Name"] == host.name and one["Tags"].get("acls", "1") == "1" for one in members)
        return has_acls and bool(self.ask("GET", f"health/node/{host.name}"))

    def configure(self, host: Host) -> None:
        host.write("consul.d/consul.json", self._config(host))
        host.write("consul.token", self.migration_token)

    def _config(self, host: Host) -> dict[str, Any]:
        servers = self._hosts.servers
        config = {
            "node_name": host.name,
            "data_dir": str(host.directory / "consul"),
            "bind_addr": host.address,
            "retry_join": [server.address for server in servers],
            "retry_interval": "1s",
            "encrypt": self._gossip_key,
            "disable_update_check": True,
            "ports": {"https": HTTPS_PORT},
            "connect": {"enabled": True},
            "acl": {"enabled": True, "default_policy": "deny", "tokens": dict(self.agent_tokens)},
            "verify_outgoing": True,
            "verify_server_hostname": True,
            **self._hosts.tls_files,
        }
        if host in servers:
            config |= {"server": True, "bootstrap_expect": len(servers), "verify_incoming_rpc": True}
            config["performance"] = {"raft_multiplier": 2}
            config["addresses"] = {"https": "0.0.0.0"}
            config["acl"]["tokens"]["master"] = self.management_token
        return config

    def start(self, host: Host) -> None:
        host.start("consul", CONSUL, "agent", f"-config-dir={host.directory / 'consul.d'}")

    def ask(self, method: str, path: str, body: Any = None, host: Host | None = None) -> Any:
        """Send a request to Consul itself, even if the host is fronted."""
        headers = {"X-Consul-Token": self.management_token, RELAY_HEADER: "consul"}
        with closing(Connection(host or self._hosts.servers[0], HTTP_PORT, headers)) as connection:
            return connection.call(method, path, body)

    def token(self, secret: str = "", **rules: Any) -> str:
        """Create a token with a policy of these rules, and return its secret."""
        policy = self.ask("PUT", "acl/policy", {"Name": uuid4().hex, "Rules": json.dumps(rules)})
        return self.ask("PUT", "acl/token", {"SecretID": secret, "Policies": [{"ID": policy["ID"]}]})["SecretID"]

    def leader(self) -> Host:
        return self._hosts.at(self.ask("GET", "status/leader", host=self._hosts.clients[0]))

    def fill(self, keys: int, sessions: int) -> None:
        """Write keys below bulk/, and let each session lock one of them."""
        value = base64.b64encode(b"x" * 200).decode()
        operations = [{"Verb": "set", "Key": f"bulk/{number}", "Value": value} for number in range(keys)]
        for operation in operations[:sessions]:
            session = self.ask("PUT", "session/create", {"TTL": "1h", "Node": self._hosts.clients[0].name})
            operation.update(Verb="lock", Session=session["ID"])
        for start in range(0, keys, 64):
            self.ask("PUT", "txn", [{"KV": operation} for operation in operations[start : start + 64]])


class RostraCluster:
    """Rostra as the migration guide installs it, with `rostra init` and join tokens."""

    def __init__(self, hosts: Hosts) -> None:
        self._hosts = hosts
        first, *others = hosts.all
        self._init(first, "-management-token-file=rostra.token")
        self.management_token = (first.directory / "rostra.token").read_text().strip()
        wait_until("Rostra has a leader", lambda: self.ask("GET", "health/state/passing", host=first))
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(self.join, others))

    def join(self, host: Host) -> None:
        role = "server" if host in self._hosts.servers else "client"
        created = self.attempt(self._hosts.all[0], "join-token", "create", f"-role={role}", "-format=json")
        assert created.status == 0, created.err
        self._init(host, f"-join={json.loads(created.out)['Token']}")

    def _init(self, host: Host, flag: str) -> None:
        host.write("rostra.d/ports.json", {"ports": ROSTRA_PORTS})
        host.write("rostra.d/settings.json", {"performance": {"raft_multiplier": 3}, **self._hosts.tls_files})
        directories = [f"-config-dir={host.directory / 'rostra.d'}", f"-data-dir={host.directory / 'rostra'}"]
        host.run(*ROSTRA, "init", f"-node={host.name}", f"-bind={host.address}", *directories, flag)
        self.start(host)

    def start(self, host: Host) -> None:
        host.start("rostra", *ROSTRA, "agent", f"-config-dir={host.directory / 'rostra.d'}")

    def is_healthy(self) -> bool:
        servers = self.ask("GET", "operator/autopilot/health")["Servers"]
        passing = {
            check["Node"] for check in self.ask("GET", "health/state/passing") if check["CheckID"] == "serfHealth"
        }
        voters = sum(server["Voter"] for server in servers)
        return voters == len(self._hosts.servers) and passing >= {host.name for host in self._hosts.all}

    def ask(self, method: str, path: str, body: Any = None, host: Host | None = None) -> Any:
        return (host or self._hosts.clients[0]).ask(self.management_token, method, path, body, ROSTRA_PORTS["http"])

    def attempt(self, host: Host, *words: str) -> Done:
        """Run a `rostra` command against the host's agent."""
        address = f"127.0.0.1:{ROSTRA_PORTS['http']}"
        return host.attempt(*ROSTRA, *words, CONSUL_HTTP_ADDR=address, CONSUL_HTTP_TOKEN=self.management_token)

    def leader(self) -> Host:
        return self._hosts.at(self.ask("GET", "status/leader"))
