"""An agent on the default ports of its own address or network namespace, for the torture tests and the benchmarks."""

import http.client
import json
import socket
from collections.abc import Sequence
from pathlib import Path

from tests.support.isolation import in_namespace
from tests.support.processes import Answer, Process, command_line

HTTP = 8500


class AgentNode:
    """One agent, with its server process if it is a server. A subclass starts it, and sets `process`."""

    name: str
    address: str
    namespace: str = ""  # its network namespace, or "" for the caller's
    token: str = ""  # the ACL token of all requests
    process: Process | None = None

    def tree(self) -> list[int]:
        """Return the PIDs of the agent and its descendants, if it runs."""
        return self.process.tree() if self.process is not None and self.process.popen.poll() is None else []

    def server_pid(self) -> int:
        """Return the PID of the server process, or 0 if there is none."""
        return next((pid for pid in self.tree() if "rostra.server" in command_line(pid)), 0)

    def kill(self) -> None:
        """Send SIGKILL to the agent and all its descendants at once."""
        if self.process is not None:
            self.process.kill_tree()
            self.process = None

    def request(self, method: str, path: str, body: object = None, *, timeout_s: float = 10.0) -> Answer:
        """Send a request on a new connection, from the agent's namespace. Raises OSError or HTTPException."""
        connection = http.client.HTTPConnection(self.address, HTTP, timeout=timeout_s)
        connection.sock = connect(self.address, HTTP, timeout_s=timeout_s, namespace=self.namespace)
        try:
            sent = body if body is None or isinstance(body, bytes | str) else json.dumps(body).encode()
            connection.request(method, path, sent, {"X-Consul-Token": self.token} if self.token else {})
            response = connection.getresponse()
            return Answer(response.status, response.headers, response.read())
        finally:
            connection.close()


def agent_flags(name: str, address: str, data_dir: Path, servers: Sequence[str]) -> list[str]:
    """Return the flags of an agent that joins the servers at these addresses."""
    flags = [f"-node={name}", f"-bind={address}", f"-client={address}", f"-data-dir={data_dir}", "-retry-interval=1s"]
    return flags + [f"-retry-join={server}" for server in servers]


def connect(host: str, port: int, *, timeout_s: float = 10.0, namespace: str = "") -> socket.socket:
    """Open a TCP connection with TCP_NODELAY from a network namespace."""
    connection = in_namespace(namespace, lambda: socket.create_connection((host, port), timeout_s))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection
