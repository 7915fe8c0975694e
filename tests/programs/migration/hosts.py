"""The hosts of the run. Each has its own network namespace, so programs use their default ports."""

import http.client
import json
import select
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

from tests.support.isolation import in_namespace
from tests.support.network import Network
from tests.support.processes import Answer, Done, Process, Processes, eventually, run

#: Consul's ports, which all applications use from start to end.
HTTP_PORT = 8500
HTTPS_PORT = 8501
DNS_PORT = 8600
WAIT_S = 30


def wait_until[T](what: str, look: Callable[[], T]) -> T:
    return eventually(what, look, WAIT_S, every_s=0.2)


class Connection:
    """A keep-alive HTTP connection. Like common clients, it reconnects if the peer has closed it while it was idle."""

    def __init__(self, host: Host, port: int, headers: Mapping[str, str], address: str = "127.0.0.1") -> None:
        self._host = host
        self._headers = dict(headers)
        self._http = http.client.HTTPConnection(address, port, timeout=3 * WAIT_S)

    def request(self, method: str, path: str, body: Any = None) -> Answer:
        """Send a request once, without any retry."""
        if self._http.sock is None or select.select([self._http.sock], [], [], 0)[0]:
            self.close()
            self._host.call(self._http.connect)
        try:
            self._http.request(method, path, None if body is None else json.dumps(body), self._headers)
            response = self._http.getresponse()
            return Answer(response.status, response.headers, response.read())
        except BaseException:
            self.close()
            raise

    def call(self, method: str, path: str, body: Any = None) -> Any:
        """Send a request below /v1/ that must succeed, and return its JSON."""
        response = self.request(method, f"/v1/{path}", body)
        assert response.status < 300, f"{method} {path}: {response.status} {response.text}"
        return json.loads(response.body or "null")

    def close(self) -> None:
        self._http.close()


class Host:
    def __init__(self, processes: Processes, name: str, address: str) -> None:
        self.processes = processes
        self.name = name
        self.address = address
        self.directory = processes.directory / name
        self.directory.mkdir()
        #: The latest process of each program.
        self.programs: dict[str, Process] = {}

    def call[T](self, function: Callable[[], T]) -> T:
        return in_namespace(self.name, function)

    def write(self, name: str, content: Any) -> Path:
        """Write a file in the host's directory: text as it is, anything else as JSON."""
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(content if isinstance(content, str) else json.dumps(content))
        return path

    def start(self, program: str, *argv: str | Path) -> Process:
        process = self.call(lambda: self.processes.start(argv, cwd=self.directory))
        process.log_path = process.log_path.rename(self.directory / f"{program}-{process.log_path.name}")
        self.programs[program] = process
        return process

    def attempt(self, *argv: str | Path, **env: str) -> Done:
        return self.call(lambda: run(argv, env=self.processes.env | env, timeout_s=WAIT_S, cwd=self.directory))

    def run(self, *argv: str | Path, **env: str) -> str:
        """Run a command that must succeed, and return its output."""
        done = self.attempt(*argv, **env)
        assert done.status == 0, f"{self.name}: {argv}: exit status {done.status}\n{done.out}\n{done.err}"
        return done.out

    def connect(self, token: str, port: int = HTTP_PORT) -> Connection:
        return Connection(self, port, {"X-Consul-Token": token})

    def ask(self, token: str, method: str, path: str, body: Any = None, port: int = HTTP_PORT) -> Any:
        with closing(self.connect(token, port)) as connection:
            return connection.call(method, path, body)


class Hosts:
    """Servers and clients on a bridge with no route out, and one TLS certificate that is valid for all of them."""

    def __init__(self, processes: Processes, servers: int, clients: int, spares: int = 0) -> None:
        # The programs see none of the caller's credentials, proxies or settings.
        processes.env = {name: processes.env[name] for name in ("PATH", "TMPDIR", "XDG_STATE_HOME", "PYTHONUNBUFFERED")}
        processes.env |= {"HOME": str(processes.directory), "CHECKPOINT_DISABLE": "1", "LC_ALL": "C.UTF-8"}
        self.network = Network([*_numbered("s", servers), *_numbered("c", clients + spares)])
        hosts = [Host(processes, name, address) for name, address in self.network.addresses.items()]
        self.servers = hosts[:servers]
        self.clients = hosts[servers : servers + clients]
        self.all = self.servers + self.clients
        #: Hosts on which nothing runs at first.
        self.spares = hosts[servers + clients :]
        self.tls_files = _create_certificates(self.servers)

    def at(self, address: str) -> Host:
        """Return the host of ADDRESS:PORT. Raises KeyError."""
        return {host.address: host for host in self.all}[address.partition(":")[0]]


def _numbered(prefix: str, count: int) -> Iterable[str]:
    return (f"{prefix}{number + 1}" for number in range(count))


def _create_certificates(servers: list[Host]) -> dict[str, str]:
    host = servers[0]
    request = "openssl req -x509 -nodes -days 7 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1"
    authority = "-subj /CN=test-ca -out ca.pem -keyout ca.key -addext keyUsage=critical,keyCertSign"
    agent = "-subj /CN=agent -out cert.pem -keyout key.pem -CA ca.pem -CAkey ca.key"
    extensions = "-addext basicConstraints=CA:false -addext subjectAltName=IP:127.0.0.1,DNS:server.dc1.consul"
    extensions += "".join(f",IP:{server.address}" for server in servers)
    host.run(*f"{request} {authority}".split())
    host.run(*f"{request} {agent} {extensions}".split())
    return {f"{name}_file": str(host.directory / f"{name}.pem") for name in ("ca", "cert", "key")}
