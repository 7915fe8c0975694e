"""The protocol `link-join`, with which one site asks another for a link. It only exchanges the two site cards.

    asking server                                      asked server
    TLS with a link token's certificate, or with a node certificate that the shared `encrypt` vouches for
    hello: proof of `encrypt`                    →
                                                 ←     hello: cluster ID, datacenter, proof of `encrypt`
    card, is it automatic, replication token     →
                                                 ←     state, card

The asking server learns whom it has reached before it sends anything else. So it can refuse a duplicate name before
either site writes, and shows the replication token only to its primary. A connection serves one request.

A certificate alone does not prove `encrypt`: a client that joined the other site with a join token has one too.
"""

import asyncio
import hmac
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import NamedTuple

from rostra.runtime.observability.log import RateLimited, get
from rostra.runtime.tls.enrolment_ca import LINK_TOKEN_ID
from rostra.runtime.tls.handshakes import explain
from rostra.runtime.tls.peer import peer_key_hash
from rostra.runtime.tls.secret import SECRETS_MAX, Secret
from rostra.server.federation.link.site_card import CARD_BYTES_MAX
from rostra.server.members.enrolment import EnrolmentLimiter
from rostra.server.node.forwarding import Spawn
from rostra.server.rpc.arguments import Peer, text_in
from rostra.wire.conventions.link_routing import LINK_REQUEST_NAME
from rostra.wire.errors import BadRequest, Conflict, Denied, NoLeader, RostraError, from_wire
from rostra.wire.reasons import Reason
from rostra.wire.rpc import check_hello, hello
from rostra.wire.transport.connection import FrameConnection
from rostra.wire.transport.dialing import retried_from_routed_address
from rostra.wire.transport.frames import pack, unpack_first
from rostra.wire.values.address import host_port
from rostra.wire.values.text import printable

log = get("link")

PROTOCOL = "link-join"
#: The version of this handshake. A later release that changes it must still serve the earlier ones.
VERSION = 1
DIAL_S = 4.0
REQUEST_S = 10.0
REQUESTS_AT_ONCE_MAX = 16
ENCRYPT_DIFFERS = "the two datacenters do not have the same `encrypt`: use a link token (`rostra link create`)"
_NOT_RPC = "this is not the RPC port of a Rostra server (ports.server, 8300 by default)"
_CLOSED_EARLY = (
    "closed the connection before the TLS handshake: it is a forwarder that reaches no server, or its"
    " serf_wan_allowed_cidrs or serf_lan_allowed_cidrs exclude this server"
)
_NOT_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")


class LinkRequest(NamedTuple):
    """The request of an asking site. `card` is not validated yet."""

    card: object
    is_automatic: bool = False
    replication_token: str = ""
    peering_id: str = ""  # set if the site asks for a peering: its own ID of it


class LinkReply(NamedTuple):
    """The state of the link at the asked site, or `REMOVED`, and that site's card."""

    state: str
    card: object


class Untrusted(NoLeader):
    """A server responded, but one side did not accept the other's certificate."""


class Greeter:
    """Builds this server's hellos, and checks the proofs of `encrypt` in those of others.

    A proof is bound to the keys of both ends of the TLS connection, so it is useless on any other.
    """

    def __init__(
        self,
        about: Callable[[], dict[str, object]],
        key_hash: str,
        secrets: Sequence[Secret],
        ca_proof: Callable[[], Awaitable[Mapping[str, object]]] | None = None,
    ) -> None:
        """`ca_proof` returns the fields that a site with `verify_incoming_rpc` asks for besides `encrypt`."""
        self.ca_proof = ca_proof
        self._about = about
        self._key_hash = key_hash
        self._secrets = secrets

    def hello(self, protocol: str, peer_key: str, *, proves_secret: bool, **further: object) -> bytes:
        proofs = self._proofs(self._key_hash, peer_key) if proves_secret else []
        return hello(protocol, handshake=VERSION, proofs=proofs, **self._about(), **further)

    def shares_secret(self, greeting: dict[str, object], peer_key: str) -> bool:
        given = greeting.get("proofs")
        expected = self._proofs(peer_key, self._key_hash)
        proofs = given[:SECRETS_MAX] if isinstance(given, list | tuple) and peer_key != self._key_hash else ()
        return any(isinstance(one, bytes) and hmac.compare_digest(one, own) for one in proofs for own in expected)

    def _proofs(self, sender_key: str, receiver_key: str) -> list[bytes]:
        message = f"rostra link proof v1 {sender_key} {receiver_key}".encode()
        return [hmac.digest(secret.value, message, "sha256") for secret in self._secrets]


class AskedServer:
    """A connection to a server that has said which cluster it belongs to."""

    def __init__(self, connection: FrameConnection, greeting: dict[str, object], shares_secret: bool) -> None:
        self._connection = connection
        self._version = greeting.get("handshake")
        self.cluster_id = text_in(greeting, "cluster", 64)
        self.datacenter = text_in(greeting, "datacenter", 128)
        self.shares_secret = shares_secret

    async def request(self, request: LinkRequest) -> LinkReply:
        """Ask for the link. Raises the other site's error, or NoLeader if it does not respond."""
        _check_version(self._version, self.datacenter)
        response = self._connection.first_frame()
        self._connection.send(pack(list(request)))
        try:
            async with asyncio.timeout(REQUEST_S):
                is_done, first, second = unpack_first(await response)
        except (OSError, TimeoutError) as e:
            raise NoLeader(f"{self.datacenter} did not respond ({explain(e)}): try again") from None
        except TypeError, ValueError:
            raise Conflict(f"{self.datacenter} sent a response that this version cannot read") from None
        if not is_done and first == NoLeader.code:
            raise NoLeader(f"{self.datacenter} is not ready: {printable(str(second))}")
        if not is_done:
            raise from_wire(str(first), f"{self.datacenter} refused the link: {printable(str(second))}")
        return LinkReply(str(first), second)


@asynccontextmanager
async def reach(
    host: str, port: int, context: ssl.SSLContext, greeter: Greeter, keys: Sequence[str] = ()
) -> AsyncIterator[AskedServer]:
    """Connect to a server of another site. If `keys` are given, the hash of its key must begin with one of them.

    Raises Untrusted, Conflict if the server refuses the protocol, and NoLeader if it is unreachable.
    """
    connection, server = await _greet(host, port, context, greeter, keys)
    try:
        yield server
    finally:
        connection.abort("done")


@retried_from_routed_address
async def _greet(
    host: str, port: int, context: ssl.SSLContext, greeter: Greeter, keys: Sequence[str]
) -> tuple[FrameConnection, AskedServer]:
    proof = await greeter.ca_proof() if greeter.ca_proof and not keys else {}
    connection = FrameConnection(frame_bytes_max=CARD_BYTES_MAX)
    where = host_port(host, port)
    first = connection.first_frame()
    shown = ""
    try:
        try:
            async with asyncio.timeout(DIAL_S):
                shown = peer_key_hash(await connection.dial(host, port, context, LINK_REQUEST_NAME))
                if keys and not shown.startswith(tuple(keys)):
                    raise NoLeader(f"{where} is not one of the servers that the link token names")
                connection.send(greeter.hello(PROTOCOL, shown, proves_secret=not keys, **proof))
                payload = await first
        except (OSError, TimeoutError, ValueError, OverflowError) as e:
            if isinstance(e, ssl.SSLError) and e.reason in _NOT_TLS:
                raise NoLeader(f"{where}: {_NOT_RPC}") from None
            if isinstance(e, ConnectionResetError | BrokenPipeError) and not shown:
                raise NoLeader(f"{where} {_CLOSED_EARLY}") from None
            is_closed = isinstance(e, ConnectionError) and not isinstance(e, ConnectionRefusedError)
            if is_closed or isinstance(e, ssl.SSLError):
                raise Untrusted(f"the TLS handshake with {where} failed") from None
            raise NoLeader(f"cannot reach {where}: {explain(e)}") from None
        greeting = _read_greeting(payload, where)
        return connection, AskedServer(connection, greeting, greeter.shares_secret(greeting, shown))
    except BaseException:
        connection.abort("failed")
        raise


def _read_greeting(payload: bytes, where: str) -> dict[str, object]:
    try:
        greeting = check_hello(payload)
        if not (text_in(greeting, "datacenter", 128) + text_in(greeting, "cluster", 64)).isprintable():
            raise BadRequest("its datacenter or cluster has an invalid name")
        return greeting
    except (RostraError, TypeError, ValueError) as e:
        problem = printable(str(e))
        reason = e.reason if isinstance(e, RostraError) else Reason.NONE
    if reason is Reason.NOT_A_HELLO:
        problem = _NOT_RPC
    raise Conflict(f"{where}: {problem}", reason if reason is Reason.ADDRESS_NOT_ALLOWED else Reason.NONE)


class HandshakeListener:
    """Serves `link-join`. `admit` decides about an authenticated request, and raises RostraError to refuse."""

    def __init__(
        self,
        greeter: Greeter,
        admit: Callable[[Peer, LinkRequest], Awaitable[LinkReply]],
        spawn: Spawn,
    ) -> None:
        self._greeter = greeter
        self._admit = admit
        self._spawn = spawn
        self._pace = EnrolmentLimiter()
        self._refusals = RateLimited(log, 60.0)
        self._open = 0

    async def serve(self, connection: FrameConnection, peer: Peer, greeting: dict[str, object]) -> None:
        """Take over a connection whose hello names `link-join`. Raises RostraError to refuse it."""
        if peer.local or (peer.join_token and not peer.join_token.startswith(LINK_TOKEN_ID)):
            raise Denied("a join token can only be used to join")
        if self._open >= REQUESTS_AT_ONCE_MAX or not self._pace.allow(peer.address, time.monotonic()):
            raise Conflict("too many requests for links: try again in a moment")
        self._open += 1
        request = connection.first_frame()
        connection.raise_bound(CARD_BYTES_MAX)
        connection.send(self._greeter.hello("ok", peer.key_hash, proves_secret=not peer.join_token))
        self._spawn(self._respond(connection, peer, greeting, request))

    async def _respond(
        self, connection: FrameConnection, peer: Peer, greeting: dict[str, object], request: Awaitable[bytes]
    ) -> None:
        try:
            async with asyncio.timeout(REQUEST_S):
                payload = await request
                _check_version(greeting.get("handshake"), "the asking datacenter")
                if not peer.join_token and not self._greeter.shares_secret(greeting, peer.key_hash):
                    raise Denied(ENCRYPT_DIFFERS)
                connection.send(pack([True, *await self._admit(peer, _read_request(payload))]))
        except NoLeader as e:
            connection.send(pack([False, e.code, e.message]))
        except RostraError as e:
            self._refusals.warn("refused a request for a link", key=peer.address, peer=peer.address, reason=e.message)
            connection.send(pack([False, e.code, e.message]))
        except OSError, TimeoutError:
            pass  # the asking server may have only wanted to know whose address this is
        finally:
            self._open -= 1
            connection.close()


def _read_request(payload: bytes) -> LinkRequest:
    try:
        card, is_automatic, token, *further = unpack_first(payload)
        peering_id = further[0] if further else ""
        if isinstance(token, str) and isinstance(is_automatic, bool) and isinstance(peering_id, str):
            return LinkRequest(card, is_automatic, token, peering_id)
    except TypeError, ValueError:
        pass
    raise BadRequest("the request for a link is malformed")


def _check_version(version: object, who: str) -> None:
    if version != VERSION:
        raise Conflict(f"{who} uses a newer protocol for links than version {VERSION}: upgrade the older datacenter")
