"""The short list of things that agents ask of a server and that are not log entries.

Each takes (peer, arguments, caller) and answers a msgpack value or raises RostraError; KeyError, TypeError and
ValueError mean that the arguments were malformed. Acts that only the leader can do (session renewal, reports of
followers, force-leave) are passed on to it.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from rostra.acl.authorizer import Authorizer
from rostra.runtime import log as logging
from rostra.server.ca.node_certificates import bound_member
from rostra.server.leader.duties import LeaderDuties
from rostra.server.members.autopilot import Autopilot
from rostra.server.members.roster import Roster, address_of, find
from rostra.server.methods import canary_stats
from rostra.server.methods.refusals import Refusals
from rostra.server.node.server_node import ServerNode
from rostra.server.raft.configuration import Member
from rostra.server.rpc.arguments import Peer, about_node, coordinate_in
from rostra.server.rpc.method import MethodHandler, by_its_key, operator_read, operator_write, text_in
from rostra.server.state.tables import Tables
from rostra.server.state.txn import Looks, denied_parts
from rostra.wire import refusals
from rostra.wire.bounds import NAME_CHARS_MAX
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Denied, NotFound

NAMES_HEARD_MAX = 65_536


def _anybody(can: Authorizer, tables: Tables, args: dict[str, Any]) -> bool:
    """As in Consul: where the leader is needs no token."""
    return True


def _of_the_session(can: Authorizer, tables: Tables, args: dict[str, Any]) -> bool:
    session = tables.sessions.get(text_in(args, "id", 255))
    return session is None or can.session_write(session.node)


def _of_the_node(can: Authorizer, tables: Tables, args: dict[str, Any]) -> bool:
    return can.node_write(text_in(args, "node", 255))


def _reads_the_service(can: Authorizer, tables: Tables, args: dict[str, Any]) -> bool:
    return can.service_read(text_in(args, "service", 255))


def _of_the_lock(can: Authorizer, tables: Tables, args: dict[str, Any]) -> bool:
    """The right to read the key, and the session that holds it."""
    key = text_in(args, "key", NAME_CHARS_MAX)
    row = tables.kv.get(key)
    session = tables.sessions.get(row.session) if row is not None else None
    return can.key_read(key) and (session is None or can.session_read(session.node))


def _part_by_part(can: Authorizer, tables: Tables, args: dict[str, Any]) -> bool:
    """The method checks the permission for each operation of the transaction."""
    return True


class ClusterMethods:
    """`table` maps the kind of an act to its function and to who may ask for it."""

    def __init__(
        self,
        node: ServerNode,
        leader: LeaderDuties,
        roster: Roster,
        autopilot: Autopilot,
        *,
        learn_candidates: Callable[[list[str]], bool],
        servers: Callable[[], list[dict[str, Any]]],
        holds: Callable[..., bool],
        metrics: Callable[[], dict[str, Any]],
    ) -> None:
        self._node, self._leader, self._forwarder = node, leader, node.forwarder
        self._roster, self._autopilot = roster, autopilot
        self._learn, self._servers, self._holds, self._metrics = learn_candidates, servers, holds, metrics
        self._figures = canary_stats.Figures()
        self._refusals = Refusals()
        #: What each may be asked by: the only place where that is said.
        self.table: dict[str, MethodHandler] = {
            "ping": MethodHandler(self.ping, _anybody),
            "heard": MethodHandler(self.heard, by_its_key),
            "session.held": MethodHandler(self.session_held, by_its_key),
            "session.renew": MethodHandler(self.renew_session, _of_the_session),
            "coordinate.update": MethodHandler(self.update_coordinate, _of_the_node),
            "lock.why": MethodHandler(self.why_locked, _of_the_lock),
            "txn.read": MethodHandler(self.read_together, _part_by_part),
            "txn.denied": MethodHandler(self.denied_operations, _part_by_part),
            "member.force-leave": MethodHandler(self.force_leave, operator_write),
            "member.leave": MethodHandler(self.leave, by_its_key),
            "member.restart": MethodHandler(self.restart, by_its_key),
            "member.revoke": MethodHandler(self.revoke, operator_write),
            "traffic.report": MethodHandler(self.report_figures, by_its_key),
            "traffic.figures": MethodHandler(self.show_figures, _reads_the_service),
            "refusals.report": MethodHandler(self.report_refusals, by_its_key),
            "refusals.list": MethodHandler(self.list_refusals, _part_by_part),
            "status.leader": MethodHandler(self.status_leader, _anybody),
            "status.peers": MethodHandler(self.status_peers, _anybody),
            "server.metrics": MethodHandler(self.server_metrics, by_its_key),
            "servers": MethodHandler(self.list_servers, by_its_key),
            "join.found": MethodHandler(self.join_found, by_its_key),
            "log.configure": MethodHandler(self.configure_log, by_its_key),
            "raft.configuration": MethodHandler(self.raft_configuration, operator_read),
            "raft.waiting": MethodHandler(self.raft_waiting, operator_read),
            "raft.add-peer": MethodHandler(self.raft_add_peer, operator_write),
            "raft.remove-peer": MethodHandler(self.raft_remove_peer, operator_write),
            "raft.transfer-leader": MethodHandler(self.raft_transfer_leader, operator_write),
            "raft.moved": MethodHandler(self.raft_moved, by_its_key),
            "autopilot.health": MethodHandler(self.autopilot_health, operator_read),
            "feature.list": MethodHandler(self.feature_list, operator_read),
        }

    async def ping(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        return ()

    async def heard(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """A follower hears agents. {names: [str], keys?: [hash of the key of each], ages_ms?: [since each was
        heard], has_agent?: whether the node of that server lives by its agent, and not by its core}"""
        if peer.role != "server":
            raise Denied("only servers may report the nodes that they are connected to")
        names = args["names"]
        if len(names) > NAMES_HEARD_MAX:
            raise BadRequest(f"more than {NAMES_HEARD_MAX} names")
        keys = args.get("keys")
        if keys is None:  # it is of an older version
            keys = ("",) * len(names)
        if len(keys) != len(names):
            raise BadRequest("each name needs a key")
        ages_s = [max(0, age_ms) / 1000 for age_ms in args.get("ages_ms", (0,) * len(names))]
        self._leader.reported(peer.node_id, has_agent=args.get("has_agent") is True, has_witnesses="ages_ms" in args)
        self._leader.heard_ago(zip(zip(names, keys, strict=True), ages_s, strict=True), peer.node_id)
        return ()

    async def session_held(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """{name, key_hash, within_s?} -> whether that node's agent has a connection here, see `Agents.holds`."""
        if peer.role != "server":
            raise Denied("only servers may ask which nodes are connected")
        within_s = float(args.get("within_s", math.inf))
        return self._holds(text_in(args, "name", 128), text_in(args, "key_hash", 128), within_s)

    async def renew_session(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """{id} -> the session's row, or None where there is none."""
        session_id = text_in(args, "id", 255)

        def renew() -> Any:
            row = self._leader.renew(session_id)
            return None if row is None else tuple(row)

        return await self._forwarder.call("session.renew", {"id": session_id}, caller, renew, timeout_s=2.0)

    async def update_coordinate(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """{node, vec, error, adjustment, height}, see `wire/coordinate.py` -> whether there is such a node."""
        coordinate = coordinate_in(args)

        def locate() -> bool:
            return self._leader.locate(coordinate)

        return await self._forwarder.call("coordinate.update", args, caller, locate, timeout_s=2.0)

    async def why_locked(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """{key} -> what the leader knows of the lock on it, see `LeaderDuties.about_lock`."""
        key = text_in(args, "key", NAME_CHARS_MAX)
        return await self._forwarder.call(
            "lock.why", {"key": key}, caller, lambda: self._leader.about_lock(key), timeout_s=2.0
        )

    async def read_together(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """{parts, mode} -> {outcome, known_leader, last_contact_ms, filtered}: the result of a read-only transaction
        (see `txn.py`), at one moment that is as new as `mode` promises."""
        looks = Looks(args["parts"])
        await self._node.barrier(args["mode"])
        await self._node.watches.until_whole()
        known, contact_ms = self._node.contact()
        outcome = looks.outcome(self._node.store.tables, self._node.can(caller), self._node.who(caller))
        return {"outcome": outcome, "known_leader": known, "last_contact_ms": contact_ms, "filtered": looks.is_filtered}

    async def denied_operations(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """{parts} -> [[position, message]] of the parts of a transaction that the caller lacks a permission for."""
        await self._node.barrier("default")
        return denied_parts(args["parts"], self._node.can(caller), self._node.who(caller), self._node.store.tables)

    async def force_leave(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """{name, prune: bool}: an operator says that this node is gone for good."""
        name, prune = text_in(args, "name", 128), args["prune"] is True

        async def leave() -> Any:
            await self._leader.force_leave(name, prune=prune)
            return ()

        return await self._forwarder.call(
            "member.force-leave", {"name": name, "prune": prune}, caller, leave, timeout_s=6.0
        )

    async def revoke(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """{name}: that node's key opens no door any more, from this moment on."""
        name = text_in(args, "name", 128)

        async def out() -> Any:
            await self._leader.revoke(name)
            return ()

        return await self._forwarder.call("member.revoke", {"name": name}, caller, out, timeout_s=6.0)

    async def leave(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """{}: the node of the agent that asks leaves the cluster, and stops. Servers pass it on as {name, key_hash}."""
        whose = self._whose(peer, args)

        async def go() -> Any:
            await self._leader.leave(**whose)
            return ()

        return await self._forwarder.call("member.leave", whose, caller, go, timeout_s=14.0)

    async def restart(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """{}: the agent that asks is restarted, and its node is not to fail meanwhile. Passed on as `leave` is."""
        whose = self._whose(peer, args)
        return await self._forwarder.call(
            "member.restart", whose, caller, lambda: self._leader.expect_restart(whose["key_hash"]), timeout_s=2.0
        )

    async def report_figures(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """{rows}: what the proxies of the node that asks have counted, see canary_stats.py."""
        whose, rows = self._whose(peer, args), canary_stats.checked(args.get("rows"))
        take = partial(self._figures.take, whose["name"], rows, time.monotonic())
        return await self._forwarder.call("traffic.report", {**whose, "rows": rows}, caller, take, timeout_s=2.0)

    async def show_figures(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """{service} -> [(node, subset, process, counters)]"""
        show = partial(self._figures.of, text_in(args, "service", 255), time.monotonic())
        return await self._forwarder.call("traffic.figures", args, caller, show, timeout_s=2.0)

    async def report_refusals(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """{rows}: the refused registrations of the node that asks, see refusals.py."""
        whose, rows = self._whose(peer, args), refusals.checked(args.get("rows"))
        take = partial(self._refusals.take, whose["name"], rows, time.monotonic())
        return await self._forwarder.call("refusals.report", {**whose, "rows": rows}, caller, take, timeout_s=2.0)

    async def list_refusals(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """{service} -> [(node, service ID, service name, reason)] that the caller may read. "" is any service."""
        service = "" if args.get("service") == "" else text_in(args, "service", refusals.TEXT_CHARS_MAX)
        show = partial(self._refusals.listed, self._node.can(caller), service, time.monotonic())
        return await self._forwarder.call("refusals.list", args, caller, show, timeout_s=2.0)

    def _whose(self, peer: Peer, args: dict[str, Any]) -> dict[str, str]:
        """An agent speaks for its own node, whatever it says. A server names the node that asked it."""
        if peer.role == "server":
            return {name: text_in(args, name, 128) for name in ("name", "key_hash")}
        member = self._node.store.tables.members.get(self._node.name) if peer.local else bound_member(self._node, peer)
        if member is None:
            raise self._forwarder.no_leader()
        return {"name": member.name, "key_hash": member.key_hash}

    async def status_leader(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """The leader's "address:port", "" where none is known."""
        leader_id = self._node.leader_id
        for server in self._servers():
            if server["id"] == leader_id:
                return f"{server['host']}:{server['port']}"
        return ""

    async def status_peers(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        return [f"{s['host']}:{s['port']}" for s in self._servers()]

    async def list_servers(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """Every server of the member list: {id, name, host, port, key_hash, fleet: the number of all nodes}."""
        return [{**server, "fleet": len(self._node.store.tables.members.rows)} for server in self._servers()]

    async def server_metrics(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        return self._metrics()

    # -- the servers themselves ---------------------------------------------------------------------------------

    async def raft_configuration(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """{stale?: bool} -> {members, index, settled, change}: see `Roster.configuration`. `stale`: as known here."""
        configuration = self._roster.configuration
        if args.get("stale") is True:
            return configuration()
        return await self._forwarder.call("raft.configuration", {}, caller, configuration, timeout_s=2.0)

    async def raft_waiting(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """-> [{id, name, address, suffrage, key_hash, version, waiting_s, problem}]: who asks to be let in."""
        return await self._forwarder.call("raft.waiting", {}, caller, self._roster.describe_waiting, timeout_s=2.0)

    async def raft_add_peer(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """{name | id} -> {id, name, address, suffrage}: let a waiting server in."""
        if not (peer.local or peer.role == "server"):
            # A server gets every secret of the cluster. A node that may only enrol must not make a server of itself.
            raise Denied(
                f"a server can only be admitted from a server's host, but the request came from {peer.name}, a"
                " client: run it on a server's host, or with -http-addr of the agent there"
            )
        wanted = _server_named(args)

        async def admit() -> Any:
            return _described(await self._roster.admit(name=wanted.get("name", ""), node_id=wanted.get("id", "")))

        return await self._forwarder.call("raft.add-peer", wanted, caller, admit, timeout_s=12.0)

    async def raft_remove_peer(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """{id | address | name} -> {id, name, address, suffrage}: take a server out of the list, for good."""
        wanted = _server_named(args)
        listed = self._node.raft.members if self._node.raft is not None else ()
        meant = {"node_id": wanted.get("id", ""), "name": wanted.get("name", ""), "address": wanted.get("address", "")}

        async def remove() -> Any:
            return _described(await self._roster.remove(**meant))

        try:
            return await self._forwarder.call("raft.remove-peer", wanted, caller, remove, timeout_s=14.0)
        except NotFound:
            return _described(find(listed, **meant))  # it was there: a leader has removed it, and could not say so

    async def raft_transfer_leader(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """{id? | name?} -> {id, name, address, suffrage} of the server that leads now."""
        wanted = _server_named(args)

        async def transfer() -> Any:
            return _described(await self._roster.transfer(node_id=wanted.get("id", ""), name=wanted.get("name", "")))

        return await self._forwarder.call("raft.transfer-leader", wanted, caller, transfer, timeout_s=4.0)

    async def raft_moved(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """{host, port}: the server at the other end has this address now. On the leader only."""
        if peer.role != "server":
            raise Denied("only servers may report an address change")
        host, port = text_in(args, "host", 253), args["port"]
        about_node({"address": host}, "", "")
        if type(port) is not int or not 0 < port < 65536:
            raise BadRequest("invalid port")
        await self._roster.moved(peer.node_id, host, port)
        return ()

    async def autopilot_health(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """-> {healthy, failure_tolerance, leader, term, servers: […]}, see `Autopilot.health`."""

        return await self._forwarder.call("autopilot.health", {}, caller, self._autopilot.health, timeout_s=2.0)

    async def feature_list(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """-> {level, wanted, servers, features}, see `ClusterLevel.describe`; as known here, also without a leader."""
        return self._node.level.describe()

    async def join_found(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """{addresses: ["host:port" of servers' RPC]}: what this host's agent found by asking its join addresses.
        -> whether this server looks for others still, so that it is worth to ask them again."""
        if not peer.local:
            raise Denied("only this host's agent may set join addresses")
        return self._learn([a for a in args["addresses"] if isinstance(a, str) and len(a) <= 300][:64])

    async def configure_log(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """{level, as_json: bool}: the agent of this host was told to log otherwise."""
        if not peer.local:
            raise Denied("only this host's agent may configure the server's logging")
        try:
            logging.configure(text_in(args, "level", 16), as_json=args["as_json"] is True)
        except ValueError as e:
            raise BadRequest(str(e)) from None
        return ()


def _server_named(args: dict[str, Any]) -> dict[str, str]:
    """The parts of {id, name, address} that say which server is meant; "" is as if it were not there."""
    if not set(args) <= {"id", "name", "address"}:
        raise BadRequest("a server is named by id, name or address")
    return {key: text_in(args, key, 300) for key, value in args.items() if value != ""}


def _described(member: Member) -> dict[str, Any]:
    return {"id": member.id, "name": member.name, "address": address_of(member), "suffrage": member.suffrage}
