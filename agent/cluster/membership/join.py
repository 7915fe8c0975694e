"""The join port, 8301, on which nodes find servers and probe each other. Every agent listens on it, with mTLS.

A request is one frame with a map `{"kind": ...}`, and gets one frame in response. There are two kinds:

- `ping` shows that the agent is alive. If the request has a `nonce`, the agent signs it (`serve_indirect_probes`).
  With the addresses `original` and `clone`, it also tells the agent that a server has refused its clone.
- `servers` lists the servers that the agent knows.

A joining node calls `discover`, which sends `servers` to each `retry_join` address. The returned list is only a hint:
the TLS handshake with each listed server decides whether that server is trusted.
"""

import asyncio
import contextlib
import ipaddress
import random
import socket
import ssl
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import asdict, dataclass, fields
from functools import partial
from typing import Any

from rostra.agent.cluster.interface import Servers
from rostra.runtime.concurrency.tasks import Tasks, wait_at_most
from rostra.runtime.network import listeners
from rostra.runtime.network.accept import accept
from rostra.runtime.network.networks import OUTSIDE, Networks
from rostra.runtime.network.targets import ANYWHERE
from rostra.runtime.observability import conditions
from rostra.runtime.observability import log as _log
from rostra.runtime.tls.handshakes import ClosedWithoutData, Handshakes, explain
from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.liveness_proof import NONCE_BYTES, PROBE_S, PROOF_BYTES_MAX, Prover
from rostra.runtime.tls.peer import peer_key_hash
from rostra.wire.conventions.clones import PART, REMEDY, SHOWN_S, describe_clone
from rostra.wire.errors import BadRequest, Denied, NoLeader, RostraError
from rostra.wire.methods.members import PROBE_PROOF, PROBE_REQUESTS
from rostra.wire.transport.connection import FrameConnection
from rostra.wire.transport.dialing import open_transport
from rostra.wire.transport.frames import pack, unpack, unpack_first
from rostra.wire.values.address import host_port, split_optional_port

log = _log.get("join")

PORT = 8301
CONNECTIONS_MAX = 512
#: Maximum concurrent outgoing handshakes. Each blocks the event loop for a millisecond.
HANDSHAKES_MAX = 16
TIMEOUT_S = 3.0
IDLE_S = 30.0
REQUEST_BYTES_MAX = 4096
ANSWER_BYTES_MAX = 256 << 10
SERVERS_MAX = 256
#: Maximum number of addresses used for one DNS name.
ADDRESSES_MAX = 16
#: OpenSSL's error reasons for a peer that does not speak TLS.
NOT_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "UNKNOWN_PROTOCOL", "HTTP_REQUEST")
#: The limit on indirect probes. A server asks for fewer. More are dropped.
PROBES_AT_ONCE = 32
#: The pause before volunteering again as a prober after a lost connection.
AGAIN_S = 1.0
#: The pause if the server has enough probers.
UNWANTED_S = 60.0


@dataclass(frozen=True, slots=True)
class ServerHint:
    """A server's address and identity as another node reports them. `key_hash` is "" if that node does not know it."""

    host: str
    port: int
    key_hash: str = ""
    node_id: str = ""
    name: str = ""
    datacenter: str = ""

    def __str__(self) -> str:
        return host_port(self.host, self.port)


@dataclass(frozen=True, slots=True)
class AgentInfo:
    """An agent's description of itself. `rpc_address` and `rpc_port` are those of its server, if it runs one."""

    node_id: str
    name: str
    role: str  # server | client
    datacenter: str
    version: str = ""
    rpc_address: str = ""
    rpc_port: int = 0
    key_hash: str = ""
    process: str = ""  # random at each start, to tell the agent from its clones


# -- the listener ----------------------------------------------------------------------------------------------------


class JoinListener:
    """The listener on the join port. It limits connections, handshakes and idle time, and logs rejections sparingly."""

    def __init__(
        self,
        identity: NodeIdentity,
        info: Callable[[], AgentInfo],
        servers: Callable[[], Iterable[ServerHint]],
        *,
        connections_max: int = CONNECTIONS_MAX,
        timeout_s: float = TIMEOUT_S,
        idle_s: float = IDLE_S,
        networks: Sequence[str] = (),
    ) -> None:
        self._networks = Networks(networks)
        self._info = info
        self._servers = servers
        self._connections_max = connections_max
        self._idle_s = idle_s
        self._prover = Prover(identity.key_path, identity.node_name)
        self._sockets: list[socket.socket] = []
        self._tasks = Tasks("join")
        self.connections = 0
        self._handshakes = Handshakes(identity.server_context, timeout_s=timeout_s)
        self._rejects = _log.RateLimited(log, 10.0)

    async def start(self, host: str, port: int = PORT) -> int:
        """Listen on one address, and return the bound port. May be called for several addresses. Raises OSError."""
        listener = listeners.listen(host, port, 512, dual_stack=True)
        listener.setblocking(False)
        self._sockets.append(listener)
        bound: int = listener.getsockname()[1]
        self._tasks.supervise(f"accept {host}:{bound}", partial(self._accept, listener))
        return bound

    async def stop(self) -> None:
        """Close the listeners and every connection."""
        await self._tasks.stop(1.0)
        for listener in self._sockets:
            listener.close()

    async def _accept(self, listener: socket.socket) -> None:
        while True:
            accepted, host = await accept(listener)
            if host not in self._networks:
                accepted.close()
                self._reject(host, OUTSIDE)
                continue
            if self.connections >= self._connections_max and not self._handshakes.evict_one():
                accepted.close()
                self._reject(host, f"{self.connections} connections are open")
                continue
            self.connections += 1
            self._tasks.start("connection", self._serve(accepted, host))

    async def _serve(self, accepted: socket.socket, host: str) -> None:
        session = _Asker(self._info, self._servers, self._prover)
        try:
            await self._handshakes.handshake(accepted, lambda: session)
            peer_key_hash(session.ssl_object)
            await session.until_idle(self._idle_s)
        except TimeoutError:
            self._reject(host, "no TLS handshake in time")
        except ClosedWithoutData:
            pass  # a port check, such as the leader's when it suspects that this node is slow
        except (OSError, ssl.SSLError, ValueError) as e:
            self._reject(host, explain(e))
        except Exception as e:
            conditions.report_defect("join port", e, peer=host)
        finally:
            self.connections -= 1
            session.abort("closed")
            accepted.close()

    def _reject(self, host: str, reason: str) -> None:
        self._rejects.warn("connection to the join port rejected", peer=host, reason=reason)


class _Asker(FrameConnection):
    """An incoming connection to the join port."""

    def __init__(
        self, info: Callable[[], AgentInfo], servers: Callable[[], Iterable[ServerHint]], prover: Prover
    ) -> None:
        super().__init__(self._answer, self._end, frame_bytes_max=REQUEST_BYTES_MAX)
        self._info = info
        self._servers = servers
        self._prover = prover
        self._ended = asyncio.Event()
        self._asked = False

    async def until_idle(self, idle_s: float) -> None:
        """Wait until the peer disconnects or sends no request for `idle_s`."""
        while not self._ended.is_set():
            self._asked = False
            if not await wait_at_most(idle_s, self._ended.wait()) and not self._asked:
                return

    def _end(self, _reason: str) -> None:
        self._ended.set()

    def _answer(self, payload: bytes) -> None:
        self._asked = True
        try:
            request = unpack_first(payload)
            kind = request.get("kind") if isinstance(request, dict) else None
            if kind == "ping":
                reply: dict[str, object] = {"kind": "pong", "self": asdict(self._info())}
                if type(nonce := request.get("nonce")) is bytes and len(nonce) == NONCE_BYTES:
                    reply["proof"] = self._prover.prove(nonce)
                if clone := _text(request, "clone"):
                    problem = describe_clone(self._info().name, _text(request, "original"), clone)
                    conditions.report(PART, problem, REMEDY, for_s=SHOWN_S)
            elif kind == "servers":
                servers = list(self._servers())[:SERVERS_MAX]
                reply = {"kind": "servers", "self": asdict(self._info()), "servers": [asdict(s) for s in servers]}
            else:
                raise BadRequest("unknown request")
        except (ValueError, RostraError) as e:
            reply = {"kind": "error", "reason": str(e)}
        self.send(pack(reply))
        if self.queued_bytes > ANSWER_BYTES_MAX:
            self.abort("peer does not read")


# -- asking ----------------------------------------------------------------------------------------------------------


async def discover(
    addresses: Sequence[str],
    identity: NodeIdentity,
    *,
    port: int = PORT,
    timeout_s: float = TIMEOUT_S,
    on_agent: Callable[[str, AgentInfo], None] | None = None,
    on_failure: Callable[[str, str], None] | None = None,
) -> list[ServerHint]:
    """Ask the agents at `addresses` (host or host:port) for servers. Return the servers in order, without duplicates.

    If an address is a DNS name, all of its IP addresses are tried. `on_failure(address, reason)` is called for each
    address at which no agent responds; nothing is raised.
    """
    places = asyncio.Semaphore(HANDSHAKES_MAX)
    proved: dict[tuple[str, int], str] = {}  # where a server's own agent has shown its key

    async def ask(address: str) -> list[ServerHint]:
        try:
            host, at = parse_address(address, port)
            hosts = await resolve_host(host, timeout_s)
        except (OSError, RostraError) as e:
            answers: list[list[ServerHint] | Exception] = [e]
        else:
            answers = await asyncio.gather(*(ask_one(address, host, at) for host in hosts))
        failures = [a for a in answers if isinstance(a, Exception)]
        if len(failures) == len(answers) and on_failure is not None:
            reasons = dict.fromkeys(e.message if isinstance(e, RostraError) else explain(e) for e in failures)
            on_failure(address, "; ".join(reasons))
        return [server for answer in answers if isinstance(answer, list) for server in answer]

    async def ask_one(address: str, host: str, port: int) -> list[ServerHint] | Exception:
        try:
            async with places:
                reply, key_hash = await _ask(host, port, identity, {"kind": "servers"}, timeout_s)
            info = _parse_info(reply.get("self"))
            servers = [_parse_server(s) for s in _list(reply.get("servers"))[:SERVERS_MAX]]
        except ssl.SSLError as e:
            return BadRequest(_no_join_port(port)) if e.reason in NOT_TLS else e
        except (OSError, ValueError, RostraError) as e:
            return e
        if on_agent is not None:
            on_agent(address, info)
        if info.role == "server" and info.rpc_port:
            own = ServerHint(
                info.rpc_address or host, info.rpc_port, key_hash, info.node_id, info.name, info.datacenter
            )
            servers.insert(0, own)
            proved[own.host, own.port] = key_hash
        return servers

    answers = await asyncio.gather(*(ask(a) for a in dict.fromkeys(addresses)))
    return _each_once([server for answer in answers for server in answer], proved)


def _each_once(named: Sequence[ServerHint], proved: Mapping[tuple[str, int], str]) -> list[ServerHint]:
    """Deduplicate servers by address and key.

    If one address is reported with several keys, the key that the server's own agent showed in its TLS handshake
    (`proved`) comes first. Other agents may still report the key of a previous server at that address.
    """
    found: dict[tuple[str, int], dict[str, ServerHint]] = {}
    for server in named:
        found.setdefault((server.host, server.port), {}).setdefault(server.key_hash, server)
    servers: list[ServerHint] = []
    for place, keys in found.items():
        at_place = sorted(keys.values(), key=lambda s: s.key_hash != proved.get(place))
        servers += [s for s in at_place if s.key_hash or len(keys) == 1]
    return servers


async def resolve_host(host: str, timeout_s: float) -> list[str]:
    """Resolve a host name to its addresses. An IP address is returned as it is. Raises OSError."""
    with contextlib.suppress(ValueError):
        return [str(ipaddress.ip_address(host))]
    async with asyncio.timeout(timeout_s):
        found = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(str(where[0]) for *_, where in found))[:ADDRESSES_MAX]


async def fetch_proof(
    host: str, port: int, key_hash: str, nonce: bytes, identity: NodeIdentity, timeout_s: float
) -> object:
    """Ask the node with the key `key_hash` to sign `nonce`, as proof that it is alive, and return the signature.

    Raises OSError, TimeoutError (no response) or Denied (another node responds).
    """
    reply, _ = await _ask(host, port, identity, {"kind": "ping", "nonce": nonce}, timeout_s, key_hash)
    return reply.get("proof")


async def _ask(
    host: str,
    port: int,
    identity: NodeIdentity,
    request: dict[str, object],
    timeout_s: float,
    expected_key_hash: str = "",
) -> tuple[dict[str, object], str]:
    """Send one request on a new connection. Return the response and the hash of the peer's key."""
    asking = _Asking()
    try:
        async with asyncio.timeout(timeout_s):
            await open_transport(
                asking,
                host,
                port,
                ssl=identity.client_context(),
                server_hostname="",
                ssl_handshake_timeout=timeout_s,
                ssl_shutdown_timeout=1.0,
            )
            key_hash = peer_key_hash(asking.ssl_object)
            if expected_key_hash and key_hash != expected_key_hash:
                raise Denied(f"the node at {host}:{port} has an unexpected key")
            asking.send(pack(request))
            reply = unpack_first(await asking.answer())
    except BaseException:
        asking.abort()  # an answer that came after our orderly end would be an error of TLS, with a traceback
        raise
    finally:
        asking.close()
    if not isinstance(reply, dict) or reply.get("kind") not in ("pong", "servers", "error"):
        raise BadRequest(_no_join_port(port))  # it is the port of a server's RPC, most likely
    if reply.get("kind") == "error":
        raise BadRequest(f"{host}:{port}: {str(reply.get('reason'))[:200]}")
    return reply, key_hash


def _no_join_port(port: int) -> str:
    return f"not a join port; joins use {PORT}" if port != PORT else "the program at this address is not a Rostra agent"


class _Asking(FrameConnection):
    """An outgoing connection for one request."""

    def __init__(self) -> None:
        super().__init__(self._answered, frame_bytes_max=ANSWER_BYTES_MAX)
        self._payload: bytes | None = None
        self._error: Exception | None = None
        self._changed = asyncio.Event()

    async def answer(self) -> bytes:
        """Wait for the response. Raise the connection's error if it ends first."""
        await self._changed.wait()
        if self._payload is not None:
            return self._payload
        if isinstance(self._error, ssl.SSLError):
            raise self._error
        # What the peer said about it may have been lost with the connection (it is reset when our request is unread).
        raise ConnectionResetError(
            "the peer ended the connection after the handshake: it may be at its connection limit, or not trust this"
            " node's certificate (this node may need a join token; is `encrypt` the same on both nodes?)"
        )

    def connection_lost(self, exc: Exception | None) -> None:
        # In TLS 1.3 a client learns by its first read that its certificate was refused: keep the reason whole.
        self._error = exc
        self._changed.set()
        super().connection_lost(exc)

    def _answered(self, payload: bytes) -> None:
        self._payload = payload
        self._changed.set()


def parse_address(address: str, port: int = PORT) -> tuple[str, int]:
    """Split `host`, `host:port`, `[v6]`, `[v6]:port` or a bare IPv6 address into host and port. Raises BadRequest."""
    text = address.strip()
    host, given = split_optional_port(text)
    if text.startswith("[") and text != f"[{host}]" and not text.startswith(f"[{host}]:"):
        raise BadRequest(f"address {address!r}: expected [address]:port")
    if given:
        if not (given.isascii() and given.isdigit() and 0 < int(given) < 65536):
            raise BadRequest(f"address {address!r}: {given!r} is not a port")
        port = int(given)
    if not host or any(c.isspace() for c in host):
        raise BadRequest(f"address {address!r}: no host")
    return host, port


def _parse_info(data: object) -> AgentInfo:
    if not isinstance(data, Mapping):
        raise BadRequest("the response does not identify its sender")
    return AgentInfo(**_values(AgentInfo, data))


def _parse_server(data: object) -> ServerHint:
    if not isinstance(data, Mapping) or not data.get("host"):
        raise BadRequest("the response names a server without an address")
    return ServerHint(**_values(ServerHint, data))


def _values(kind: type[AgentInfo] | type[ServerHint], data: Mapping[str, object]) -> dict[str, Any]:
    """Extract and validate the values in `data` for the fields of the dataclass `kind`. Integers must be valid
    ports.
    """
    return {f.name: (_port if f.type is int else _text)(data, f.name) for f in fields(kind)}


def _list(value: object) -> Sequence[object]:
    if not isinstance(value, (list, tuple)):
        raise BadRequest("the response lists no servers")
    return value


def _text(data: Mapping[str, object], name: str) -> str:
    value = data.get(name, "")
    if not isinstance(value, str) or len(value) > 255 or not value.isprintable():
        raise BadRequest(f"the response's {name} is not a string")
    return value


def _port(data: Mapping[str, object], name: str) -> int:
    value = data.get(name, 0)
    if not isinstance(value, int) or not 0 <= value < 65536:
        raise BadRequest(f"the response's {name} is not a port")
    return value


async def serve_indirect_probes(servers: Servers, identity: NodeIdentity) -> None:
    """Probe the nodes that the leader cannot reach (`server/leader/probing.py`), until cancelled.

    Probe requests come only from the server that the agent is connected to. The agent opens a TLS connection to the
    suspected node, and continues only if the peer has that node's key. The node signs a nonce, and the agent returns
    the signature to the server. The agent reports nothing else, not even a failure, so that it cannot be used as a
    port scanner.
    """
    async with Tasks("agent.witness") as probes:
        while True:
            pause_s = UNWANTED_S
            try:
                async with aclosing(servers.download(PROBE_REQUESTS, {})) as orders:
                    async for order in orders:
                        if len(probes) < PROBES_AT_ONCE:
                            probes.start("probe a node", _probe(servers, identity, *unpack(order)[:4]))
            except RostraError as error:
                pause_s = AGAIN_S if isinstance(error, NoLeader) else UNWANTED_S
            await asyncio.sleep(pause_s * random.uniform(0.5, 1.5))  # noqa: S311 - spreads agents, guards nothing


async def _probe(servers: Servers, identity: NodeIdentity, host: str, port: int, key_hash: str, nonce: bytes) -> None:
    if ANYWHERE.refusal(host):  # nodes choose their addresses: refuse host names and cloud metadata addresses
        return
    with suppress(OSError, ValueError, RostraError):
        proof = await fetch_proof(host, port, key_hash, nonce, identity, PROBE_S)
        if type(proof) is bytes and len(proof) <= PROOF_BYTES_MAX:
            await servers.call(PROBE_PROOF, {"nonce": nonce, "proof": proof}, timeout_s=PROBE_S, once=True)
