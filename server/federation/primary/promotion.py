"""`rostra link promote`: makes a secondary the primary, by a handover if its primary is reachable, or else by force."""

import asyncio
import uuid
from contextlib import suppress

from rostra.runtime.clocks.timestamps import show_time
from rostra.runtime.concurrency.tasks import wait_at_most
from rostra.runtime.observability.log import get
from rostra.server.federation.link.connections import LinkConnections
from rostra.server.federation.replication.other_copy import OtherCopy
from rostra.server.federation.replication.parts import Replication
from rostra.server.federation.replication.protocol import SILENCE_S, Buckets, copy_rows
from rostra.server.federation.requests.outbound import Outbound
from rostra.server.federation.requests.router import Router
from rostra.server.node.authorizers import TokenAuthorizers
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer, index_in
from rostra.server.rpc.method import handle, method_table, operator_and_acl_write, text_in
from rostra.server.state.engine.effects import Effects, HandoverChanged, may_include
from rostra.server.state.federation.lineage import Span, as_writer, discarded
from rostra.server.state.federation.link import REPLICATION, TERMINATED
from rostra.server.state.federation.primary import PrimaryRow, other_members
from rostra.server.state.federation.promotion import ChangePrimary, HandOver, ResumeWrites, SuspendWrites
from rostra.server.state.federation.replication import ConfirmCopy
from rostra.wire.caller import ANONYMOUS, Caller
from rostra.wire.conventions.site_changes import SiteChanges
from rostra.wire.errors import Conflict, Denied, RostraError, Timeout
from rostra.wire.methods import NoArguments
from rostra.wire.methods.primary import (
    PRIMARY_HAND_OVER,
    PRIMARY_POSITION,
    PRIMARY_PROMOTE,
    PRIMARY_SWITCH,
    Claim,
    HandoverRequest,
    Position,
    PromoteRequest,
    Promotion,
)
from rostra.wire.methods.replication import REPLICATION_STATUS, ReplicationStatus
from rostra.wire.values.shell import shell_words

log = get("link")

#: How long a secondary tries to catch up for a handover.
CATCH_UP_S = 8.0
#: How long its primary suspends writes after each request.
SUSPEND_S = 4.0
POLL_S = 0.02
#: How long a promotion waits for another site's response, and for the comparison with its data.
ASK_S = 3.0
COMPARE_S = 30.0


class Promotions:
    """Both ends of a promotion. `authorizers` is None without ACLs."""

    def __init__(
        self,
        node: ServerNode,
        connections: LinkConnections,
        router: Router,
        outbound: Outbound,
        replication: Replication,
        authorizers: TokenAuthorizers | None,
    ) -> None:
        self._node = node
        self._connections = connections
        self._router = router
        self._outbound = outbound
        self._replication = replication
        self._secondary = replication.secondary
        self._authorizers = authorizers
        self._handover_changed = asyncio.Event()
        node.observers.add("abandoned handovers", self._on_effects)
        self.table = method_table(
            handle(PRIMARY_PROMOTE, self._promote, operator_and_acl_write),
            handle(PRIMARY_HAND_OVER, self._hand_over, operator_and_acl_write),
            handle(PRIMARY_SWITCH, self._switch, operator_and_acl_write),
            handle(PRIMARY_POSITION, self._position, operator_and_acl_write),
        )

    # -- at the secondary ----------------------------------------------------------------------------------------

    async def _promote(self, peer: Peer, args: PromoteRequest, caller: Caller | None) -> Promotion:
        node = self._node
        caller = caller or ANONYMOUS
        force = args["force"] is True
        await node.barrier("default")
        previous = node.named_primary
        own = node.tables.primary.get("")
        if not previous:
            raise Conflict(f"{node.datacenter} follows no other datacenter, so it is already its own primary")
        reply: Promotion = {"done": False, "handed_over": False, "previous": previous, "epoch": 0, "warnings": ()}
        survey = Survey(node, self._outbound, self._replication, caller)
        if own is None or not own.federation_id:
            new = PrimaryRow(node.datacenter, node.store.cluster_id, 1)
            reply["warnings"] = [f"{node.datacenter} has never replicated from {previous}, so it has none of its data"]
        elif (link := node.tables.links.get(previous)) is not None and link.state == TERMINATED:
            self._check_global(caller)
            new = PrimaryRow(node.datacenter, str(uuid.uuid4()), own.epoch + 1)  # so it is nobody's successor
            removed = f"{previous} has removed this datacenter, so no other datacenter switches to it"
            reply["warnings"] = [removed, await self._age(previous)]
        else:
            self._check_global(caller)
            new = PrimaryRow(node.datacenter, own.federation_id, own.epoch + 1)
            if problem := await self._request_handover(own, caller):
                await survey.ask(await self._own_position())
                reply["warnings"] = [problem, await self._age(previous), *survey.warnings]
                reply["sites"] = sorted(survey.changes)
            else:
                reply["handed_over"] = True
        if not reply["handed_over"] and not force:
            return reply
        if not await node.own_write(ChangePrimary(tuple(own or ()), *new, tuple(survey.discarded))):
            raise Conflict("the primary changed during the promotion; see `rostra link status`, and try again")
        log.warn(
            "this datacenter is now the primary", previous=previous, epoch=new.epoch, handed_over=reply["handed_over"]
        )
        reply["done"] = True
        reply["epoch"] = new.epoch
        if not reply["handed_over"]:
            reply["warnings"] = [*reply["warnings"], *await self._announce(new, previous, survey.switching, caller)]
        return reply

    async def _announce(self, new: PrimaryRow, previous: str, names: list[str], caller: Caller) -> list[str]:
        """Switch the other secondaries, which authorize the caller. Return a warning for each that has not switched."""

        async def switch(name: str) -> str:
            with suppress(RostraError, TimeoutError):
                async with asyncio.timeout(ASK_S):
                    claim: Claim = {"federation_id": new.federation_id, "epoch": new.epoch}
                    if await self._outbound.call(name, PRIMARY_SWITCH, claim, caller) is True:
                        return ""
            return (
                f"{name} has not switched yet; it will once it reaches {new.datacenter} but not {previous}, or when you"
                f" run `rostra link follow {shell_words(new.datacenter)}` there"
            )

        return list(filter(None, await asyncio.gather(*map(switch, names))))

    def _check_global(self, caller: Caller) -> None:
        """Refuse a local token: it has no permissions at other sites, and must not gain control over them."""
        if self._authorizers is not None and self._authorizers.token(caller).is_local:
            raise Denied("Permission denied: a promotion affects all datacenters, so it needs a global token")

    async def _request_handover(self, own: PrimaryRow, caller: Caller) -> str:
        """Have the primary step down. Return "" if it has, or else why not. Raises Denied if it refuses the caller."""
        node = self._node
        primary = own.datacenter
        deadline = node.clock() + CATCH_UP_S
        try:
            while True:
                await self._router.route(primary)
                if await self._replication.catch_up_leader():
                    status = await self._status()
                    index = status["index"]
                    await node.own_write(ConfirmCopy(as_writer(own), index, status["success_ms"]))
                    asked: HandoverRequest = {"federation_id": own.federation_id, "epoch": own.epoch, "index": index}
                    if await self._outbound.call(primary, PRIMARY_HAND_OVER, asked, caller) is True:
                        break
                elif (await self._status()).get("is_ahead"):
                    return f"{primary} cannot hand over: this datacenter has data that {primary} lacks"
                if node.clock() >= deadline:
                    reason = (await self._status())["error"] or "it is too slow"
                    return f"replication from {primary} did not catch up within {CATCH_UP_S:g} s: {reason}"
                await asyncio.sleep(POLL_S)
        except Denied as e:
            raise Denied(
                f"{primary} refuses to hand over: {e.message}. To promote without its consent, first run"
                f" `rostra link remove -force {shell_words(primary)}`"
            ) from None
        except Timeout:
            return f"{primary} did not respond; if it has stepped down, the promotion completes by itself"
        except RostraError as e:
            return f"{primary} cannot hand over: {e.message}"
        # As long as the previous primary's card has its old claim, a promotion would look like a conflict.
        deadline = node.clock() + ASK_S
        while node.clock() < deadline and (self._connections.received_card(primary) or {}).get("primary") == primary:
            await asyncio.sleep(POLL_S)
        return ""

    async def _status(self) -> ReplicationStatus:
        return await self._node.forwarder.call(REPLICATION_STATUS, {}, None, self._secondary.status, timeout_s=ASK_S)

    async def _age(self, primary: str) -> str:
        status = await self._status()
        if not status["index"]:
            return f"the first replication from {primary} has not finished, so this copy of its data is incomplete"
        confirmed = show_time(status["success_ms"] / 1000)
        age_s = max(0, self._node.wall_ms() - status["success_ms"]) // 1000
        return (
            f"the copy of {primary}'s data is {age_s} s old (last confirmed at {confirmed});"
            f" later changes in {primary} will be lost, including revocations"
        )

    async def _own_position(self) -> Position:
        await self._node.barrier("default")
        rows = await self._node.read(copy_rows)
        tables = self._node.tables
        own = tables.primary.get("") or PrimaryRow("")
        row = tables.replication.get("")
        index = row.primary_index if row is not None and row.primary == own else 0
        digest = (await Buckets.of(rows, 1)).digests()
        return {"primary": own.datacenter, "epoch": own.epoch, "index": index, "digest": digest}

    # -- at other sites -----------------------------------------------------------------------------------------

    async def _hand_over(self, peer: Peer, args: HandoverRequest, caller: Caller | None) -> bool:
        node = self._node
        link = node.tables.links.get(peer.link)
        if link is None or REPLICATION not in link.grants:
            raise Denied(
                f"only a secondary of {node.datacenter} can ask it to hand over: use `rostra link promote` there"
            )
        self._check_global(caller or ANONYMOUS)
        federation_id = text_in(args, "federation_id", 64)
        epoch = index_in(args["epoch"])
        stored = index_in(args["index"])
        await node.barrier("default")
        if node.tables.primary.get("") == (link.name, federation_id, epoch + 1):
            return True  # the reply to an earlier request was lost
        suspension = await node.own_write(SuspendWrites(link.name, federation_id, epoch))
        if not await node.own_write(HandOver(suspension, stored)):
            return False
        log.warn("handed the primary role over; this datacenter now follows", primary=link.name, epoch=epoch + 1)
        return True

    async def resume_writes(self) -> None:
        """End a handover that the successor has not completed in time, so that this primary takes writes again."""
        node = self._node
        while True:
            self._handover_changed.clear()
            row = node.tables.handover.get("")
            if not await wait_at_most(SUSPEND_S if row is not None else None, self._handover_changed.wait()):
                with suppress(RostraError):  # the next round repeats it
                    if (
                        row is not None
                        and node.is_leader
                        and await node.own_write(ResumeWrites(row.suspension), hold_s=2)
                    ):
                        log.warn("handover abandoned; this datacenter stays the primary", successor=row.successor)

    def _on_effects(self, effects: Effects) -> None:
        if self._node.tables.handover.rows and may_include(effects, {HandoverChanged}):
            self._handover_changed.set()

    async def _switch(self, peer: Peer, args: Claim, caller: Caller | None) -> bool:
        node = self._node
        if not peer.link:
            raise Denied("only a promoted datacenter can ask for this: use `rostra link follow`")
        self._check_global(caller or ANONYMOUS)
        new = PrimaryRow(peer.link, text_in(args, "federation_id", 64), index_in(args["epoch"]))
        await node.barrier("default")
        own = node.tables.primary.get("")
        if own is None or not node.followed or new[1:] != (own.federation_id, own.epoch + 1):
            return own == new
        if await self._has_working_primary():
            return False
        if is_done := await node.own_write(ChangePrimary(tuple(own), *new)):
            log.warn("the primary datacenter has changed", primary=peer.link, previous=own.datacenter, epoch=new.epoch)
        return is_done

    async def _position(self, peer: Peer, args: NoArguments, caller: Caller | None) -> Position:
        position = await self._own_position()
        position["stays"] = await self._has_working_primary()
        return position

    async def _has_working_primary(self) -> bool:
        """Return True if this secondary is connected to a primary that has a leader and lacks none of its data."""
        primary = self._node.followed
        card = self._connections.received_card(primary)
        if self._connections.rtt_s(primary) is None or card is None or card["primary"] != primary:
            return False
        status = await self._status()
        if status["problem"]:
            return not status.get("is_ahead")
        return status["lag_s"] < SILENCE_S or await self._replication.catch_up_leader()


class Survey:
    """Finds out what a promotion without a handover would do to the other sites of the federation.

    The effects of one promotion. The attributes are empty until `ask` has returned.
    """

    def __init__(self, node: ServerNode, outbound: Outbound, replication: Replication, caller: Caller) -> None:
        self._node = node
        self._outbound = outbound
        self._replication = replication
        self._caller = caller
        self.warnings: list[str] = []
        self.changes: list[SiteChanges] = []
        #: The secondaries that have lost their primary too.
        self.switching: list[str] = []
        #: The states of those secondaries that `changes` describes. A forced promotion may replace them.
        self.discarded: list[Span] = []

    async def ask(self, here: Position) -> None:
        """Ask the previous primary and the other secondaries. `here` is this site's position."""
        names = [name for name in other_members(self._node.tables) if name != here["primary"]]
        asking = asyncio.gather(*(self._ask_secondary(name, here) for name in names))
        self.warnings, primary = await asyncio.gather(asking, self._compare(here["primary"]))
        if primary is not None and primary.differences:
            self.changes.append(await primary.changes_there(waits=True))

    async def _ask_secondary(self, name: str, here: Position) -> str:
        """Record the effect on one secondary, and return the sentence that describes it."""
        follow = f"run `rostra link follow {shell_words(self._node.datacenter)}` there"
        try:
            async with asyncio.timeout(ASK_S):
                there = await self._outbound.call(name, PRIMARY_POSITION, {}, self._caller)
            stays = there["stays"]
            if index_in(there["epoch"]) > here["epoch"]:
                return f"{name} already recognizes a newer primary; see `rostra link status {shell_words(name)}`"
            is_later = there["primary"] == here["primary"] and index_in(there["index"]) > here["index"]
            is_newer = is_later and there["digest"] != here["digest"]
        except RostraError, TimeoutError, LookupError, TypeError:
            return f"{name} could not be asked whether it has newer data; see `rostra link status` there afterwards"
        if stays:
            return f"{name} stays with {here['primary']}, which it can still reach; to move it, {follow}"
        if (other := await self._compare(name)) is not None:
            is_newer = other.has_newer_changes
            if is_newer:
                self.changes.append(await other.changes_there(waits=False))
            position = other.batch.lineage.position
            if position is not None and not other.own.lineage.supersedes(other.batch.lineage, name):
                self.discarded.append(discarded(position, name))
        self.switching.append(name)
        if is_newer:
            return f"{name} has newer data, and switches to this datacenter; to keep that data, promote {name} instead"
        return f"{name} switches to this datacenter"

    async def _compare(self, name: str) -> OtherCopy | None:
        with suppress(RostraError, TimeoutError):
            async with asyncio.timeout(COMPARE_S):
                return await self._replication.compare(name, any_role=True)
        return None
