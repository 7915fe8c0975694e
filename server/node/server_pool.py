"""This server's connections to each other server: one for Raft (dialled by the server with the higher ID) and one for
RPC.

Every connection uses mTLS, and the peer must present the key that the Raft configuration has for it. A peer that is
down is retried with a short backoff. A connection is closed if a ping gets no response, because a network partition
would leave it open. A peer's address may have changed, so this server first tries the address that the peer was last
heard from, then an address that another server reported, and then the address in the Raft configuration.
"""

import asyncio
import ssl
import time
from collections.abc import Callable, Iterable
from functools import partial

from rostra.runtime.concurrency.backoff import NO_JITTER, Backoff
from rostra.runtime.concurrency.tasks import retry
from rostra.runtime.observability import conditions
from rostra.runtime.observability.log import get
from rostra.runtime.tls.handshakes import explain
from rostra.runtime.tls.peer import peer_key_hash
from rostra.server.raft.configuration import Member
from rostra.server.state.engine.rows import MemberRow
from rostra.wire.conventions.clones import OWN_PART, REMEDY, SHOWN_S, problem_in
from rostra.wire.errors import Denied, NoLeader, RostraError
from rostra.wire.feature_level import level_in, version_in
from rostra.wire.methods.status import PING
from rostra.wire.reasons import Reason
from rostra.wire.rpc import RpcClient, check_hello, hello
from rostra.wire.transport.connection import FrameConnection
from rostra.wire.transport.dialing import retried_from_routed_address
from rostra.wire.transport.frames import PEER_FRAME_BYTES_MAX, pack, unpack

log = get("peers")

#: The initial dial timeout. It doubles after each timeout, or servers on a busy machine would keep restarting their
#: handshakes.
DIAL_S = 2.0
#: The maximum dial timeout.
DIAL_MOST_S = 8.0
#: The retry interval.
RETRY_S = 0.2
#: Its maximum after refusals. Each refusal costs a handshake, and a removed server is refused permanently.
REFUSED_MOST_S = 2.0
PING_EVERY_S = 0.5
PING_TIMEOUT_S = 1.5
#: Returns the hash of a peer's key, or raises ValueError to refuse its certificate.
KeyOf = Callable[[ssl.SSLObject], str]


@retried_from_routed_address
async def dial(
    host: str,
    port: int,
    context: ssl.SSLContext,
    greeting: bytes,
    *,
    key_hash: str | None,
    timeout_s: float = DIAL_S,
    key_of: KeyOf | None = None,
) -> tuple[FrameConnection, dict[str, object], str]:
    """Connect to a peer and exchange hello messages. Return (the connection, the peer's hello, the hash of the peer's
    key).

    Raises BadRequest, and the same errors as `ask`.
    """
    connection, answer, shown = await ask(
        host, port, context, greeting, key_hash=key_hash, timeout_s=timeout_s, key_of=key_of
    )
    try:
        return connection, check_hello(answer), shown
    except RostraError:
        connection.abort("refused")
        raise


async def ask(
    host: str,
    port: int,
    context: ssl.SSLContext,
    first_frame: bytes,
    *,
    key_hash: str | None,
    timeout_s: float,
    key_of: KeyOf | None = None,
) -> tuple[FrameConnection, bytes, str]:
    """Connect, send one frame and wait for the response. Return the connection, the response and the peer's key hash.

    If `key_hash` is None, accept any key that the trust anchors vouch for. Raises Denied for a wrong key, and NoLeader
    if the peer is unreachable.
    """
    key_of = key_of or peer_key_hash
    connection = FrameConnection()
    first = connection.first_frame()
    try:
        async with asyncio.timeout(timeout_s):
            shown = key_of(await connection.dial(host, port, context))
            if key_hash is not None and shown != key_hash:
                raise Denied(f"{host}:{port} presented a key that differs from the one in the member list")
            connection.send(first_frame)
            return connection, await first, shown
    # the last two mean an invalid address
    except (OSError, ssl.SSLError, TimeoutError, ValueError, OverflowError) as e:
        connection.abort("dial failed")
        raise NoLeader(f"cannot reach {host}:{port}: {explain(e)}") from None
    except BaseException:
        connection.abort("refused")
        raise


async def answers(member: MemberRow, context: ssl.SSLContext, timeout_s: float) -> bool:
    """Return whether a member's agent responds on its join port with the expected name, id and key."""
    return await ping_agent(member, context, timeout_s) is not None


async def ping_agent(
    member: MemberRow, context: ssl.SSLContext, timeout_s: float, **fields: str
) -> dict[str, object] | None:
    """Send a ping with `fields` to a member's join port. Return its agent's description of itself, or None."""
    try:
        connection, answer, _ = await ask(
            member.address,
            member.serf_port,
            context,
            pack({"kind": "ping", **fields}),
            key_hash=member.key_hash,
            timeout_s=timeout_s,
        )
    except RostraError:
        return None
    connection.close()
    try:
        said = unpack(answer)["self"]
        return said if (said["name"], said["node_id"]) == (member.name, member.node_id) else None
    except ValueError, TypeError, KeyError:
        return None


class Peers:
    """The pool of RPC clients to all other servers."""

    def __init__(
        self,
        *,
        me: str,
        context: Callable[[], ssl.SSLContext],
        about: Callable[[], dict[str, object]],
        spawn: Callable[..., asyncio.Task[object]],
        refusal: Callable[[str, str, int], str] = lambda name, version, level: "",
    ) -> None:
        """Create an empty pool. `refusal(name, version, level)` returns why a server's version is incompatible,
        or "".
        """
        self._refusal = refusal
        self._me = me
        self._context = context
        self._about = about
        self._spawn = spawn
        self._members: dict[str, Member] = {}
        self._tasks: dict[str, asyncio.Task[object]] = {}
        self._clients: dict[str, RpcClient] = {}
        #: The hello of each server that has a client.
        self.hellos: dict[str, dict[str, object]] = {}
        self._patience: dict[str, float] = {}  # dial timeouts in seconds, if longer than DIAL_S
        self._hints: dict[str, tuple[str, int]] = {}  # where a server itself was reached or heard from
        self._hearsay: dict[str, tuple[str, int]] = {}  # addresses that other servers reported

    def follow(self, members: Iterable[Member]) -> None:
        """Keep an RPC client connected to every other server in `members`. Close the clients of servers that are not
        listed.
        """
        self._members = {m.id: m for m in members if m.id != self._me}
        for server_id in [i for i in self._tasks if i not in self._members]:
            self._tasks.pop(server_id).cancel()
            self._patience.pop(server_id, None)
            self._hints.pop(server_id, None)
            self._hearsay.pop(server_id, None)
        for server_id, member in self._members.items():
            for known in (self._hints, self._hearsay):
                if known.get(server_id) == (member.host, member.port):
                    del known[server_id]
            if server_id not in self._tasks:
                keep = partial(self._keep, server_id)
                self._tasks[server_id] = self._spawn(retry(f"connection to server {member.name}", keep))

    def client(self, server_id: str) -> RpcClient | None:
        return self._clients.get(server_id)

    def clients(self) -> list[tuple[str, RpcClient]]:
        """Return (name, client) for each server that is connected now."""
        return [(self._members[i].name, c) for i, c in self._clients.items() if i in self._members and c.open]

    def hint(self, server_id: str, host: str, port: int) -> None:
        """Record the address at which an authenticated server was reached or heard from."""
        member = self._members.get(server_id)
        if member is not None and (member.host, member.port) != (host, port):
            self._hints[server_id] = (host, port)
        else:
            self._hints.pop(server_id, None)

    def hear_say(self, server_id: str, host: str, port: int) -> None:
        """Record a server's address as reported by a third server.

        The report may be outdated, so an address that this server has observed itself (see `hint`) is tried first.
        """
        member = self._members.get(server_id)
        if member is not None and (member.host, member.port) != (host, port):
            self._hearsay[server_id] = (host, port)

    def where(self, member: Member) -> tuple[str, int]:
        """Return the last known address of a server, to pass on to others."""
        return self._hints.get(member.id, (member.host, member.port))

    def address_of(self, server_id: str) -> tuple[str, int] | None:
        """Return the last known address of a server, or None if this pool does not follow it."""
        member = self._members.get(server_id)
        return None if member is None else self.where(member)

    def has_server(self, host: str) -> bool:
        """Return whether `host` is the address of another server. This does not authenticate connections from that
        address.
        """
        return any(self.where(member)[0] == host for member in self._members.values())

    async def dial_raft(self, member: Member) -> FrameConnection:
        """Open a Raft connection and exchange hellos. Raises RostraError."""
        connection, _ = await self._dial(member, "raft")
        return connection

    async def knock(self, member: Member) -> dict[str, object]:
        """Return a server's reply to an admission check, which has its time. Raises RostraError."""
        connection, answer, _ = await self._dial_where_it_may_be(member, hello("knock", **self._about()))
        connection.close()
        return answer

    async def _dial(self, member: Member, protocol: str) -> tuple[FrameConnection, dict[str, object]]:
        connection, answer, _ = await self._dial_where_it_may_be(member, hello(protocol, **self._about()))
        if reason := self._refusal(member.name, version_in(answer), level_in(answer)):
            connection.abort("refused")
            raise Denied(reason)
        connection.is_of_the_cluster()
        return connection, answer

    async def _dial_where_it_may_be(
        self, member: Member, greeting: bytes
    ) -> tuple[FrameConnection, dict[str, object], str]:
        for known in (self._hints, self._hearsay):
            place = known.get(member.id)
            if place is None:
                continue
            try:
                return await dial(*place, self._context(), greeting, key_hash=member.key_hash, timeout_s=1.0)
            except RostraError:
                if known.get(member.id) == place:
                    del known[member.id]
        patience_s = self._patience.pop(member.id, DIAL_S)
        began = time.monotonic()
        context = self._context()
        try:
            return await dial(
                member.host, member.port, context, greeting, key_hash=member.key_hash, timeout_s=patience_s
            )
        except NoLeader:
            if time.monotonic() - began >= patience_s:
                self._patience[member.id] = min(2 * patience_s, DIAL_MOST_S)
            raise

    async def _keep(self, server_id: str) -> None:
        told = ""
        backoff = Backoff(RETRY_S, REFUSED_MOST_S, factor=1.3, jitter=NO_JITTER)
        while (member := self._members.get(server_id)) is not None:
            try:
                await self._session(member)
                told = ""
                backoff.reset()
            except RostraError as e:
                if not isinstance(e, Denied):
                    backoff.reset()
                if e.reason is Reason.CLONE:
                    conditions.report(OWN_PART, problem_in(e.message), REMEDY, is_critical=True, for_s=SHOWN_S)
                elif told != e.message:
                    log.warn("server is unreachable; retrying", server=member.name, error=e.message)
                    told = e.message
            await asyncio.sleep(backoff.next_s())

    async def _session(self, member: Member) -> None:
        connection, answer = await self._dial(member, "peer")
        client = RpcClient(connection, answer, request_bytes_max=PEER_FRAME_BYTES_MAX)
        connection.on_frame = client.on_frame
        connection.on_lost = client.on_lost
        self._clients[member.id] = client
        self.hellos[member.id] = answer
        try:
            while client.open:
                async with asyncio.timeout(PING_TIMEOUT_S):
                    await PING.call(client, {})
                await asyncio.sleep(PING_EVERY_S)
        except TimeoutError:
            log.warn("server does not respond; closing the connection", server=member.name)
        finally:
            if self._clients.get(member.id) is client:
                del self._clients[member.id]
                del self.hellos[member.id]
            connection.abort("done")
