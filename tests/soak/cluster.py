"""The secured cluster of the soak test, and an HTTPS client for its agents.

Three servers and two client agents run with ACLs (default deny), HTTPS with client certificates, and leaf certificates
of one hour, which is the shortest lifetime that the mesh CA allows.
"""

import json
import ssl
import uuid
from typing import Any

import aiohttp

from tests.support.processes import ROSTRA, Agent, ProcessCluster, Processes, eventually, free_port, run

SERVERS = ("s1", "s2", "s3")
CLIENTS = ("c1", "c2")
NODES = SERVERS + CLIENTS
#: The timeout of every request. It is long because the test judges growth, not speed.
TIMEOUT_S = 60.0
FLOW_LOG_MIB = 256


class UnexpectedResponse(Exception):
    """An agent, a proxy or the DNS server did not respond as the load expects."""


class SecuredCluster:
    """Starts the agents and waits for a leader. `processes` stops them."""

    def __init__(self, processes: Processes) -> None:
        self.directory = processes.directory
        self.management = str(uuid.uuid4())
        self._cluster = ProcessCluster(processes, SERVERS, CLIENTS, f"-config-file={self.directory}/settings.json")
        self.https_port = free_port(self._cluster.hosts["s1"])
        addresses = [f"-additional-ipaddress={host}" for host in self._cluster.hosts.values()]
        for words in (["ca", "create"], ["cert", "create", "-server", *addresses], ["cert", "create", "-cli"]):
            done = run([*ROSTRA, "tls", *words], cwd=self.directory)
            assert done.status == 0, done.err
        (self.directory / "settings.json").touch(0o600)
        (self.directory / "settings.json").write_text(json.dumps(self._settings()))
        self._cluster.start(env={"ROSTRA_LOOP_TICK_MS": "1000"})  # saves CPU time in eight mostly idle processes
        self.agents: dict[str, Agent] = self._cluster.agents
        eventually("every node is registered and passing", self._is_healthy, TIMEOUT_S, 0.2)

    def client_tls(self) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=self.directory / "consul-agent-ca.pem")
        context.load_cert_chain(self.directory / "dc1-cli-consul-0.pem", self.directory / "dc1-cli-consul-0-key.pem")
        return context

    def _settings(self) -> dict[str, Any]:
        tls = {
            "ca_file": f"{self.directory}/consul-agent-ca.pem",
            "cert_file": f"{self.directory}/dc1-server-consul-0.pem",
            "key_file": f"{self.directory}/dc1-server-consul-0-key.pem",
            "verify_incoming": True,
        }
        tokens = dict.fromkeys(("initial_management", "agent", "dns"), self.management)
        return {
            "tls": {"defaults": tls},
            "ports": {"https": self.https_port},
            "acl": {"enabled": True, "default_policy": "deny", "tokens": tokens},
            "performance": {"raft_multiplier": 5},  # fewer heartbeats, and no election on a busy machine
            "proxy": {"ledger_mb": FLOW_LOG_MIB},
            "offline_start": {"max_age": "10m"},  # by default, the watch of each new DNS name stays open for a week
            "connect": {"ca_config": {"leaf_cert_ttl": "1h"}},
        }

    def _is_healthy(self) -> bool:
        path = f"/v1/health/state/passing?token={self.management}"
        return all(
            {check["Node"] for check in agent.api.get(path).json()} == set(NODES) for agent in self.agents.values()
        )


class Client:
    """Sends HTTPS requests to the agents, by default with the management token. Call `close` at the end."""

    def __init__(self, cluster: SecuredCluster) -> None:
        self.cluster = cluster
        connector = aiohttp.TCPConnector(ssl=cluster.client_tls(), limit=0)
        self._session = aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(TIMEOUT_S))

    async def close(self) -> None:
        await self._session.close()

    def host(self, node: str) -> str:
        return self.cluster.agents[node].host

    async def request(
        self, node: str, method: str, path: str, body: Any = None, *, token: str | None = None, expect=(200,)
    ) -> tuple[bytes, int]:
        """Return the response's body and index. Raises UnexpectedResponse if its status is not in `expect`."""
        url = f"https://{self.host(node)}:{self.cluster.https_port}{path}"
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        headers = {"X-Consul-Token": self.cluster.management if token is None else token}
        async with self._session.request(method, url, data=data, headers=headers) as response:
            content = await response.read()
        if response.status not in expect:
            raise UnexpectedResponse(f"{method} {path} at {node}: {response.status} {content[:200]!r}")
        return content, int(response.headers.get("X-Consul-Index", 0))

    async def json(self, node: str, method: str, path: str, body: Any = None, *, token: str | None = None) -> Any:
        content, _ = await self.request(node, method, path, body, token=token)
        return json.loads(content or "null")
