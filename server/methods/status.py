"""Handlers that report a server's status, list the servers, and configure the process log."""

from collections.abc import Callable, Sequence
from typing import Any

from rostra.runtime.concurrency.read_queue import Usage
from rostra.runtime.observability import conditions
from rostra.runtime.observability import log as logging
from rostra.runtime.observability.conditions import Condition
from rostra.server.leader.departures import long_failed
from rostra.server.leader.startup import Startup
from rostra.server.node.heavy_clients import HeavyClient
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.fanout import call_servers
from rostra.server.rpc.method import anyone, by_node_key, handle, method_table, text_in
from rostra.server.settings import ServerSettings
from rostra.server.state.tables import Tables
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest
from rostra.wire.methods import Done, NoArguments, RowFields
from rostra.wire.methods.raft import ClusterHealth
from rostra.wire.methods.status import (
    LIST_SERVERS,
    LOG_CONFIGURE,
    PING,
    REPORT_HEAVY_CLIENT,
    SERVER_CONDITIONS,
    SERVER_HEALTH_PART,
    SERVER_METRICS,
    SICK_SERVER_REMEDY,
    SITE_DEFAULTS,
    STATUS_LEADER,
    STATUS_PEERS,
    ConditionsRequest,
    HeavyClientReport,
    ListedServer,
    LogSettings,
    SiteDefaults,
)

#: How long a server waits for the conditions of the others.
CONDITIONS_S = 0.8


class StatusMethods:
    def __init__(
        self,
        node: ServerNode,
        servers: Callable[[], list[ListedServer]],
        metrics: Callable[[Tables], dict[str, Any]],
        settings: ServerSettings,
        startup: Startup,
        health: Callable[[], ClusterHealth],
    ) -> None:
        self._health = health
        self._startup = startup
        self._node = node
        self._servers = servers
        self._metrics = metrics
        self._settings = settings
        self.table = method_table(
            handle(PING, self.ping, anyone),
            handle(STATUS_LEADER, self.leader, anyone),  # as in Consul
            handle(STATUS_PEERS, self.peers, anyone),
            handle(SITE_DEFAULTS, self.defaults, anyone),
            handle(LIST_SERVERS, self.list_servers, by_node_key),
            handle(SERVER_METRICS, self.metrics, by_node_key),
            handle(SERVER_CONDITIONS, self.list_conditions, by_node_key),
            handle(REPORT_HEAVY_CLIENT, self.note_heavy_client, by_node_key),
            handle(LOG_CONFIGURE, self.configure_log, by_node_key),
        )

    async def ping(self, peer: Peer, args: NoArguments, caller: Caller | None) -> Done:
        return ()

    async def leader(self, peer: Peer, args: NoArguments, caller: Caller | None) -> str:
        if not await self._startup.is_done():
            return ""
        return next((f"{s['host']}:{s['port']}" for s in self._servers() if s["id"] == self._node.leader_id), "")

    async def peers(self, peer: Peer, args: NoArguments, caller: Caller | None) -> list[str]:
        return [f"{s['host']}:{s['port']}" for s in self._servers()]

    async def defaults(self, peer: Peer, args: NoArguments, caller: Caller | None) -> SiteDefaults:
        return {"acl_enabled": self._settings.acl_enabled, "intentions_allow": self._settings.intentions_default_allow}

    async def list_servers(self, peer: Peer, args: NoArguments, caller: Caller | None) -> list[ListedServer]:
        return [{**server, "fleet": len(self._node.store.tables.members.rows)} for server in self._servers()]

    async def metrics(self, peer: Peer, args: NoArguments, caller: Caller | None) -> dict[str, Any]:
        return await self._node.read(self._metrics)

    async def list_conditions(
        self, peer: Peer, args: ConditionsRequest, caller: Caller | None
    ) -> dict[str, Sequence[RowFields]]:
        names_tokens = args.get("tokens") is True and self._node.can(caller).acl_read()
        own = conditions.current() + self._node.heavy_clients.conditions(names_tokens=names_tokens)
        if self._node.is_leader:
            own += unhealthy_servers(self._health(), self._node.wall_ms())
            own += await long_failed(self._node, self._settings.reconnect_timeout_s)
        found: dict[str, Sequence[RowFields]] = {self._node.name: [tuple(each) for each in own]}
        if not args.get("own"):
            others = [(each["id"], client) for each in self._servers() if (client := self._node.peer(each["id"]))]
            asked: ConditionsRequest = {"own": True, "tokens": names_tokens}
            for _, more in await call_servers(others, SERVER_CONDITIONS, asked, timeout_s=CONDITIONS_S):
                found.update(more)
        return found

    async def note_heavy_client(self, peer: Peer, args: HeavyClientReport, caller: Caller | None) -> Done:
        match args.get("usage"):
            case (int(reads), int(seconds), int(waiting), int(refused), *_) if caller is not None:
                token = self._node.who(caller) if self._node.tokens else ""
                client = HeavyClient(peer.name or self._node.name, caller.address, token, text_in(args, "route", 200))
                self._node.heavy_clients.note(client, Usage(reads, seconds, waiting, refused))
                return ()
        raise BadRequest("the usage of a heavy client is a list of four numbers")

    async def configure_log(self, peer: Peer, args: LogSettings, caller: Caller | None) -> Done:
        try:
            logging.configure(text_in(args, "level", 16), as_json=args["as_json"] is True)
        except ValueError as e:
            raise BadRequest(str(e)) from None
        return ()


def unhealthy_servers(health: ClusterHealth, now_ms: int) -> list[Condition]:
    """Turn autopilot's verdict on each server into a condition, which `rostra doctor` can read without a token."""
    leader = next((one["name"] for one in health["servers"] if one["leader"]), "")
    return [
        Condition(
            SERVER_HEALTH_PART,
            f"the leader {leader} finds server {one['name']} ({one['address']}) unhealthy: {one.get('reason', '')}",
            SICK_SERVER_REMEDY.format(server=one["name"]),
            is_critical=False,
            age_s=max(0, now_ms - one["stable_since_ms"]) / 1000,
        )
        for one in health["servers"]
        if not one["healthy"]
    ]
