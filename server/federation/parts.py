"""Builds the parts of federation for one server, and lists their RPC methods and background tasks."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from pathlib import Path

from rostra.runtime.tls.identity import NodeIdentity
from rostra.server.node.authorizers import TokenAuthorizers
from rostra.server.node.forwarding import Spawn
from rostra.server.node.server_node import ServerNode
from rostra.server.node.server_pool import Peers
from rostra.server.rpc.method import MethodHandler
from rostra.server.settings import ServerSettings


class Federation:
    """The parts of federation on one server. While there is no link, its tasks only wait.

    `directory` is the node's data directory, or None on a development server.
    """

    def __init__(
        self,
        node: ServerNode,
        settings: ServerSettings,
        *,
        identity: NodeIdentity,
        peers: Peers,
        authorizers: TokenAuthorizers,
        spawn: Spawn,
        directory: Path | None,
    ) -> None:
        #: The handlers of RPC methods, by wire name.
        self.table: dict[str, MethodHandler] = {}
        #: The background tasks by name. The server supervises them once its Raft log has started.
        self.tasks: dict[str, Callable[[], Coroutine[object, object, None]]] = {}
