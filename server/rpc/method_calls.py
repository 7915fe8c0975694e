"""Runs the handler of an RPC method with the caller's permissions.

A handler can take long, and reads what is written meanwhile. So the caller is authorized again whenever data leaves:
before the reply of a read method, and before each part of a stream. If a reply was filtered with permissions that have
changed since, the handler runs again.
"""

from __future__ import annotations

from functools import partial

from msgspec import Struct

from rostra.acl.authorizer import EVERYTHING, Authorizer
from rostra.server.node.policies import when_compiled
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import MethodHandler, by_node_key, checked_by_handler
from rostra.wire.caller import Caller
from rostra.wire.errors import NoLeader
from rostra.wire.rpc import ServedBytes

ATTEMPTS_MAX = 3


class _PermissionsChanged(Exception):
    """The handler has filtered its reply with outdated permissions, and has sent nothing yet."""


class MethodCall(Struct):
    """One request for an RPC method."""

    node: ServerNode
    handler: MethodHandler
    peer: Peer
    args: dict[str, object]
    caller: Caller | None
    _can: Authorizer = EVERYTHING  # at the start of the handler
    _has_sent: bool = False

    async def run(self, stream: ServedBytes | None = None) -> object:
        """Return the handler's reply. Raises RostraError."""
        handler = self.handler
        caller = self.caller
        # A node that is authenticated by its key and sends no token does not act as the anonymous token.
        is_by_node = handler.may is by_node_key and caller is not None and not caller.token
        for _ in range(ATTEMPTS_MAX):
            self._can = await self._authorize()
            if handler.own_server is not None and not self.peer.local:
                handler.own_server.check_remote(self.args, self.peer.name, self.peer.role)
            self.node.set_audit_caller(None if is_by_node else caller)
            try:
                if stream is not None:
                    stream.authorize = self._authorize_part
                    return await handler.run(self.peer, self.args, caller, stream)
                reply = await handler.run(self.peer, self.args, caller)
                if not handler.is_read or self._can is EVERYTHING or await self._authorize() == self._can:
                    return reply
            except _PermissionsChanged:
                continue
        raise NoLeader("the token's permissions keep changing: retry the request")

    async def _authorize(self) -> Authorizer:
        node = self.node
        may = self.handler.may
        can = await when_compiled(partial(node.can, self.caller))
        if can is not EVERYTHING and not may(can, node.tables, self.args):
            raise node.refused(self.caller, can, lambda can: may(can, node.tables, self.args), repr(self.args))
        return can

    async def _authorize_part(self) -> None:
        """Authorize a part of a stream. A handler that filters must have read all its rows before it sends any."""
        can = await self._authorize()
        if can != self._can and self.handler.may is checked_by_handler and not self._has_sent:
            raise _PermissionsChanged
        self._has_sent = True
