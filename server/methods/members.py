"""Handlers for membership: liveness reports, leaving, revocation, coordinates and join addresses."""

import math
from collections.abc import Callable
from functools import partial

from rostra.acl.authorizer import Authorizer
from rostra.runtime.concurrency.slices import each_in_slices
from rostra.server.ca.node_certificates import bound_member
from rostra.server.leader.duties import LeaderDuties
from rostra.server.leader.failed_sessions import keeps_sessions
from rostra.server.node.authorizers import secret_hash
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer, coordinate_in
from rostra.server.rpc.method import Arguments, by_node_key, handle, method_table, operator_write, text_in
from rostra.server.state.access.token_holders import reported_changes
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.membership.departure import RecordUsage
from rostra.wire.caller import Caller
from rostra.wire.conventions.lock_timing import SESSION_FAILURE_MAX_S, SESSION_FAILURE_MIN_S
from rostra.wire.conventions.reconnect_timeout import RECONNECT_TIMEOUT_MAX_S
from rostra.wire.errors import BadRequest, Denied
from rostra.wire.methods import Done
from rostra.wire.methods.members import (
    COORDINATE_UPDATE,
    IS_AGENT_CONNECTED,
    JOIN_FOUND,
    MEMBER_FORCE_LEAVE,
    MEMBER_LEAVE,
    MEMBER_RESTART,
    MEMBER_REVOKE,
    MEMBER_REVOKE_PREVIOUS,
    MEMBER_USAGE,
    REPORT_AGENTS,
    AgentKey,
    CallingNode,
    ConnectedAgents,
    ForceLeave,
    JoinAddresses,
    NodeCoordinate,
    Revocation,
    RevokeRequest,
    Usage,
)

REPORTED_AGENTS_MAX = 65_536
USED_TOKENS_MAX = 65_536


def calling_node(node: ServerNode, peer: Peer, args: Arguments) -> CallingNode:
    """Return the node that a request is about: the calling agent's node, or the node that a forwarding server names in
    `args`.
    """
    if peer.role == "server":
        return {"name": text_in(args, "name", 128), "key_hash": text_in(args, "key_hash", 128)}
    member = node.store.tables.members.get(node.name) if peer.local else bound_member(node, peer)
    if member is None:
        raise node.forwarder.no_leader()
    return {"name": member.name, "key_hash": member.key_hash}


def _node_write(can: Authorizer, tables: Lookups, args: Arguments) -> bool:
    return can.node_write(text_in(args, "node", 255))


class MemberMethods:
    def __init__(
        self,
        node: ServerNode,
        leader: LeaderDuties,
        *,
        learn_candidates: Callable[[list[str]], bool],
        holds: Callable[[str, str, float], bool],
    ) -> None:
        self._node = node
        self._leader = leader
        self._learn = learn_candidates
        self._holds = holds
        self.table = method_table(
            handle(REPORT_AGENTS, self.report_agents, by_node_key),
            handle(IS_AGENT_CONNECTED, self.is_agent_connected, by_node_key),
            handle(COORDINATE_UPDATE, self.update_coordinate, _node_write),
            handle(MEMBER_FORCE_LEAVE, self.force_leave, operator_write),
            handle(MEMBER_LEAVE, self.leave, by_node_key),
            handle(MEMBER_RESTART, self.restart, by_node_key),
            handle(MEMBER_USAGE, self.usage, by_node_key),
            handle(MEMBER_REVOKE, self.revoke, operator_write),
            handle(MEMBER_REVOKE_PREVIOUS, self.revoke_previous, operator_write),
            handle(JOIN_FOUND, self.join_found, by_node_key),
        )

    async def report_agents(self, peer: Peer, args: ConnectedAgents, caller: Caller | None) -> Done:
        if peer.role != "server":
            raise Denied("only servers may report the nodes that they are connected to")
        names = args["names"]
        if len(names) > REPORTED_AGENTS_MAX:
            raise BadRequest(f"more than {REPORTED_AGENTS_MAX} names")
        keys = args["keys"]
        if len(keys) != len(names):
            raise BadRequest("each name needs a key")
        ages_s = [max(0, age_ms) / 1000 for age_ms in args["ages_ms"]]
        self._leader.health.reported(peer.node_id, has_agent=args["has_agent"] is True)
        self._leader.health.refused(args.get("refused", ()))
        self._leader.health.heard_ago(zip(zip(names, keys, strict=True), ages_s, strict=True), peer.node_id)
        return ()

    async def is_agent_connected(self, peer: Peer, args: AgentKey, caller: Caller | None) -> bool:
        if peer.role != "server":
            raise Denied("only servers may ask which nodes are connected")
        within_s = float(args.get("within_s", math.inf))
        return self._holds(text_in(args, "name", 128), text_in(args, "key_hash", 128), within_s)

    async def update_coordinate(self, peer: Peer, args: NodeCoordinate, caller: Caller | None) -> bool:
        locate = partial(self._leader.locate, coordinate_in(args))
        return await self._node.forwarder.call(COORDINATE_UPDATE, args, caller, locate, timeout_s=2.0)

    async def force_leave(self, peer: Peer, args: ForceLeave, caller: Caller | None) -> Done:
        request = ForceLeave(name=text_in(args, "name", 128), prune=args["prune"] is True)

        async def leave() -> Done:
            await self._leader.health.force_leave(request["name"], prune=request["prune"])
            return ()

        return await self._node.forwarder.call(MEMBER_FORCE_LEAVE, request, caller, leave, timeout_s=6.0)

    async def revoke(self, peer: Peer, args: RevokeRequest, caller: Caller | None) -> Revocation:
        node = self._node
        name = text_in(args, "name", 128)
        key_hash = args.get("key_hash") if peer.role == "server" else None
        if key_hash is None:
            await node.barrier("default")
            member = node.tables.members.get(name)
            key_hash = member.key_hash if member is not None else ""
        request = RevokeRequest(name=name, key_hash=key_hash)
        revoke = partial(self._leader.health.revoke, name, key_hash=key_hash)
        return await node.forwarder.call(MEMBER_REVOKE, request, caller, revoke, timeout_s=6.0)

    async def revoke_previous(self, peer: Peer, args: RevokeRequest, caller: Caller | None) -> Revocation:
        name = text_in(args, "name", 128)
        revoke = partial(self._leader.health.revoke, name, only_previous=True)
        return await self._node.forwarder.call(MEMBER_REVOKE_PREVIOUS, {"name": name}, caller, revoke, timeout_s=6.0)

    async def leave(self, peer: Peer, args: CallingNode, caller: Caller | None) -> Done:
        member = calling_node(self._node, peer, args)

        async def leave() -> Done:
            await self._leader.health.leave(**member)
            return ()

        return await self._node.forwarder.call(MEMBER_LEAVE, member, caller, leave, timeout_s=14.0)

    async def restart(self, peer: Peer, args: CallingNode, caller: Caller | None) -> None:
        member = calling_node(self._node, peer, args)
        expect = partial(self._leader.health.expect_restart, member["key_hash"])
        await self._node.forwarder.call(MEMBER_RESTART, member, caller, expect, timeout_s=2.0)

    async def usage(self, peer: Peer, args: Usage, caller: Caller | None) -> tuple[int, ...]:
        node = self._node
        secrets = args["tokens"]
        timeout_ms = args["reconnect_timeout_ms"]
        if len(secrets) > USED_TOKENS_MAX or any(type(secret) is not str for secret in secrets):
            raise BadRequest(f"tokens must be a list of at most {USED_TOKENS_MAX} strings")
        if type(timeout_ms) is not int or not 0 <= timeout_ms <= RECONNECT_TIMEOUT_MAX_S * 1000:
            raise BadRequest(f"reconnect_timeout_ms must be between 0 and {RECONNECT_TIMEOUT_MAX_S * 1000}")
        failure_ms = args.get("session_failure_timeout_ms", 0)
        least_ms = round(SESSION_FAILURE_MIN_S * 1000)
        most_ms = round(SESSION_FAILURE_MAX_S * 1000)
        if type(failure_ms) is not int or (failure_ms and not least_ms <= failure_ms <= most_ms):
            raise BadRequest(f"session_failure_timeout_ms must be 0, or between {least_ms} and {most_ms}")
        await node.barrier("default")
        if not keeps_sessions(node):
            failure_ms = 0
        member = node.tables.members.rows[calling_node(node, peer, args)["name"]]
        keys = [*(row.key for row in node.tables.acl.rows.values()), *node.tables.hash_keys.rows]
        used = {secret_hash(key, secret) async for secret in each_in_slices(secrets) for key in keys}
        gained, released = await node.read(partial(reported_changes, member=member, used=used))
        stored_ms = (member.reconnect_timeout_ms, member.session_failure_timeout_ms)
        if gained or released or (timeout_ms, failure_ms) != stored_ms:
            usage = RecordUsage(member.name, member.key_hash, timeout_ms, tuple(gained), tuple(released), failure_ms)
            await node.own_write(usage)
        return (failure_ms,) if failure_ms else ()

    async def join_found(self, peer: Peer, args: JoinAddresses, caller: Caller | None) -> bool:
        return self._learn([a for a in args["addresses"] if isinstance(a, str) and len(a) <= 300][:64])
