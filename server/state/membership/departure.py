"""The departure of nodes: how long each has been absent, its removal, and the tokens that end with it.

Absence is measured on the *absence clock*, a replicated count of the milliseconds for which a leader has watched. It
survives changes of the leader, stands still without one, and does not depend on any wall clock.
`server/leader/departures.py` advances it. `server/state/access/token_holders.py` has the rules for tokens.
"""

from typing import ClassVar, cast

from msgspec import Struct
from sortedcontainers import SortedList

from rostra.server.state.access.acl import TokenRow
from rostra.server.state.access.generated_tokens import described_node
from rostra.server.state.access.token_holders import (
    LEFT,
    REMOVED,
    HolderRow,
    departing,
    forget_holder,
    holder_of,
    remove_holder,
    set_state,
    settle,
)
from rostra.server.state.discovery.catalog import remove_node
from rostra.server.state.engine.effects import MemberRemoved
from rostra.server.state.engine.pacing import paced
from rostra.server.state.engine.resource import Pair, Resource, Table, regroup
from rostra.server.state.engine.transaction import ServerCommand, Tables, Tx
from rostra.server.state.membership.cluster import ForgetNode, put_member


class RecordUsage(Struct, ServerCommand, frozen=True):
    """Store a member's timeouts, and the hashes of the tokens that it has gained and released."""

    kind: ClassVar[str] = "departure.usage"
    name: str
    key_hash: str
    reconnect_timeout_ms: int = 0
    gained: tuple[str, ...] = ()
    released: tuple[str, ...] = ()
    session_failure_timeout_ms: int = 0

    def apply(self, tx: Tx) -> None:
        member = tx.tables.members.get(self.name)
        if member is None or member.key_hash != self.key_hash:
            return
        member = member._replace(session_failure_timeout_ms=self.session_failure_timeout_ms)
        put_member(tx, member._replace(reconnect_timeout_ms=self.reconnect_timeout_ms))
        if self.gained or self.released:
            holder = holder_of(tx.tables, member)
            hashes = {*holder.hashes, *self.gained}.difference(self.released)
            tx.put(tx.tables.holders, holder.key, holder._replace(hashes=tuple(sorted(hashes))))
            settle(tx, self.name, self.gained + self.released)


class CountAbsence(Struct, ServerCommand, frozen=True):
    """Advance the absence clock, and then start the count of the members in `absent`."""

    kind: ClassVar[str] = "departure.count"
    elapsed_ms: int
    absent: tuple[str, ...] = ()

    def apply(self, tx: Tx) -> None:
        now_ms = (tx.tables.absence_clock.get("") or 1) + self.elapsed_ms
        tx.put(tx.tables.absence_clock, "", now_ms)
        for member in filter(None, map(tx.tables.members.get, self.absent)):
            put_member(tx, member._replace(absent_since_ms=member.absent_since_ms or now_ms))


class SuspendTokens(Struct, ServerCommand, frozen=True):
    """Suspend the tokens of a member that has left, if its row still has the modify index `cas`."""

    kind: ClassVar[str] = "departure.suspend"
    name: str
    cas: int

    def apply(self, tx: Tx) -> None:
        member = tx.tables.members.get(self.name)
        if member is not None and member.modify_index == self.cas:
            set_state(tx, departing(tx.tables, member), LEFT)


class RemoveMember(Struct, ServerCommand, frozen=True):
    """Remove a member with everything that belongs to it. With `cas`, its row must still have that modify index."""

    kind: ClassVar[str] = "departure.remove"
    name: str
    key_hash: str
    cas: int | None = None

    def apply(self, tx: Tx) -> bool:
        """Return whether the member was removed. Raises Conflict for a voting server."""
        tables = tx.tables
        member = tables.members.get(self.name)
        if member is None or member.key_hash != self.key_hash or self.cas not in (None, member.modify_index):
            return False
        remove_holder(tx, member, is_remembered=bool(member.anchors))  # without anchors, no agent has ever run
        ForgetNode(self.name).apply(tx)
        listed = tables.nodes.get(tables.node_name(self.name))
        if listed is not None and listed.id in ("", member.node_id):
            remove_node(tx, listed.name)
        tx.delete(tables.bundles, self.name)
        tx.delete(tables.node_site_roots, self.name)
        tx.effect(MemberRemoved(self.name))
        return True


class ForgetHolders(Struct, ServerCommand, frozen=True):
    """Forget removed nodes, each given as (name, key hash), and delete their suspended tokens."""

    kind: ClassVar[str] = "departure.forget"
    holders: tuple[tuple[str, str], ...]

    def apply(self, tx: Tx) -> None:
        for holder in filter(None, map(tx.tables.holders.get, self.holders)):
            if holder.is_removed:
                forget_holder(tx, holder)


class SettleTokens(Struct, ServerCommand, frozen=True):
    """Make the tokens of a restored snapshot agree with the current members."""

    kind: ClassVar[str] = "departure.settle"

    def apply(self, tx: Tx) -> None:
        tables = tx.tables
        for key in paced(sorted(tables.holders.rows)):
            holder = tables.holders.rows[key]
            member = tables.members.get(holder.name)
            if holder.is_removed or (member is not None and member.key_hash == holder.key_hash):
                settle(tx, holder.name, holder.hashes)
            else:  # a server that a rebuild has dropped
                set_state(tx, holder, REMOVED)
        settle(tx, "", sorted(tables.suspended_accessors))


class DepartureResource(
    Resource, commands=(RecordUsage, CountAbsence, SuspendTokens, RemoveMember, ForgetHolders, SettleTokens)
):
    def declare(self) -> None:
        self.holders_of: dict[str, dict[Pair, None]] = {}  # by the hash of a token
        self.holders_named: dict[str, dict[Pair, None]] = {}
        self.removed_holders: SortedList = SortedList()  # (removed_ms, key)
        self.suspended_accessors: dict[str, str] = {}  # by hash
        self.tokens_for_node: dict[str, dict[str, None]] = {}  # AccessorIDs, by `described_node`
        self.absence_clock: Table[str, int] = Table("absence-clock", stays=True)  # one row
        self.holders: Table[Pair, HolderRow] = Table(
            "token-holders", HolderRow, self._holder_changed, key=lambda row: row.key, stays=True
        )
        self.suspended_tokens: Table[str, TokenRow] = Table(
            "suspended-tokens", TokenRow, self._suspended_changed, key=lambda row: row.accessor, part="acl"
        )
        cast("Tables", self).tokens.observe(self._index_by_node)

    def _holder_changed(self, key: Pair, old: HolderRow | None, new: HolderRow | None) -> None:
        regroup(self.holders_of, key, old.hashes if old else (), new.hashes if new else ())
        regroup(self.holders_named, key, [old.name] if old else (), [new.name] if new else ())
        if old is not None and old.is_removed:
            self.removed_holders.remove((old.removed_ms, key))
        if new is not None and new.is_removed:
            self.removed_holders.add((new.removed_ms, key))

    def _suspended_changed(self, key: str, old: TokenRow | None, new: TokenRow | None) -> None:
        if old is not None:
            self.suspended_accessors.pop(old.hash, None)
        if new is not None:
            self.suspended_accessors[new.hash] = key

    def _index_by_node(self, key: str, old: TokenRow | None, new: TokenRow | None) -> None:
        before = described_node(old) if old else ""
        after = described_node(new) if new else ""
        if before != after:
            regroup(self.tokens_for_node, key, filter(None, [before]), filter(None, [after]))
