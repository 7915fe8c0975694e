"""This agent probes silent nodes for the leader, which may not reach what this host does (`server/leader/probing.py`).

Orders come from its server alone. It begins TLS, goes on only where the suspect's key answers, and brings back the
suspect's signature. Of everything else it says nothing, not even that it has failed: it is of no use as a scanner.
"""

from __future__ import annotations

import asyncio
import random
from contextlib import aclosing, suppress

from rostra.agent.cluster.interface import Servers
from rostra.agent.cluster.join import fetch_proof
from rostra.runtime.tasks import Tasks
from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.liveness_proof import PROBE_S, PROOF_BYTES_MAX
from rostra.wire.errors import NoLeader, RostraError
from rostra.wire.frames import unpack
from rostra.wire.methods.members import PROBE_PROOF, PROBE_REQUESTS
from rostra.wire.targets import ANYWHERE

#: A server asks for fewer. More are dropped.
PROBES_AT_ONCE = 32
#: When it offers itself again: after a lost session, and where the server has enough witnesses or is too old for any.
AGAIN_S, UNWANTED_S = 1.0, 60.0


async def serve_indirect_probes(servers: Servers, identity: NodeIdentity) -> None:
    """Ends only by cancellation."""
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
    if ANYWHERE.refusal(host):  # a node says its address itself: no name is looked up, and no cloud's metadata is asked
        return
    with suppress(OSError, ValueError, RostraError):
        proof = await fetch_proof(host, port, key_hash, nonce, identity, PROBE_S)
        if type(proof) is bytes and len(proof) <= PROOF_BYTES_MAX:
            await servers.call(PROBE_PROOF, {"nonce": nonce, "proof": proof}, timeout_s=PROBE_S, once=True)
