"""Handlers that show and change the Raft configuration, transfer leadership, and report autopilot health."""

from collections.abc import Sequence

from rostra.server.members.autopilot import Autopilot
from rostra.server.members.roster import Roster, address_of, find
from rostra.server.node.server_node import ServerNode
from rostra.server.raft.configuration import Member
from rostra.server.rpc.arguments import Peer, about_node
from rostra.server.rpc.method import by_node_key, handle, method_table, operator_read, operator_write, text_in
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Denied, NotFound
from rostra.wire.methods import Done, NoArguments
from rostra.wire.methods.raft import (
    AUTOPILOT_HEALTH,
    FEATURE_LIST,
    RAFT_ADD_PEER,
    RAFT_CONFIGURATION,
    RAFT_MOVED,
    RAFT_REMOVE_PEER,
    RAFT_TRANSFER_LEADER,
    RAFT_WAITING,
    ClusterHealth,
    Features,
    NewAddress,
    RaftConfiguration,
    RaftServer,
    ServerSelector,
    Staleness,
    WaitingServer,
)


class RaftMethods:
    def __init__(self, node: ServerNode, roster: Roster, autopilot: Autopilot) -> None:
        self._node = node
        self._roster = roster
        self._autopilot = autopilot
        self.table = method_table(
            handle(RAFT_CONFIGURATION, self.configuration, operator_read),
            handle(RAFT_WAITING, self.waiting, operator_read),
            handle(RAFT_ADD_PEER, self.add_peer, operator_write),
            handle(RAFT_REMOVE_PEER, self.remove_peer, operator_write),
            handle(RAFT_TRANSFER_LEADER, self.transfer_leader, operator_write),
            handle(RAFT_MOVED, self.moved, by_node_key),
            handle(AUTOPILOT_HEALTH, self.autopilot_health, operator_read),
            handle(FEATURE_LIST, self.features, operator_read),
        )

    async def configuration(self, peer: Peer, args: Staleness, caller: Caller | None) -> RaftConfiguration:
        configuration = self._roster.configuration
        if args.get("stale") is True:
            return configuration()
        return await self._node.forwarder.call(RAFT_CONFIGURATION, {}, caller, configuration, timeout_s=2.0)

    async def waiting(self, peer: Peer, args: NoArguments, caller: Caller | None) -> Sequence[WaitingServer]:
        return await self._node.forwarder.call(RAFT_WAITING, {}, caller, self._roster.describe_waiting, timeout_s=2.0)

    async def add_peer(self, peer: Peer, args: ServerSelector, caller: Caller | None) -> RaftServer:
        wanted = _checked_selector(args)

        async def admit() -> RaftServer:
            return _described(await self._roster.admit(name=wanted.get("name", ""), node_id=wanted.get("id", "")))

        return await self._node.forwarder.call(RAFT_ADD_PEER, wanted, caller, admit, timeout_s=12.0)

    async def remove_peer(self, peer: Peer, args: ServerSelector, caller: Caller | None) -> RaftServer:
        wanted = _checked_selector(args)
        listed = self._node.raft.members if self._node.raft is not None else ()
        meant = {"node_id": wanted.get("id", ""), "name": wanted.get("name", ""), "address": wanted.get("address", "")}

        async def remove() -> RaftServer:
            return _described(await self._roster.remove(**meant))

        try:
            return await self._node.forwarder.call(RAFT_REMOVE_PEER, wanted, caller, remove, timeout_s=14.0)
        except NotFound:
            return _described(find(listed, **meant))  # if it was listed, an attempt whose reply was lost removed it

    async def transfer_leader(self, peer: Peer, args: ServerSelector, caller: Caller | None) -> RaftServer:
        wanted = _checked_selector(args)

        async def transfer() -> RaftServer:
            return _described(await self._roster.transfer(node_id=wanted.get("id", ""), name=wanted.get("name", "")))

        return await self._node.forwarder.call(RAFT_TRANSFER_LEADER, wanted, caller, transfer, timeout_s=4.0)

    async def moved(self, peer: Peer, args: NewAddress, caller: Caller | None) -> Done:
        if peer.role != "server":
            raise Denied("only servers may report an address change")
        host = text_in(args, "host", 253)
        port = args["port"]
        about_node({"address": host}, "", "")
        if type(port) is not int or not 0 < port < 65536:
            raise BadRequest("invalid port")
        await self._roster.moved(peer.node_id, host, port)
        return ()

    async def autopilot_health(self, peer: Peer, args: NoArguments, caller: Caller | None) -> ClusterHealth:
        return await self._node.forwarder.call(AUTOPILOT_HEALTH, {}, caller, self._autopilot.health, timeout_s=2.0)

    async def features(self, peer: Peer, args: NoArguments, caller: Caller | None) -> Features:
        return self._node.level.describe()


def _checked_selector(args: ServerSelector) -> dict[str, str]:
    """Validate the ID, name or address by which a request selects a server, and return the non-empty ones.

    Raises BadRequest.
    """
    if not set(args) <= {"id", "name", "address"}:
        raise BadRequest("a server is named by id, name or address")
    return {key: text_in(args, key, 300) for key, value in args.items() if value != ""}


def _described(member: Member) -> RaftServer:
    return {"id": member.id, "name": member.name, "address": address_of(member), "suffrage": member.suffrage}
