"""Three servers and two clients from `rostra init`. They have the default ports, so they need a network namespace."""

from typing import Any

from tests.support.processes import ROSTRA, Api, Process, Processes, eventually, new_host

SERVERS = ("s1", "s2", "s3")
CLIENTS = ("c1", "c2")
HTTP_PORT = 8500
DNS_PORT = 8600
WAIT_S = 30


class SpringCluster:
    def __init__(self, processes: Processes, client_config: str) -> None:
        self.processes = processes
        self.apis = {name: Api(new_host(), HTTP_PORT) for name in SERVERS + CLIENTS}
        self._agents: dict[str, Process] = {}
        self._token_file = processes.directory / "management.token"
        self._init("s1", f"-management-token-file={self._token_file}")
        self.start("s1")
        eventually("the first server leads", lambda: self.manage("GET", "catalog/nodes"), WAIT_S)
        for name in SERVERS[1:] + CLIENTS:
            join = self.manage("PUT", "operator/join-token", {"Role": "server" if name in SERVERS else "client"})
            self._init(name, f"-join={join['Token']}")
            if name in CLIENTS:
                (processes.directory / name / "spring.hcl").write_text(client_config)
            self.start(name)

    def manage(self, method: str, path: str, body: Any = None, node: str = "s1") -> Any:
        """Send a request with the management token, and return its JSON."""
        return self.apis[node].request(method, f"/v1/{path}?token={self._token_file.read_text().strip()}", body).json()

    def start(self, *names: str) -> None:
        for name in names:
            config_dir = self.processes.directory / name
            self._agents[name] = self.processes.start([*ROSTRA, "agent", f"-config-dir={config_dir}"])

    def kill(self, *names: str) -> None:
        for name in names:
            self._agents[name].kill_tree()

    def wait_until_healthy(self) -> None:
        """Wait until all servers vote, and both clients reach the leader."""

        def voters(client: str) -> int:
            servers = self.manage("GET", "operator/raft/configuration", node=client)["Servers"]
            return sum(server["Voter"] for server in servers)

        eventually("all servers vote", lambda: all(voters(client) == len(SERVERS) for client in CLIENTS), WAIT_S, 0.2)

    def _init(self, name: str, flag: str) -> None:
        host = self.apis[name].host
        directory = self.processes.directory / name
        places = [f"-bind={host}", f"-client={host}", f"-config-dir={directory}", f"-data-dir={directory}/data"]
        done = self.processes.rostra("init", f"-node={name}", *places, flag)
        assert done.status == 0, done.err
