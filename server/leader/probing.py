"""Probes nodes that may have failed: directly from the leader, and indirectly through agents.

An agent may reach a node that the leader cannot. So some agents keep a stream open to their server and act as its
indirect probers (*witnesses*). `failure_detector.py` decides which nodes to probe.

Only the leader requests probes, and it sends the requests through the servers. Only cluster members can be probed, so
probes cannot be used to scan other ports. A prober returns either a signature by the probed node or nothing
(`runtime/tls/liveness_proof.py`). So a prober cannot make a dead node look alive or a live node look dead.
"""

import asyncio
import secrets
import ssl
from collections.abc import Callable
from contextlib import suppress

from rostra.runtime.tls.liveness_proof import NONCE_BYTES, PROBE_S, PROOF_BYTES_MAX, is_proof
from rostra.server.leader.failure_detector import ProberRotation, Round
from rostra.server.node.server_node import ServerNode
from rostra.server.node.server_pool import answers
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import by_node_key, handle, handle_stream, method_table
from rostra.server.state.engine.rows import MemberRow
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Denied, RostraError
from rostra.wire.methods import Done, NoArguments
from rostra.wire.methods.members import PROBE_INDIRECTLY, PROBE_PROOF, PROBE_REQUESTS, ProbeProof, ProbeRequest
from rostra.wire.rpc import ServedBytes
from rostra.wire.transport.dialing import connect
from rostra.wire.transport.frames import pack


class Probing:
    """Sends direct and indirect probes. `table` holds the RPC methods for indirect probes.

    `is_heard(peer)` tells whether a probing agent was heard from recently. An open stream does not prove that the agent
    is reachable, because the stream stays open during a network partition.
    """

    def __init__(
        self, node: ServerNode, context: Callable[[], ssl.SSLContext], is_heard: Callable[[Peer], bool]
    ) -> None:
        self._node = node
        self._context = context
        self._is_heard = is_heard
        self._rota = ProberRotation()
        self._witnesses: dict[str, tuple[Peer, ServedBytes]] = {}
        self._awaited: dict[tuple[str, bytes], asyncio.Future[bytes]] = {}  # by witness and nonce
        self.table = method_table(
            handle_stream(PROBE_REQUESTS, self.orders, by_node_key),
            handle(PROBE_PROOF, self.proof, by_node_key),
            handle(PROBE_INDIRECTLY, self.ask, by_node_key),
        )

    async def answers(self, member: MemberRow, timeout_s: float = 1.0) -> bool:
        """Probe a member directly, and return whether it responds."""
        return await answers(member, self._context(), timeout_s)

    async def carry_out(self, round_: Round, alive: Callable[[], None], port_is_open: Callable[[], None]) -> None:
        """Probe a suspect node once, both directly and through other agents.

        Call `alive` when the first response arrives. If the node is about to be declared failed, also check its port,
        and call `port_is_open` if the port accepts connections.
        """
        member = round_.member
        has_answered = False
        self._node.counts["probe_rounds"] += 1

        def answered() -> None:
            nonlocal has_answered
            if not has_answered:
                has_answered = True
                self._node.counts["probe_rounds_answered"] += 1
                alive()

        async def own() -> None:
            if await self.answers(member, PROBE_S):
                answered()

        async def through(server_id: str) -> None:
            nonce = secrets.token_bytes(NONCE_BYTES)
            with suppress(RostraError, TimeoutError):
                async with asyncio.timeout(PROBE_S):
                    proof = await self._through(server_id, member, nonce)
                if not has_answered and is_proof(proof, member.name, member.key_hash, nonce):
                    answered()

        port_check = [self.check_port(member, port_is_open)] if round_.is_late else []
        await asyncio.gather(own(), *port_check, *map(through, round_.through))

    async def check_port(self, member: MemberRow, port_is_open: Callable[[], None]) -> None:
        """Call `port_is_open` if a member's join port accepts a TCP connection."""
        if await is_port_open(member):
            port_is_open()

    async def _through(self, server_id: str, member: MemberRow, nonce: bytes) -> object:
        if server_id == self._node.node_id:
            return await self._order(member, nonce)
        server = self._node.peer(server_id)
        return server and await PROBE_INDIRECTLY.call(server, {"name": member.name, "nonce": nonce})

    async def ask(self, peer: Peer, args: ProbeRequest, caller: Caller | None) -> bytes:
        """Have an agent of this server probe a member. Return the member's signed proof of liveness, or b"" if there is
        none.
        """
        if peer.role != "server":
            raise Denied("only servers may request a probe")
        member = self._node.store.tables.members.get(args["name"])
        nonce = args["nonce"]
        if type(nonce) is not bytes or len(nonce) != NONCE_BYTES:
            raise BadRequest(f"a nonce has {NONCE_BYTES} bytes")
        return b"" if member is None else await self._order(member, nonce)

    async def _order(self, member: MemberRow, nonce: bytes) -> bytes:
        def is_fit(name: str) -> bool:
            peer, stream = self._witnesses[name]
            return name != member.name and stream.credit > 0 and self._is_heard(peer)

        witness = self._rota.pick(is_fit, self._node.clock())
        if not witness:
            return b""
        awaited: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._awaited[witness, nonce] = awaited
        try:
            async with asyncio.timeout(PROBE_S):
                await self._witnesses[witness][1].send_bytes(
                    pack((member.address, member.serf_port, member.key_hash, nonce))
                )
                return await awaited
        except TimeoutError:
            return b""
        finally:
            self._awaited.pop((witness, nonce), None)

    async def orders(self, peer: Peer, args: NoArguments, caller: Caller | None, stream: ServedBytes) -> Done:
        """Stream probe requests, [address, port, key hash, nonce], to an agent that offers to probe other nodes.

        The stream ends at once if this server has enough probing agents.
        """
        if not self._rota.add(peer.name):
            return ()
        own = self._witnesses[peer.name] = peer, stream
        try:
            await asyncio.Event().wait()
        finally:
            if self._witnesses.get(peer.name) is own:
                del self._witnesses[peer.name]
                self._rota.remove(peer.name)
        return ()

    async def proof(self, peer: Peer, args: ProbeProof, caller: Caller | None) -> Done:
        """Accept the signed proof of liveness that an agent got from a probed node. An unrequested proof is dropped."""
        proof = args["proof"]
        if type(proof) is not bytes or len(proof) > PROOF_BYTES_MAX:
            raise BadRequest(f"a proof has {PROOF_BYTES_MAX} bytes at most")
        if (awaited := self._awaited.get((peer.name, args["nonce"]))) and not awaited.done():
            awaited.set_result(proof)
        return ()


async def is_port_open(member: MemberRow) -> bool:
    """Return whether a member's port accepts TCP connections. A stalled agent's port still does; a dead agent's does
    not.

    The result is the kernel's, so it is right even if this process was too busy to see the connection in time.
    """
    try:
        connection = await connect(member.address, member.serf_port, PROBE_S)
    except OSError, ValueError, OverflowError:  # the last two mean an invalid address
        return False
    connection.close()
    return True
