"""Blocking HTTP and DNS clients for simulated threads. They are minimal, because they run for every request."""

import errno
import json
import math
import socket
import struct

from tests.sim.system.kernel.scheduler import Machine, kernel
from tests.support.generated.requests import MANAGEMENT_TOKEN, Response

HTTP_PORT = 8500
DNS_PORT = 8600
#: Long enough for an agent to leave a sick server, or to wait for an election.
TIMEOUT_S = 30.0
#: These stand in for the status of a request without a response.
REFUSED = 0
BROKEN = 1
TIMED_OUT = 2


class Client:
    """One keep-alive connection to the agent of `host`. Only one thread may use it."""

    def __init__(self, host: Machine) -> None:
        self.host = host
        self._socket: socket.socket | None = None
        self._buffer = bytearray()
        self._deadline = 0.0

    @property
    def is_connected(self) -> bool:
        return self._socket is not None

    def get(self, path: str, **options: object) -> Response:
        return self.request("GET", path, **options)

    def put(self, path: str, body: object = b"", **options: object) -> Response:
        return self.request("PUT", path, body, **options)

    def request(
        self, method: str, path: str, body: object = b"", *, token: str = "", timeout_s: float = TIMEOUT_S
    ) -> Response:
        """Send a request. A response that is still streaming at the timeout is returned as far as it has come."""
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        head = f"{method} {path} HTTP/1.1\r\nHost: agent\r\nX-Consul-Token: {token or MANAGEMENT_TOKEN}\r\n"
        head += f"Content-Length: {len(data)}\r\n\r\n" if method != "GET" else "\r\n"
        self._deadline = kernel.monotonic_s + timeout_s
        response = Response(REFUSED)
        try:
            self._connect()
            response.status = BROKEN
            self._limit_wait()
            self._socket.sendall(head.encode() + data)
            self._read(response)
        except TimeoutError:
            self.close()
            response.status = TIMED_OUT if response.status == BROKEN or not response.is_stream else response.status
        except OSError as e:
            self.close()
            response.status = response.status and BROKEN
            response.body = str(e).encode()
        kernel.digest.update(f"{kernel.now} {method} {path} {response.status}".encode())
        return response

    def interrupt(self) -> None:
        """Make the current request time out. Any thread may call this."""
        if self._socket is not None:
            self._socket.endpoint.break_with(errno.ETIMEDOUT)

    def close(self) -> None:
        self._socket = None
        self._buffer.clear()

    def _connect(self) -> None:
        if self._socket is not None and not self._socket.endpoint.is_readable():  # the agent has not closed it
            return
        self.close()
        connection = socket.socket()
        connection.settimeout(self._deadline - kernel.monotonic_s)
        connection.connect(("127.0.0.1" if kernel.process.machine is self.host else self.host.address, HTTP_PORT))
        self._socket = connection

    def _read(self, response: Response) -> None:
        status_line, *lines = self._read_until(b"\r\n\r\n").decode("latin-1").split("\r\n")
        response.headers = {name.lower(): value for name, _, value in (line.partition(": ") for line in lines)}
        response.status = int(status_line[9:12])
        if response.is_stream:
            while size := int(self._read_until(b"\r\n"), 16):
                response.body += self._read_exactly(size + 2)[:size]
            self._read_until(b"\r\n")
        else:
            response.body = self._read_exactly(int(response.headers.get("content-length", 0)))

    def _read_until(self, separator: bytes) -> bytes:
        while (at := self._buffer.find(separator)) < 0:
            self._receive()
        return self._read_exactly(at + len(separator))[:at]

    def _read_exactly(self, size: int) -> bytes:
        while len(self._buffer) < size:
            self._receive()
        data = bytes(self._buffer[:size])
        del self._buffer[:size]
        return data

    def _receive(self) -> None:
        self._limit_wait()
        data = self._socket.recv(1 << 20)
        if not data:
            raise ConnectionResetError("the agent closed the connection")
        self._buffer += data

    def _limit_wait(self) -> None:
        left_s = self._deadline - kernel.monotonic_s
        self._socket.settimeout(None if left_s == math.inf else max(left_s, 1e-9))


def look_up(name: str) -> str:
    """Ask this host's agent for an A record. Return its address, "NXDOMAIN", or what else happened."""
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    query = struct.pack(">6H", 1, 0x0100, 1, 0, 0, 0) + labels + struct.pack(">BHH", 0, 1, 1)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.settimeout(5.0)  # as in resolv.conf
        for _ in range(2):
            udp.sendto(query, ("127.0.0.1", DNS_PORT))
            try:
                response = udp.recv(4096)
            except TimeoutError:
                continue
            code = response[3] & 0xF
            if code or not response[7]:
                return "NXDOMAIN" if code in (0, 3) else f"response code {code}"
            return socket.inet_ntoa(response[len(query) + 12 :][:4])  # the first record's name is a pointer
    return "no response"
