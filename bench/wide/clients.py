"""Sends one step to an agent, and times it. Building the request and decoding the result are outside that time."""

import json
import re
import resource
import shlex
import socket
import subprocess
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from io import BufferedReader
from pathlib import Path

from dnslib import EDNS0, RCODE, DNSRecord

from bench.compare.cluster import PATIENCE_S
from bench.processes import DNS, ENVIRONMENT, HTTP, Failure, Node
from bench.wide.table.steps import Cli, Dns, Http, Step, Variables, encode, fill
from tests.support.nodes import connect

_CONTENT_LENGTH = re.compile(rb"(?i)\ncontent-length: *(\d+)")
_UDP_BYTES_MAX = 1232
#: The prefixes of the environment variables that would send a command to another agent.
_SETTINGS = ("CONSUL_", "ROSTRA_")


@dataclass(frozen=True)
class Reply:
    """A successful step. `cpu_s` is the CPU time of a command's own process."""

    step: Step
    data: bytes
    wall_s: float
    cpu_s: float = 0.0

    @cached_property
    def text(self) -> str:
        """The result in a form in which a change can be found."""
        if isinstance(self.step, Dns):
            response = DNSRecord.parse(self.data)
            return "\n".join(sorted(str(record.rdata) for record in (*response.rr, *response.ar)))
        return self.data.decode(errors="replace")

    @property
    def items(self) -> int | None:
        """The length of a JSON array, or the number of DNS answers. Other results have none."""
        if isinstance(self.step, Dns):
            return len(DNSRecord.parse(self.data).rr)
        if self.data.startswith(b"["):
            with suppress(ValueError):
                return len(json.loads(self.data))
        return None


class Client:
    """A caller of one agent, which keeps its connections open. Commands run in `directory`.

    It speaks HTTP itself, because `http.client` needs more time for a response than a cached read takes.
    """

    def __init__(self, agent: Node, directory: Path) -> None:
        self.directory = directory
        self._agent = agent
        self._sockets: dict[tuple[int, socket.SocketKind], socket.socket] = {}

    def close(self) -> None:
        """Close the connections. The next step opens its connection again."""
        while self._sockets:
            self._sockets.popitem()[1].close()

    def send(self, step: Step, variables: Variables, token: str) -> Reply:
        """Perform a step, and add the values that it keeps to `variables`. Raises Failure unless it succeeds."""
        try:
            if isinstance(step, Dns):
                return self._query(step, variables)
            token = fill(step.token, variables) or token
            if isinstance(step, Cli):
                return self._run(step, variables, token)
            reply = self._request(step, variables, token)
            variables.update(step.kept(reply.data))
            return reply
        except (OSError, LookupError, ValueError) as e:
            self.close()
            raise Failure(f"{step}: {e!r}") from e

    def _request(self, step: Http, variables: Variables, token: str) -> Reply:
        body = encode(step.body, variables)
        head = f"{step.method} {fill(step.path, variables)} HTTP/1.1\r\nHost: agent\r\nX-Consul-Token: {token}\r\n"
        if step.method != "GET":
            head += f"Content-Length: {len(body)}\r\n"
        request = f"{head}\r\n".encode() + body
        connection = self._socket(HTTP, socket.SOCK_STREAM)
        with connection.makefile("rb", 1 << 16) as stream:
            started = time.perf_counter()
            connection.sendall(request)
            response_head = _read_head(stream)
            data = _read_body(stream, response_head)
            wall_s = time.perf_counter() - started
        if b"\nconnection: close" in response_head.lower():
            self.close()
        status = int(response_head.split()[1])
        if status != 200 or data.strip() == b"false":
            raise Failure(f"{step}: {status} {data[:200].decode(errors='replace').strip()}")
        return Reply(step, data, wall_s)

    def _query(self, step: Dns, variables: Variables) -> Reply:
        question = DNSRecord.question(fill(step.name, variables), step.record_type)
        question.add_ar(EDNS0(udp_len=_UDP_BYTES_MAX))
        packet = question.pack()
        connection = self._socket(DNS, socket.SOCK_STREAM if step.over_tcp else socket.SOCK_DGRAM)
        with connection.makefile("rb") as stream:
            started = time.perf_counter()
            if step.over_tcp:
                connection.sendall(len(packet).to_bytes(2) + packet)
                data = stream.read(int.from_bytes(stream.read(2)))
            else:
                connection.send(packet)
                data = connection.recv(_UDP_BYTES_MAX)
            wall_s = time.perf_counter() - started
        code = RCODE[data[3] & 0xF]
        if code != step.expected_code:
            raise Failure(f"{step}: {code}")
        return Reply(step, data, wall_s)

    def _run(self, step: Cli, variables: Variables, token: str) -> Reply:
        for name, content in step.files.items():
            (self.directory / name).write_bytes(encode(content, variables))
        command = [self._agent.program, *shlex.split(fill(step.arguments, variables))]
        environment = {name: value for name, value in ENVIRONMENT.items() if not name.startswith(_SETTINGS)}
        environment |= {"CONSUL_HTTP_ADDR": f"{self._agent.address}:{HTTP}", "CONSUL_HTTP_TOKEN": token}
        before_s = _children_cpu_s()
        started = time.perf_counter()
        with subprocess.Popen(
            command,
            cwd=self.directory,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        ) as process:
            output, errors = _communicate(process)
        wall_s = time.perf_counter() - started
        if process.returncode not in step.exit_codes:
            message = (errors or output)[:200].decode(errors="replace").strip()
            raise Failure(f"{step}: exit code {process.returncode}: {message}")
        return Reply(step, output, wall_s, _children_cpu_s() - before_s)

    def _socket(self, port: int, kind: socket.SocketKind) -> socket.socket:
        if (port, kind) not in self._sockets:
            if kind == socket.SOCK_STREAM:
                self._sockets[port, kind] = connect(self._agent.address, port, timeout_s=PATIENCE_S)
            else:
                self._sockets[port, kind] = socket.socket(socket.AF_INET, kind)
                self._sockets[port, kind].settimeout(PATIENCE_S)
                self._sockets[port, kind].connect((self._agent.address, port))
        return self._sockets[port, kind]


def _read_head(stream: BufferedReader) -> bytes:
    lines = [stream.readline()]
    while lines[-1] != b"\r\n":
        if not lines[-1]:
            raise ConnectionResetError("the agent closed the connection")
        lines.append(stream.readline())
    return b"".join(lines)


def _read_body(stream: BufferedReader, head: bytes) -> bytes:
    if length := _CONTENT_LENGTH.search(head):
        return stream.read(int(length[1]))
    chunks = []
    while size := int(stream.readline(), 16):
        chunks.append(stream.read(size))
        stream.readline()
    stream.readline()
    return b"".join(chunks)


def _communicate(process: subprocess.Popen[bytes]) -> tuple[bytes, bytes]:
    """Return a command's output and errors. A timeout of `communicate` would poll for the exit, and so add time."""
    watchdog = threading.Timer(PATIENCE_S, process.kill)
    watchdog.start()
    try:
        return process.communicate()
    finally:
        watchdog.cancel()


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
