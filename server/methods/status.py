"""Handlers that report a server's status, list the servers, and configure the process log."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from rostra.runtime import conditions
from rostra.runtime import log as logging
from rostra.server.leader.startup import Startup
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.fanout import call_servers
from rostra.server.rpc.method import anyone, by_node_key, handle, method_table, text_in
from rostra.server.settings import ServerSettings
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Denied
from rostra.wire.methods import Done, NoArguments, RowFields
from rostra.wire.methods.status import (
    LIST_SERVERS,
    LOG_CONFIGURE,
    PING,
    SERVER_CONDITIONS,
    SERVER_METRICS,
    SITE_DEFAULTS,
    STATUS_LEADER,
    STATUS_PEERS,
    ConditionsRequest,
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
        metrics: Callable[[], dict[str, Any]],
        settings: ServerSettings,
        startup: Startup,
    ) -> None:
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
        return self._metrics()

    async def list_conditions(
        self, peer: Peer, args: ConditionsRequest, caller: Caller | None
    ) -> dict[str, Sequence[RowFields]]:
        found: dict[str, Sequence[RowFields]] = {self._node.name: [tuple(each) for each in conditions.current()]}
        if not args.get("own"):
            others = [(each["id"], client) for each in self._servers() if (client := self._node.peer(each["id"]))]
            for _, more in await call_servers(others, SERVER_CONDITIONS, {"own": True}, timeout_s=CONDITIONS_S):
                found.update(more)
        return found

    async def configure_log(self, peer: Peer, args: LogSettings, caller: Caller | None) -> Done:
        if not peer.local:
            raise Denied("only this host's agent may configure the server's logging")
        try:
            logging.configure(text_in(args, "level", 16), as_json=args["as_json"] is True)
        except ValueError as e:
            raise BadRequest(str(e)) from None
        return ()
