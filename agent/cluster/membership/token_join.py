"""Joins a cluster with a join token, by sending one request to a server before the agent starts.

Both sides authenticate in the TLS handshake: the node's certificate proves that it holds the join token, and the
server's certificate proves that it belongs to the cluster. The node then receives a certificate from the cluster CA,
the list of servers, their access policy and an agent token. It accepts them from a server whose key the token lists,
or which proves that it holds the CA's key (`runtime/tls/server_proof.py`).
"""

import asyncio
import json
import random
import ssl
import time
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from pathlib import Path
from typing import Any, NamedTuple

from rostra import __version__
from rostra.agent.cluster.access.tokens import keep_agent_token
from rostra.agent.cluster.connection.saved_servers import FILE_NAME
from rostra.agent.cluster.membership.join import parse_address, resolve_host
from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.storage.files import write_durably
from rostra.runtime.storage.stored_policy import write_policy
from rostra.runtime.tls.handshakes import explain
from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.join_token import JoinToken
from rostra.runtime.tls.peer import peer_key_hash
from rostra.runtime.tls.server_proof import is_server_proof
from rostra.wire.conventions.access_policy import OPEN, AccessPolicy
from rostra.wire.errors import BadRequest, Denied, NoLeader, Timeout
from rostra.wire.reasons import Reason
from rostra.wire.rpc import RpcClient, check_hello, hello
from rostra.wire.transport.connection import FrameConnection
from rostra.wire.transport.dialing import open_transport, retried_from_routed_address
from rostra.wire.values.address import host_port, split_host_port

ASK_S = 10.0
#: The time limit for a name lookup, and for a TCP connection.
REACH_S = 3.0
#: The size of the sample of addresses that are tried besides the token's.
OTHERS_MAX = 16
#: Pauses before the next attempts: a server may not have heard of a new token yet, or be electing a leader.
AGAIN_AFTER_S = (0.1, 0.3, 1.0)


class _Admission(NamedTuple):
    answer: dict[str, Any]
    policy: AccessPolicy


async def join(
    token: JoinToken,
    data_dir: Path,
    node_name: str,
    *,
    node_id: str = "",
    datacenter: str = "",
    address: str = "",
    others: Sequence[str] = (),
) -> dict[str, Any]:
    """Join the cluster, save the result in `data_dir`, and return the server's response: {role, datacenter, servers,
    …}.

    If `datacenter` is empty, the node adopts the cluster's datacenter. Raises NoLeader if no server could be reached.
    If a server refuses the node, that server's error is raised. The same node may retry with the same token.
    `others` has further "host:port" addresses at which servers may be.
    """
    identity = await asyncio.to_thread(NodeIdentity.joining, data_dir, node_name, token, node_id=node_id)
    about = {
        "name": node_name,
        "node_id": identity.node_id,
        "version": __version__,
        **({"datacenter": datacenter} if datacenter else {}),
        **({"address": address} if address else {}),
    }
    reasons: dict[str, str] = {}
    began = time.monotonic()
    places = {place for place, _ in token.servers} | set(random.sample(others, min(len(others), OTHERS_MAX)))
    for pause_s in (0.0, *AGAIN_AFTER_S):
        await asyncio.sleep(pause_s)
        is_any_open = False
        async with aclosing(_open_ports(random.sample(sorted(places), len(places)), reasons)) as servers:
            async for server in servers:
                is_any_open = True
                try:
                    admission = await _ask(server, token, identity, about)
                except (NoLeader, Timeout) as e:
                    reasons[server] = e.message
                    continue
                await asyncio.to_thread(_install, identity, data_dir, *admission)
                return admission.answer
        if not is_any_open and time.monotonic() - began >= REACH_S:
            break
    told = "; ".join(f"{server}: {reason}" for server, reason in reasons.items())
    raise NoLeader(f"no server accepted the join request: {told}")


async def _open_ports(places: Sequence[str], reasons: dict[str, str]) -> AsyncGenerator[str]:
    """Yield the addresses that accept a connection, fastest first, and record the errors of the others in `reasons`."""
    found: asyncio.Queue[str] = asyncio.Queue()  # holds at most the addresses of `places`, and "" at the end

    async def try_address(host: str, port: int) -> None:
        try:
            async with asyncio.timeout(REACH_S):
                transport = await open_transport(asyncio.Protocol(), host, port)
            transport.close()
            found.put_nowait(host_port(host, port))
        except OSError as e:
            reasons[host_port(host, port)] = explain(e)

    async def try_place(place: str) -> None:
        try:
            name, port = parse_address(place)
            await asyncio.gather(*(try_address(host, port) for host in await resolve_host(name, REACH_S)))
        except (OSError, ValueError, BadRequest) as e:
            reasons[place] = explain(e)

    async def try_all() -> None:
        try:
            await asyncio.gather(*map(try_place, places))
        finally:
            found.put_nowait("")

    async with Tasks("join") as tasks:
        tasks.start("find servers", try_all())
        while address := await found.get():
            yield address


@retried_from_routed_address
async def _ask(server: str, token: JoinToken, identity: NodeIdentity, about: dict[str, str]) -> _Admission:
    host, port = split_host_port(server)
    connection = FrameConnection()
    first = connection.first_frame()
    try:
        async with asyncio.timeout(ASK_S):
            shown = peer_key_hash(await connection.dial(host, int(port), identity.client_context()))
            connection.send(hello("join", **about))
            greeting = check_hello(await first)
            client = RpcClient(connection, greeting)
            connection.on_frame = client.on_frame
            connection.on_lost = client.on_lost
            answer = await client.call("join")
    except ssl.SSLCertVerificationError:
        reason = "it is not a server of the cluster that created the join token, or the cluster CA was rotated"
        raise NoLeader(f"{reason}: create a new token") from None
    except (OSError, ssl.SSLError, TimeoutError, ValueError, OverflowError) as e:
        raise NoLeader(_why(e)) from None
    except Denied as e:
        if e.reason is Reason.LEVEL_TOO_LOW:  # another server may have been upgraded
            raise NoLeader(e.message) from None
        raise
    finally:
        connection.close()
    if not isinstance(answer, dict) or not {"cert_pem", "anchors_pem", "servers", "role"} <= set(answer):
        raise BadRequest(f"{server} sent a response that this version cannot read")
    is_listed = any(shown.startswith(key) for _, key in token.servers)
    if not is_listed and not is_server_proof(answer.get("server_proof"), token.ca_pem, shown, identity.key_hash):
        raise NoLeader(
            "the join token does not list this node, and it did not prove to be a server: create a new token"
        )
    return _Admission(answer, OPEN.after(greeting))


def _why(error: BaseException) -> str:
    """Explain a connection error. A server that does not know the token, or is stopping, just closes the connection."""
    is_ended = isinstance(error, ConnectionError) and not isinstance(error, ConnectionRefusedError)
    if is_ended or isinstance(error, ssl.SSLError):
        return "it does not know the join token (revoked, expired, or from another cluster), or is still starting"
    return explain(error)


def _install(identity: NodeIdentity, data_dir: Path, answer: dict[str, Any], policy: AccessPolicy) -> None:
    try:
        write_policy(data_dir, policy)
        servers = [{k: one[k] for k in ("host", "port", "key_hash")} for one in answer["servers"]]
        write_durably(data_dir / FILE_NAME, json.dumps(servers).encode())
        if answer.get("token"):
            keep_agent_token(data_dir, str(answer["token"]))
        pems = str(answer["cert_pem"]), str(answer["anchors_pem"])
        identity.joined(*pems, trust_enrolment=answer.get("trusts_secret") is not False)  # last: it commits the join
    except OSError as e:
        raise BadRequest(f"{e.filename or data_dir}: {e.strerror}") from None
    except TypeError, KeyError:
        raise BadRequest("this version cannot read the servers' response") from None
