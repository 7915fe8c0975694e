"""Steady calls and held connections through each kind of proxy, with a record of what they lose."""

import asyncio
import socket
import threading
import time
from contextlib import ExitStack, closing, suppress
from functools import partial
from http.client import HTTPConnection

import pytest
from google.protobuf.wrappers_pb2 import BytesValue
from grpclib.const import Cardinality, Handler
from grpclib.server import Server

from tests.support.combinations import Caller
from tests.support.isolation import background_loop
from tests.support.processes import free_port
from tests.support.traffic import ask

PAUSE_S = 0.1
#: The TCP service behind each kind of proxy.
TCP = {"built-in": "db", "Envoy TCP": "cache"}
ECHO_METHOD = "/test.Echo/Echo"
_EVENTS = b"GET /events?6000 HTTP/1.1\r\nHost: api\r\nAccept: text/event-stream\r\n\r\n"
_UPGRADE = (
    b"GET /ws HTTP/1.1\r\nHost: api\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
    b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
)


class GrpcEcho:
    """A gRPC server that returns each message of a stream."""

    name = "rpc"

    def __init__(self, host: str) -> None:
        self.host = host
        self.port = free_port(host)
        asyncio.run_coroutine_threadsafe(self._start(), background_loop()).result(60)

    def close(self) -> None:
        background_loop().call_soon_threadsafe(self._server.close)

    def __mapping__(self):
        return {ECHO_METHOD: Handler(self._echo, Cardinality.STREAM_STREAM, BytesValue, BytesValue)}

    async def _start(self) -> None:
        self._server = Server([self])
        await self._server.start(self.host, self.port)

    async def _echo(self, stream) -> None:
        async for message in stream:
            await stream.send_message(message)


class Held:
    """One connection or stream of each kind. `ended` has the monotonic time at which each was closed."""

    def __init__(self, caller: Caller, stack: ExitStack) -> None:
        self.ended: dict[str, float] = {}
        self.received: dict[str, float] = {}
        self.kinds = ["gRPC stream"]
        self._caller = caller
        self._stack = stack
        for proxy, service in TCP.items():
            self._hold(f"{proxy}, busy", service, b"", b"db", b"x")
            self._hold(f"{proxy}, idle", service, b"", b"db", b"")
        self._hold("WebSocket", "api", _UPGRADE, b"HTTP/1.1 101", b"\x81\x81\0\0\0\0a")
        self._hold("event stream", "api", _EVENTS, b"HTTP/1.1 200", b"")
        threading.Thread(target=self._stream, args=(_grpc_method(caller, stack),), daemon=True).start()

    def has_progressed(self, since: float) -> bool:
        """Return whether each connection, unless it is idle, has ended or has received data after that time."""
        return all("idle" in kind or kind in self.ended or self.received.get(kind, 0) > since for kind in self.kinds)

    def _stream(self, method) -> None:
        def messages():
            while "gRPC stream" not in self.ended:
                yield b""
                time.sleep(PAUSE_S)

        with suppress(Exception):
            for _ in method(messages()):
                _stamp(self.received, "gRPC stream")
        _stamp(self.ended, "gRPC stream")

    def _hold(self, kind: str, service: str, request: bytes, greeting: bytes, ping: bytes) -> None:
        def talk() -> None:
            with suppress(OSError):
                connection.sendall(ping)
                while connection.recv(4096):
                    _stamp(self.received, kind)
                    time.sleep(PAUSE_S)
                    connection.sendall(ping)
            _stamp(self.ended, kind)

        def stop() -> None:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
            thread.join()

        connection = self._stack.enter_context(self._caller.connect(service))
        connection.sendall(request)
        assert connection.recv(4096).startswith(greeting), kind
        connection.settimeout(None)
        self.kinds.append(kind)
        thread = threading.Thread(target=talk)
        thread.start()
        self._stack.callback(stop)


class Calls:
    """Rounds of short calls. No call is in flight while `paused` is held."""

    def __init__(self, caller: Caller, stack: ExitStack) -> None:
        self.failures: list[str] = []
        self.rounds = 0
        self.paused = threading.Lock()
        self._caller = caller
        self._stack = stack
        self._kept = stack.enter_context(closing(HTTPConnection(*caller.addresses["api"], timeout=20)))
        self.kinds = {f"{proxy}, new": partial(self._connect, service) for proxy, service in TCP.items()}
        self.kinds |= {method: partial(self._request, method) for method in ("GET", "POST")}
        echo = _grpc_method(caller, stack)
        self.kinds["gRPC call"] = lambda: list(echo(iter([b""]), timeout=20))

    def round(self) -> list[str]:
        """Make one call of each kind, and return the failures."""
        failures = []
        for kind, call in self.kinds.items():
            try:
                call()
            except Exception as error:
                failures.append(f"{kind}: {error!r}")
                self._kept.close()
        return failures

    def start(self) -> None:
        def repeat() -> None:
            while not is_over.wait(PAUSE_S):
                with self.paused:
                    self.failures.extend(self.round())
                self.rounds += 1

        is_over = threading.Event()
        thread = threading.Thread(target=repeat)
        thread.start()
        self._stack.callback(thread.join)
        self._stack.callback(is_over.set)

    def _connect(self, service: str) -> None:
        with self._caller.connect(service) as connection:
            assert connection.recv(2) == b"db"

    def _request(self, method: str) -> None:
        response = ask(self._kept, method=method)
        assert response.status == 200, (response.status, response.headers["x-rostra-reason"])


def _grpc_method(caller: Caller, stack: ExitStack):
    grpc = pytest.importorskip("grpc")  # grpclib's client drops its streams at a GOAWAY
    options = {"grpc.enable_http_proxy": 0, "grpc.use_local_subchannel_pool": 1, "grpc.max_reconnect_backoff_ms": 200}
    channel = grpc.insecure_channel("{}:{}".format(*caller.addresses["rpc"]), list(options.items()))
    return stack.enter_context(channel).stream_stream(ECHO_METHOD)


def _stamp(times: dict[str, float], kind: str) -> None:
    times[kind] = time.monotonic()
