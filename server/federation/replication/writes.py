"""Sends a secondary's writes of what the primary owns to the primary, and waits until the local copy has them.

A write keeps its client ID and sequence number, so the primary applies it once. The primary authorizes it.
Deduplication depends on the route, so a site that is no longer the primary refuses such a write instead of passing it
on. Once the secondary knows the new primary, it redirects the agent (`wire/primary_redirect.py`). If the caller names
no primary, it sends the write to the new one itself.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial

from rostra.server.federation.requests.outbound import Outbound
from rostra.server.federation.requests.router import Router
from rostra.server.node.forwarding import RETRY_S, Origin
from rostra.server.node.server_node import ServerNode
from rostra.server.state.access.acl import DeleteToken, SetToken
from rostra.server.state.commands import COMMAND_VOCABULARY
from rostra.server.state.federation.primary import followed, has_reached_primary
from rostra.server.state.federation.primary_owned import OWNED_KINDS, is_for_primary
from rostra.server.state.mesh.config_entry import ChangeEntries
from rostra.wire.caller import Caller
from rostra.wire.codec import encode_value
from rostra.wire.errors import Denied, NoLeader, RostraError, Timeout
from rostra.wire.methods.acl import ACL_LOGOUT
from rostra.wire.primary_redirect import check_primary
from rostra.wire.reasons import Reason

#: How long a write that the primary has applied waits for the local copy. After that it succeeds anyway.
COPY_WAIT_S = 2.0
#: How long a write waits to learn whether a token is local, and for a new secondary's first batch.
LOOK_UP_S = 1.0
#: How long a write waits for this site to learn of the new primary, after the previous one has refused it.
SUCCESSOR_S = 2.0


class PrimaryWrites:
    """Implements `ServerNode.divert_write`. `catch_up` returns once this server has the primary's current state."""

    def __init__(
        self, node: ServerNode, router: Router, outbound: Outbound, catch_up: Callable[[], Awaitable[object]]
    ) -> None:
        self._node = node
        self._router = router
        self._outbound = outbound
        self._catch_up = catch_up

    def divert(
        self, origin: Origin, kind: str, args: dict[str, object], caller: Caller, sender: str
    ) -> Callable[[], Awaitable[object]] | None:
        """Return a function that carries out the write, or None if this site's Raft log takes it as usual.

        This method or the function raises a redirect if the write is bound to another primary.
        """
        if kind not in OWNED_KINDS or self._is_applied_here(origin):
            return None
        if not self._node.named_primary:
            check_primary(caller, self._node.datacenter)
        if not self._node.followed or self._node.is_unconnected:
            return None
        command = COMMAND_VOCABULARY.decode(kind, args)
        tables = self._node.tables
        if not (is_for_primary(command, tables) or self._is_unknown_token(command)):
            return None
        if isinstance(command, ChangeEntries) and command.peer_sources:
            return partial(self._write_in_parts, origin, command, caller, sender)
        return partial(self._write, origin, kind, args, caller, command, sender)

    async def log_out(self, caller: Caller) -> None:
        """Delete the caller's global token, which a login at the primary has created."""
        await self._outbound.call(await self._primary(), ACL_LOGOUT, {}, caller)
        await self._wait_for_copy(COPY_WAIT_S)

    def _is_applied_here(self, origin: Origin) -> bool:
        """Return True for the retry of a write that this site has applied, such as the deletion of a local token."""
        return self._node.store.clients.has_result(*origin[:2])

    def _is_unknown_token(self, command: object) -> bool:
        """Return True if the command changes a token that this server does not have, perhaps because it is behind."""
        if not (isinstance(command, DeleteToken) or (isinstance(command, SetToken) and command.exists)):
            return False
        return command.accessor not in self._node.tables.tokens.rows

    async def _write_in_parts(self, origin: Origin, command: ChangeEntries, caller: Caller, sender: str) -> object:
        """Write the primary's part of some entries there, and then their sources with a `Peer` here."""
        node = self._node
        await node.barrier("default")
        shared, own = await node.read(command.split)
        if shared is not None and not await self._write(origin, *encode_value(shared), caller, shared, sender):
            return False
        try:
            actor = sender or node.name
            return await node.write(origin, *encode_value(own), actor=actor, source=caller.address, caller=caller)
        except NoLeader as e:
            if shared is None:
                raise
            raise Timeout(
                f"the sources with a Peer were not written, but the rest was: try again ({e.message})"
            ) from None

    async def _write(
        self, origin: Origin, kind: str, args: dict[str, object], caller: Caller, command: object, sender: str
    ) -> object:
        node = self._node
        here = partial(node.write, origin, kind, args, actor=sender or node.name, source=caller.address, caller=caller)
        if self._is_unknown_token(command):
            await node.barrier("default")
            is_primarys = self._is_unknown_token(command) and has_reached_primary(node.tables)
            if self._is_applied_here(origin) or not (is_primarys or is_for_primary(command, node.tables)):
                return await here()
        if caller.is_diverted:
            raise NoLeader(f"{node.datacenter} follows {node.followed}, so it is not the primary", Reason.NOT_PRIMARY)
        deadline = 0.0
        while node.followed:
            primary = await self._primary()
            check_primary(caller, primary)
            try:
                return await self._write_at_primary(primary, origin, kind, args, caller)
            except NoLeader as e:
                deadline = deadline or node.clock() + SUCCESSOR_S
                if e.reason is not Reason.NOT_PRIMARY or node.clock() >= deadline:
                    raise
            await asyncio.sleep(RETRY_S)
        check_primary(caller, node.datacenter)
        return await here()

    async def _write_at_primary(
        self, primary: str, origin: Origin, kind: str, args: dict[str, object], caller: Caller
    ) -> object:
        try:
            value = await self._outbound.write(primary, origin, kind, args, replace(caller, is_diverted=True))
        except NoLeader as e:
            raise NoLeader(
                f"only the primary datacenter {primary} can make this change, and nothing was done: {e.message}."
                " In an emergency, `rostra link block` blocks a token or denies a connection in this datacenter",
                e.reason if e.reason is Reason.NOT_PRIMARY else Reason.NONE,
            ) from None
        except Denied as e:
            if caller.token and not (await self._router.caller_for(caller)).token:
                raise Denied(
                    f"{e.message} (the primary {primary} makes this change, and ignores local tokens)", e.reason
                ) from None
            raise
        await self._wait_for_copy(COPY_WAIT_S)
        return value

    async def _primary(self) -> str:
        """Return the primary that takes this site's writes. Raises NoLeader."""
        node = self._node
        if not has_reached_primary(node.tables):
            await self._wait_for_copy(LOOK_UP_S)
        if not has_reached_primary(node.tables):
            raise NoLeader(
                f"only the primary datacenter {node.followed} can make this change, and nothing was done:"
                " replication from it has not begun; see /v1/acl/replication"
            )
        primary = followed(node.tables)
        link = node.tables.links.get(primary)
        if link is not None and link.primary == node.datacenter and link.epoch >= node.tables.primary.rows[""].epoch:
            raise NoLeader(
                f"{primary} and {node.datacenter} follow each other: run `rostra link promote` in one of them"
            )
        return primary

    async def _wait_for_copy(self, wait_s: float) -> None:
        with suppress(RostraError, TimeoutError):
            async with asyncio.timeout(wait_s):
                await self._catch_up()
