"""Handlers that create join tokens, admit nodes that present one, and list recent attempts to join.

A node that presents a join token may call only `node.join`.
"""

import asyncio
import secrets
import time
import uuid
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence

from rostra.runtime.observability.log import RateLimited, get
from rostra.runtime.tls.enrolment_ca import JOIN_NAME, join_authority, pem
from rostra.runtime.tls.join_token import SECRET_BYTES, SERVERS_MAX, JoinToken
from rostra.server.ca.node_certificates import NodeCertificates
from rostra.server.members.enrolment import Enrolment, EnrolmentLimiter, enrolment_problem
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.fanout import call_servers
from rostra.server.rpc.method import (
    checked_by_handler,
    handle,
    method_table,
    operator_and_acl_write,
    operator_read,
)
from rostra.server.state.access.acl import DeleteTokens, SetToken
from rostra.server.state.federation.primary_owned import is_own_token
from rostra.server.state.membership.cluster import CLUSTER_CA_KEY
from rostra.server.state.membership.join_token import SetJoinToken, UseJoinToken, in_use, of_agent, refusal
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Conflict, Denied, NoLeader, RostraError
from rostra.wire.methods import NoArguments
from rostra.wire.methods.members import (
    JOIN_ATTEMPTS,
    JOIN_TOKEN_CREATE,
    NODE_JOIN,
    JoinAttempt,
    Joined,
    JoinTokenRequest,
    NewJoinToken,
    NodeName,
)
from rostra.wire.methods.status import ListedServer
from rostra.wire.rpc import RpcClient
from rostra.wire.values.address import host_port

log = get("joining")

#: Join attempts that each server remembers for `rostra join why`.
ATTEMPTS_MAX = 256
#: The timeout for asking another server.
ASK_S = 2.0
TOO_MANY = "too many nodes have come from {} in a short time: try again in a moment"


class Joining:
    """Join token handlers. `servers()` lists all servers; `others()` gives (name, RPC client) of the other ones."""

    def __init__(
        self,
        node: ServerNode,
        enrolment: Enrolment,
        certificates: NodeCertificates,
        *,
        servers: Callable[[], list[ListedServer]],
        others: Callable[[], Iterable[tuple[str, RpcClient]]],
        has_acls: bool,
        key_hash: str,
        create_dns_token: Callable[[Caller], Awaitable[None]],
    ) -> None:
        self._create_dns_token = create_dns_token
        self._node = node
        self._enrolment = enrolment
        self._certificates = certificates
        self._servers = servers
        self._others = others
        self._has_acls = has_acls
        self._key_hash = key_hash
        self._pace = EnrolmentLimiter()
        self._refusals = RateLimited(log, 10.0)
        self._attempts: deque[JoinAttempt] = deque(maxlen=ATTEMPTS_MAX)
        self.table = method_table(
            handle(NODE_JOIN, self.join, checked_by_handler),
            handle(JOIN_TOKEN_CREATE, self.create, operator_and_acl_write),
            handle(JOIN_ATTEMPTS, self.attempts, operator_read),
        )

    async def create(self, peer: Peer, args: JoinTokenRequest, caller: Caller | None) -> NewJoinToken:
        store = self._node.store
        cluster = store.tables.cluster.get("")
        if cluster is None or not cluster.ca_cert_pem:
            raise NoLeader("the cluster CA is not ready yet: the first leader creates it")
        secret = secrets.token_bytes(SECRET_BYTES)
        certificate, _ = await asyncio.to_thread(join_authority, secret)
        token_id = certificate.subject.rfc4514_string().removeprefix(f"CN={JOIN_NAME}")
        expires_ms = self._node.wall_ms() + int(args["ttl_ms"])
        given = {name: value for name in ("role", "node", "uses") if (value := args.get(name))}
        token = {"ca_pem": pem(certificate), "expires_ms": expires_ms, **given}
        await self._node.own_write(SetJoinToken(token_id, token))
        if caller is not None:
            await self._create_dns_token(caller)
        servers = [(host_port(one["host"], one["port"]), one["key_hash"]) for one in self._servers()][:SERVERS_MAX]
        text = str(JoinToken(secret, cluster.ca_cert_pem, tuple(servers)))
        return {"id": token_id, "token": text, "expires_ms": expires_ms}

    async def join(self, peer: Peer, args: NoArguments, caller: Caller | None) -> Joined:
        """Enrol the node, and issue its certificate and its agent token. Raises Denied, Conflict.

        A retry with the same key gets the same reply, except for a new ACL token.
        """
        from rostra.runtime.tls.server_proof import prove_server

        if not peer.join_token:
            raise Denied("Permission denied: only a node that shows a join token asks for this")
        tables = self._node.store.tables
        try:
            if not self._pace.allow(peer.address, time.monotonic()):
                raise Conflict(TOO_MANY.format(peer.address))
            # Check first, so that a certain refusal writes nothing and a name conflict does not use up the token.
            known = in_use(tables, peer.join_token, peer.key_hash, self._node.wall_ms())
            if problem := refusal(known, peer.name, peer.key_hash, self._node.wall_ms()):
                raise Denied(problem)
            gone = await self._enrolment.displace_holder(peer) if known is not None and known.node == peer.name else ""
            if problem := enrolment_problem(tables, peer.name, peer.node_id, peer.key_hash):
                raise Conflict(problem)
            used = await self._node.own_write(UseJoinToken(peer.join_token, peer.name, peer.key_hash))
            await self._enrolment.enrol(peer, gone=gone)
            certificate = await self._certificates.node_certificate(peer, {}, caller)
            token, shortfall = await self._token_of(peer)
        except RostraError as e:
            self._note(peer, e.message)
            self._refusals.warn(
                "a node was not admitted", key=peer.name, node=peer.name, peer=peer.address, reason=e.message
            )
            raise
        role = str(used[3])
        self._note(peer, f"admitted as {role}{f'; {shortfall}' if shortfall else ''}")
        log.info("a node has joined", node=peer.name, peer=peer.address, by=peer.join_token, role=role)
        ca_key_pem = self._node.store.secret(CLUSTER_CA_KEY)
        assert ca_key_pem  # it has just signed the certificate
        return Joined(
            **certificate,
            servers=self._servers(),
            token=token,
            role=role,
            datacenter=self._node.datacenter,
            server_proof=prove_server(ca_key_pem, self._key_hash, peer.key_hash),
        )

    async def refusal(self, peer: Peer) -> str:
        """Return the reason why the node would be refused if it joined now, or "" if it would be admitted.

        This is a dry run that does not use up the join token. Raises BadRequest.
        """
        if not peer.join_token:
            return await self._enrolment.refusal(peer)
        if not self._pace.allow(peer.address, time.monotonic()):
            return TOO_MANY.format(peer.address)
        now_ms = self._node.wall_ms()
        known = in_use(self._node.store.tables, peer.join_token, peer.key_hash, now_ms)
        is_invited = known is not None and known.node == peer.name
        problem = refusal(known, peer.name, peer.key_hash, now_ms)
        problem = problem or await self._enrolment.refusal(peer, is_invited=is_invited)
        self._note(peer, f"asked whether it would be admitted: {problem or 'yes'}")
        return problem

    async def _token_of(self, peer: Peer) -> tuple[str, str]:
        """Create an ACL token for a joining node's agent. Return its secret, and what it lacks, if anything.

        If ACLs are disabled, return ("", "").
        """
        if not self._has_acls:
            return "", ""
        name = peer.name.lower()  # node rules are case-insensitive
        identities = [("node", name, (self._node.datacenter,)), ("builtin/dns", "", ())]  # the agent also serves DNS
        shortfall = ""
        try:
            self._node.level.check_identities([("node", name)])
        except Conflict as e:  # during an upgrade; `doctor` later says how to complete the token
            del identities[0]
            shortfall = f"its agent token serves only DNS, because {e.message}"
        description = of_agent(peer.name, peer.join_token)
        tokens = await self._node.read(lambda tables: list(tables.tokens.rows.values()))
        made = [row for row in tokens if row.description == description and is_own_token(self._node.tables, row)]
        lost = sorted(made, key=lambda row: row.created_ms)[:-1]  # the newest one's reply may still be in flight
        if lost:
            await self._node.own_write(DeleteTokens(tuple(row.accessor for row in lost)))
        secret = str(uuid.uuid4())
        token: dict[str, object] = {"description": description, "identities": tuple(identities)}
        if self._node.followed:  # so that nodes can join while the primary is unreachable
            token["is_local"] = True
        await self._node.own_write(SetToken(str(uuid.uuid4()), token, secret=secret))
        return secret, shortfall

    def _note(self, peer: Peer, outcome: str) -> None:
        self._attempts.append(
            {
                "node": peer.name,
                "address": peer.address,
                "token": peer.join_token,
                "outcome": outcome,
                "at_ms": int(time.time() * 1000),
                "server": self._node.name,
            }
        )

    async def attempts(self, peer: Peer, args: NodeName, caller: Caller | None) -> Sequence[JoinAttempt]:
        name = args["node"]
        if not isinstance(name, str):
            raise BadRequest("node is a name")
        found = [one for one in self._attempts if one["node"].lower() == name.lower()]
        if peer.role == "server":
            return found

        for _, more in await call_servers(self._others(), JOIN_ATTEMPTS, {"node": name}, timeout_s=ASK_S):
            found += more
        return sorted(found, key=lambda one: int(one["at_ms"]))
