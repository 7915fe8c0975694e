"""`rostra link follow`: makes a site follow a primary, after showing what it would lose and what would come back."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from msgspec.structs import replace

from rostra.runtime.concurrency.slices import in_slices
from rostra.runtime.observability.log import get
from rostra.server.federation.link.connections import LinkConnections
from rostra.server.federation.primary.succession import Succession
from rostra.server.federation.replication.comparison import Difference
from rostra.server.federation.replication.other_copy import OtherCopy, OwnCopy
from rostra.server.federation.replication.parts import Replication
from rostra.server.node.server_node import ServerNode
from rostra.server.node.server_pool import Peers
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import handle, method_table, operator_and_acl_write, text_in
from rostra.server.state.access.acl import TokenRow
from rostra.server.state.access.workload_tokens import (
    LocalizeTokens,
    agent_node,
    is_workload_token,
)
from rostra.server.state.federation.lineage import AcceptPosition, stored_lineage, unshared_since_rebuild
from rostra.server.state.federation.link import ACCEPTED
from rostra.server.state.federation.local_override import blocked_tokens
from rostra.server.state.federation.primary import followed, has_reached_primary, secondaries
from rostra.server.state.federation.promotion import ChangePrimary
from rostra.wire.bounds import DATACENTER_CHARS_MAX
from rostra.wire.caller import ANONYMOUS, Caller
from rostra.wire.conventions.local_accessor import local_accessor
from rostra.wire.errors import BadRequest, Conflict, NoLeader, NotFound
from rostra.wire.methods.primary import PRIMARY_FOLLOW, Following, FollowRequest
from rostra.wire.values.shell import shell_words

log = get("link")

#: The time limit of the comparison with the primary.
COMPARE_S = 45.0


class Follows:
    """Serves PRIMARY_FOLLOW."""

    def __init__(
        self,
        node: ServerNode,
        connections: LinkConnections,
        replication: Replication,
        succession: Succession,
        peers: Peers,
        create_dns_token: Callable[[], Awaitable[None]],
    ) -> None:
        self._node = node
        self._connections = connections
        self._replication = replication
        self._succession = succession
        self._peers = peers
        self._create_dns_token = create_dns_token
        self.table = method_table(handle(PRIMARY_FOLLOW, self._follow, operator_and_acl_write))

    async def _follow(self, peer: Peer, args: FollowRequest, caller: Caller | None) -> Following:
        node = self._node
        name = text_in(args, "datacenter", DATACENTER_CHARS_MAX)
        await node.barrier("default")
        if name == node.datacenter:
            raise BadRequest(f"{name} is this datacenter; to make it the primary, run `rostra link promote`")
        if (link := node.tables.links.get(name)) is None or link.is_peer or link.state not in ACCEPTED:
            raise NotFound(f"there is no accepted link to {name!r}: see `rostra link list`")
        if self._connections.in_conflict(name) and self._connections.control(name) is None and peer.role != "server":
            for _, neighbour in self._peers.clients():  # the router hands nothing off during a conflict
                with suppress(NoLeader):
                    reply: Following = await neighbour.call("act", PRIMARY_FOLLOW, args, (caller or ANONYMOUS).packed())
                    return reply
        return await self._compare_and_follow(name, force=args["force"] is True)

    async def _compare_and_follow(self, name: str, *, force: bool) -> Following:
        node = self._node
        recorded = node.tables.primary.get("") or ()
        own_secondaries = [] if followed(node.tables) else [site for site in secondaries(node.tables) if site != name]
        other = await self._compare(name)
        primary = other.primary
        if (newer := self._succession.next_after(primary)) is not None:
            raise Conflict(
                f"{newer.datacenter} has succeeded {name} as the primary (epoch {newer.epoch}), so this datacenter must"
                f" not follow {name}; to go back, run `rostra link follow {shell_words(name)}` in {newer.datacenter}"
            )
        needs_force = self._needs_force(other)
        kept, remaining = await self._kept_tokens(other, own_secondaries)
        if needs_force and not force:
            return await _reply(replace(other, differences=remaining), own_secondaries, is_done=False)
        if kept:
            async for part in in_slices(kept):
                accessors = tuple((one, local_accessor(one)) for one in part)
                await node.own_write(LocalizeTokens(accessors, with_policies=True))
            await node.barrier("default")
            other = await self._compare(name)
        await self._accept(other)
        if primary != recorded:
            change = ChangePrimary(tuple(recorded), *primary)
            if not await node.own_write(change):
                raise Conflict("the primary changed during the comparison; see `rostra link status`, and try again")
            log.warn("this datacenter now follows a primary", primary=name, epoch=primary.epoch, forced=needs_force)
            if await self._has_changed_since(other, change):
                other = await self._accept_late_writes(name, force=force)
                needs_force = True
        await self._create_dns_token()
        if not needs_force:
            return {"done": True, "epoch": primary.epoch, "lost": [], "sites": []}
        return await _reply(other, own_secondaries, is_done=True)

    async def _compare(self, name: str) -> OtherCopy:
        try:
            async with asyncio.timeout(COMPARE_S):
                return await self._replication.compare(name)
        except TimeoutError:
            raise NoLeader(f"the comparison with {name} took more than {COMPARE_S:g} s; try again") from None

    async def _kept_tokens(self, other: OtherCopy, own_secondaries: list[str]) -> tuple[list[str], list[Difference]]:
        """Return the tokens of agents and services that become local, and the differences that then remain."""
        if (may_keep := self._rule_for_keeping(other, own_secondaries)) is None:
            return [], other.differences
        blocked = {token.accessor for token in blocked_tokens(self._node.tables)}
        kept = []
        remaining: list[Difference] = []
        async for part in in_slices(other.differences):
            for old, new in part:
                is_wanted = isinstance(old, TokenRow) and may_keep(old) and old.accessor not in blocked
                if is_wanted and (new is None or local_accessor(old.accessor) != old.accessor):
                    kept.append(old.accessor)
                    remaining += [(None, new)] if new else []
                else:
                    remaining.append((old, new))
        return kept, remaining

    def _rule_for_keeping(self, other: OtherCopy, own_secondaries: list[str]) -> Callable[[TokenRow], bool] | None:
        """Return the test of whether a token may become local, or None if none may.

        A token that the new primary may have had is never kept, because it may have been revoked there.
        """
        node = self._node
        tables = node.tables
        is_known_there = any(other.batch.changes.get(("hash_keys", row.key)) for row in tables.acl.rows.values())
        if not (own_secondaries or tables.hash_keys.rows or is_known_there):
            return is_workload_token
        index = unshared_since_rebuild(stored_lineage(tables), other.batch.lineage)
        if index is None or followed(tables):
            return None
        # A rebuild gives its agent's token the previous policies.
        return lambda token: (
            token.create_index > index and (is_workload_token(token) or bool(agent_node(token, node.datacenter)))
        )

    def _needs_force(self, other: OtherCopy) -> bool:
        """Return True if following would lose an object, or could bring back one that was deleted here."""
        tables = self._node.tables
        if not other.differences:
            return False
        if self._connections.in_conflict(other.site) or any(own is not None for own, _ in other.differences):
            return True
        if has_reached_primary(tables):
            return other.lacks_own_changes
        # A site that has never had a token or an intention has revoked nothing.
        is_bootstrapped = any(state.bootstrapped for state in tables.acl.rows.values())
        has_had_tokens = is_bootstrapped or bool(tables.accessors or tables.hash_keys.rows)
        return has_had_tokens or tables.table_index("table:intentions") > 1

    async def _accept(self, other: OtherCopy) -> None:
        position = other.batch.lineage.position
        if position is not None:
            await self._node.own_write(AcceptPosition(position, other.own.buckets.digest()))

    async def _has_changed_since(self, other: OtherCopy, change: ChangePrimary) -> bool:
        """Return True if this site took a write after the comparison, so that the consent no longer applies."""
        node = self._node
        await node.own_write(change)  # has no effect, but follows the writes that were appended behind the first one
        await node.barrier("default")
        if stored_lineage(node.tables).accepted is None:  # replication has begun
            return False
        return (await OwnCopy.of(node)).buckets.digest() != other.own.buckets.digest()

    async def _accept_late_writes(self, name: str, *, force: bool) -> OtherCopy:
        other = await self._compare(name)
        if other.lacks_own_changes and not force:
            raise Conflict(
                f"this datacenter now follows {name}, but keeps its data, because that changed during the comparison:"
                f" run `rostra link follow {shell_words(name)}` again"
            )
        await self._accept(other)
        return other


async def _reply(other: OtherCopy, own_secondaries: list[str], *, is_done: bool) -> Following:
    """List the changes for this site, and for its secondaries, which have the same data."""
    here = await other.changes_here()
    sites = [here, *(here._replace(datacenter=site, waits=other.lacks_own_changes) for site in own_secondaries)]
    return {"done": is_done, "epoch": other.primary.epoch, "lost": here.lost, "sites": sites}
