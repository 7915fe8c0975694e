"""Probes of the servers: whether they are reachable, how far their clocks differ, and whether they admit this node.

The probe presents the agent's certificate in a dry-run handshake (the `knock` protocol). The server says whether it
would admit the node, but writes nothing and does not mark the node alive. The certificate and key are loaded from a
temporary copy, so the node's files are not changed.
"""

import asyncio
import os
import ssl
import tempfile
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

from rostra import __version__
from rostra.agent.cluster.connection.saved_servers import FILE_NAME, joined_servers
from rostra.agent.cluster.membership.configured_join_token import replaces_cluster_ca
from rostra.agent.cluster.membership.discovery import LookupFailed, look_up
from rostra.agent.cluster.membership.first_join import server_addresses
from rostra.agent.cluster.membership.join import discover, parse_address
from rostra.agent.cluster.membership.node_settings import secrets
from rostra.agent.config import Config
from rostra.agent.startup_checks import lapse_message
from rostra.cli.doctor.facts import ServerStatus
from rostra.cli.doctor.host import config_files, owner, read_small
from rostra.cli.doctor.startup import other_servers
from rostra.runtime.network import event_loop
from rostra.runtime.tls.handshakes import explain
from rostra.runtime.tls.identity import NodeIdentity, has_certificate
from rostra.runtime.tls.join_token import JoinToken, parse_join_token
from rostra.runtime.tls.peer import peer_node
from rostra.runtime.tls.secret import is_loopback, local_secret_path, parse_secrets
from rostra.wire.errors import BadRequest, RostraError
from rostra.wire.rpc import check_hello, hello
from rostra.wire.transport.connection import FrameConnection
from rostra.wire.transport.dialing import retried_from_routed_address, set_source
from rostra.wire.values.address import host_port, split_host_port

ANSWER_S = 2.5
SERVERS_MAX = 16


class Found(NamedTuple):
    """The results of probing the servers.

    `problem` says why this node's identity (its key and certificate) could not be loaded. `token_problem` says why the
    node's join token is invalid. Each is "" if there is no such problem.
    """

    servers: tuple[ServerStatus, ...] = ()
    joins: dict[str, str] | None = None
    problem: str = ""
    token_problem: str = ""
    uses_join_token: bool = False


def ask(config: Config, peers: tuple[str, ...], config_paths: Iterable[str]) -> Found | None:
    """Probe the cluster's servers. Return None if there are no servers to probe.

    `peers` adds the "host:port" addresses of the servers that the running agent knows.
    """
    if config.dev:
        return None
    if config.server and not peers:
        peers = tuple(other_servers(config))
    token = None
    if _needs_token(config):
        try:
            token = parse_join_token(config.join_token.reveal())
        except BadRequest as e:
            return Found(token_problem=e.message, uses_join_token=True)
    with _copied(config.data_dir) as directory:
        try:
            identity = _identity(config, directory, token)
        except RostraError as e:
            return Found(problem=e.message.replace(str(directory), config.data_dir))
        if identity is None:
            return None
        set_source(config.bind_addr)
        return event_loop.run(_ask_all(config, identity, token, peers, _lookup_uid(config, config_paths)))


def _lookup_uid(config: Config, config_paths: Iterable[str]) -> int | None:
    """Return the user ID under which to run the `exec=` and `provider=` lookups of `retry_join`, or None for the
    current user.

    The owner of the configuration chooses the program that a lookup runs. If `rostra doctor` ran that program as root,
    the owner would gain root's permissions.
    """
    if os.geteuid() or not config.join_sources:
        return None
    uids = [file.uid for file in config_files(config_paths, ())]
    if agent_user := owner(config.data_dir):
        uids.append(agent_user.uid)
    return next(filter(None, uids), None)


def _needs_token(config: Config) -> bool:
    """Return whether the agent would use its join token. This must match `agent/run.py`."""
    text = config.join_token.reveal()
    if not text or not has_certificate(config.data_dir) or lapse_message(config):
        return bool(text)
    try:
        return replaces_cluster_ca(config.data_dir, text)
    except BadRequest:
        return False


@contextmanager
def _copied(data_dir: str) -> Iterator[Path]:
    """Yield a temporary data directory that has the node identity of `data_dir`."""
    with tempfile.TemporaryDirectory(prefix="rostra-doctor-") as name:
        directory = Path(name)
        (directory / "tls").mkdir(mode=0o700)
        for each in ("tls/node.key", "tls/issued.pem", "tls/trust.json"):
            if (Path(data_dir) / each).exists():
                (directory / each).symlink_to(Path(data_dir) / each)
        for each in ("node-id", FILE_NAME):
            with suppress(OSError):
                (directory / each).write_bytes(read_small(Path(data_dir) / each))
        yield directory


def _identity(config: Config, directory: Path, token: JoinToken | None) -> NodeIdentity | None:
    """Open the node's identity. Return None for a first server that has not bootstrapped yet. Raises BadRequest."""
    if token is not None:
        return NodeIdentity.joining(directory, config.node_name, token, node_id=config.node_id)
    joins = (*config.retry_join, *config.start_join)
    is_local = all(map(is_loopback, (config.bind_addr, *joins))) and local_secret_path().exists()
    known = parse_secrets(config.encrypt.reveal().split(","))
    if not known and (has_certificate(config.data_dir) or is_local):
        known = secrets(config)
    elif not known and config.server:
        return None
    return NodeIdentity.open(directory, config.node_name, known, node_id=config.node_id)


async def _ask_all(
    config: Config, identity: NodeIdentity, token: JoinToken | None, peers: tuple[str, ...], uid: int | None
) -> Found:
    own = {config.bind_addr, config.advertise_addr}
    joins: dict[str, str] = {}
    others = [one for one in (*config.retry_join, *config.start_join) if parse_address(one)[0] not in own]
    lookups_end = asyncio.get_running_loop().time() + ANSWER_S
    for source in config.join_sources:
        try:
            with suppress(TimeoutError):  # a cloud may take longer than the doctor waits, which is no failure
                async with asyncio.timeout_at(lookups_end):
                    found = await look_up(source, uid=uid)
                    others += [one for one in found if parse_address(one)[0] not in own]
        except (LookupFailed, BadRequest) as e:
            joins[source.label] = str(e)
    if token is not None:
        known = [address for address, _ in token.servers]
        guesses = server_addresses(others, token, config.server_port)
    else:
        hints = await discover(
            others, identity, port=config.join_port, timeout_s=ANSWER_S, on_failure=joins.__setitem__
        )
        remembered = peers or joined_servers(Path(config.data_dir))  # a server does not update that file
        known = [*remembered, *(host_port(one.host, one.port) for one in hints)]
        # An agent that distrusts this node names no servers. Join addresses are usually servers, so try those.
        guesses = [] if known else [host_port(parse_address(one)[0], config.server_port) for one in others]
    places = list(dict.fromkeys([*known, *guesses]))
    about: dict[str, object] = {"datacenter": config.datacenter, "version": __version__, "serf_port": config.join_port}
    if config.advertise_addr:
        about["address"] = config.advertise_addr
    if config.check_cert_file:
        about |= await identity.ca_proof(config.check_cert_file, config.check_key_file)
    answers = await asyncio.gather(*(_check_admission(one, identity, about) for one in places[:SERVERS_MAX]))
    if token is not None:
        listed = [answer for answer in answers if answer.address in known]
        if any(answer.name for answer in listed) or not any(answer.name for answer in answers):
            answers = listed
        else:  # the token's servers have moved or were replaced
            answers = [answer for answer in answers if answer.name]
    here = host_port(config.advertise_addr, config.server_port) if config.server else ""
    told = tuple(
        answer._replace(is_here=answer.address == here)
        for answer in answers
        if answer.address in known or not answer.unreachable
    )
    return Found(
        tuple(sorted(told, key=lambda one: (one.name, one.address))),
        joins if token is None else None,
        uses_join_token=token is not None,
    )


async def _check_admission(address: str, identity: NodeIdentity, about: Mapping[str, object]) -> ServerStatus:
    try:
        return await _greet(address, identity, "knock", about)
    except RostraError as e:
        return ServerStatus(address, refusal=e.message)


@retried_from_routed_address
async def _greet(address: str, identity: NodeIdentity, protocol: str, about: Mapping[str, object]) -> ServerStatus:
    """Connect to a server, exchange the protocol's hello messages, and return the server's status.

    Raises RostraError if the server refuses.
    """
    host, port = split_host_port(address)
    connection = FrameConnection()
    is_tls = False
    first = connection.first_frame()
    try:
        async with asyncio.timeout(ANSWER_S):
            shown = peer_node(await connection.dial(host, int(port), identity.client_context()))
            is_tls = True
            asked = time.time()
            connection.send(hello(protocol, name=identity.node_name, node_id=identity.node_id, **about))
            said = check_hello(await first)
            answered = time.time()
    except (ssl.SSLError, ConnectionError, TimeoutError, OSError, ValueError) as e:
        has_refused = is_tls and not isinstance(e, TimeoutError)
        if has_refused or isinstance(e, ssl.SSLError | ValueError):
            return ServerStatus(address, distrust=explain(e))
        return ServerStatus(address, unreachable=explain(e))
    finally:
        connection.close()
    off_s = None
    if isinstance(at_ms := said.get("at_ms"), int):
        ahead_s = at_ms / 1000 - (asked + answered) / 2
        error_s = (answered - asked) / 2
        off_s = max(0.0, abs(ahead_s) - error_s) * (1 if ahead_s > 0 else -1)
    return ServerStatus(
        address,
        name=str(said.get("name") or shown[1])[:64],
        refusal=str(said.get("refusal", ""))[:1000],
        version=str(said.get("version", ""))[:64],
        clock_off_s=off_s,
        near=_near(said.get("near")),
        has_leader=said.get("has_leader") is True,
        counts_us_as_server=said.get("is_server") is True,
    )


def _near(told: Any) -> tuple[tuple[str, str], ...] | None:
    """Parse a server's warnings about limits that it is close to. Return None if it has sent none."""
    try:
        return tuple((str(found)[:300], str(fix)[:300]) for found, fix, *_ in told[:16])
    except TypeError, ValueError, KeyError:
        return None
