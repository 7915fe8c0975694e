"""Local overrides: blocked tokens and denied service pairs that apply at this site only.

An operator uses them to take a permission away while the primary is unreachable. They have tables of their own, which
neither replication nor a snapshot restore replaces. `node/authorizers.py` enforces blocks, and the queries of
`server/state/mesh/intention.py` present denies as intentions.

A restore can bring back any token, so a block outlasts its token. While the token is absent, the block is *dormant*: it
is not listed or counted. A block belongs to the token's secret, because a service's next token has the same AccessorID.
"""

from typing import Annotated, ClassVar, NamedTuple, cast

from msgspec import Struct

from rostra.acl.authorizer import Authorizer
from rostra.acl.intention import ANY
from rostra.acl.intention_marks import split_source
from rostra.server.state import replay_rules
from rostra.server.state.access.acl import ANONYMOUS, TokenRow, begun, permissions_changed
from rostra.server.state.engine.effects import OverridesChanged
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.resource import Pair, Resource, Table
from rostra.server.state.engine.transaction import (
    AclCommand,
    IntentionCommand,
    PublicQuery,
    ServerCommand,
    Tables,
    Tx,
    View,
)
from rostra.wire.errors import BadRequest, Conflict, NotFound
from rostra.wire.feature_level import Since

WATCH_KEY = "table:overrides"
#: The limit on blocked tokens, and the limit on local denies.
OVERRIDES_MAX = 256
#: With more dormant blocks than this, a new block displaces the oldest of them.
DORMANT_MAX = 1024
#: With this limit on a name, all overrides fit into the site card that reports them to the primary.
SERVICE_BYTES_MAX = 256

#: The kinds of override, which are the first part of a key in `LocalOverrides`.
TOKEN = "token"  # noqa: S105
INTENTION = "intention"


class BlockRow(NamedTuple):
    """A token that this site refuses. A block without `hash` applies to any token with its AccessorID."""

    accessor: str
    created_ms: int = 0
    create_index: int = 0
    hash: Annotated[str, Since(12)] = ""

    @property
    def key(self) -> str:
        return self.hash or self.accessor


class DenyRow(NamedTuple):
    """Connections that this site denies, whatever its intentions say. Either name may be "*"."""

    source: str
    destination: str  # in lower case
    created_ms: int = 0
    create_index: int = 0


class BlockToken(Struct, AclCommand, frozen=True):
    """Refuse a token at this site, until it is unblocked."""

    kind: ClassVar[str] = "override.block-token"
    accessor: str

    def apply(self, tx: Tx) -> bool:
        """Return False if the token was already blocked. Raises BadRequest, Conflict or NotFound."""
        tables = tx.tables
        begun(tables)
        if self.accessor == ANONYMOUS:
            raise BadRequest("the anonymous token cannot be blocked")
        token = tables.tokens.get(self.accessor)
        if token is None:
            raise NotFound(f"no token in this datacenter has the AccessorID {self.accessor[:64]!r}")
        if tables.block_of(token):
            return False
        row = BlockRow(self.accessor, tx.at_ms, tx.index)
        if tables.level < replay_rules.BLOCK_HASH:
            _check_room(len(tables.blocks.rows), "blocked tokens")
        else:
            _check_room(len(blocked_tokens(tables)), "blocked tokens")
            for oldest in _dormant_blocks(tables)[:-DORMANT_MAX]:
                tx.delete(tables.blocks, oldest.key)
            row = row._replace(hash=token.hash)
        tx.put(tables.blocks, row.key, row)
        _blocks_changed(tx)
        return True


class UnblockToken(Struct, AclCommand, frozen=True):
    """Accept a blocked token again."""

    kind: ClassVar[str] = "override.unblock-token"
    accessor: str

    def apply(self, tx: Tx) -> bool:
        """Return True if the token was blocked."""
        tables = tx.tables
        token = tables.tokens.get(self.accessor)
        if token is None:
            rows = [row for row in _dormant_blocks(tables) if row.accessor == self.accessor]
        else:
            rows = list(filter(None, map(tables.blocks.get, (token.hash, token.accessor))))
        if not rows:
            return False
        for row in rows:
            tx.delete(tables.blocks, row.key)
        _blocks_changed(tx)
        return True


class DropObsoleteBlocks(Struct, ServerCommand, frozen=True):
    """Remove the dormant blocks. Only leaders up to 0.7.0 propose this."""

    kind: ClassVar[str] = "override.drop-obsolete"

    def apply(self, tx: Tx) -> None:
        for row in sorted(_dormant_blocks(tx.tables)):
            tx.delete(tx.tables.blocks, row.key)
            _overrides_changed(tx)


class AddLocalDeny(Struct, IntentionCommand, frozen=True):
    """Deny connections from `source` to `destination` at this site, whatever the intentions say."""

    kind: ClassVar[str] = "override.deny"
    source: str
    destination: str

    def apply(self, tx: Tx) -> bool:
        """Return False if the deny already existed. Raises BadRequest or Conflict."""
        for label, name in (("source", self.source), ("destination", self.destination)):
            if problem := name_problem(name):
                raise BadRequest(f"the {label} {problem}")
        table = tx.tables.denies
        key = (self.source, self.destination.lower())
        if key in table.rows:
            return False
        _check_room(len(table.rows), "local denies")
        tx.put(table, key, DenyRow(*key, tx.at_ms, tx.index))
        _denies_changed(tx, key[1])
        return True


class RemoveLocalDeny(Struct, IntentionCommand, frozen=True):
    """Remove a local deny, so that the intentions decide again."""

    kind: ClassVar[str] = "override.undeny"
    source: str
    destination: str

    def apply(self, tx: Tx) -> bool:
        """Return True if the deny existed."""
        key = (self.source, self.destination.lower())
        if tx.delete(tx.tables.denies, key) is None:
            return False
        _denies_changed(tx, key[1])
        return True


class LocalOverrides(Struct, PublicQuery, frozen=True):
    """Query {(TOKEN, accessor): BlockRow} and {(INTENTION, source, destination): DenyRow} of this site.

    A block is visible with `acl:read`, and a deny with the permission to read the intentions of its destination.
    """

    kind: ClassVar[str] = "override.list"

    def keys(self, view: View) -> list[tuple[str, ...]]:
        view.reads(WATCH_KEY)
        view.reads_broadly("table:acl")  # the token of a block can disappear and return
        tables = view.tables
        denies = [(INTENTION, *pair) for pair in tables.denies.order or ()]
        return [*denies, *((TOKEN, token.accessor) for token in blocked_tokens(tables))]

    def row(self, view: View, key: tuple[str, ...]) -> BlockRow | DenyRow | None:
        tables = view.tables
        if key[0] != TOKEN:
            return tables.denies.get((key[1], key[2]))
        token = tables.tokens.get(key[1])
        block = tables.block_of(token) if token is not None else None
        return block._replace(accessor=key[1], hash="") if block is not None else None

    def visible(self, can: Authorizer, key: tuple[str, ...], row: BlockRow | DenyRow) -> bool:
        return can.intention_read(row.destination) if isinstance(row, DenyRow) else can.acl_read()


def name_problem(name: str) -> str:
    """Return why `name` cannot be the source or destination of a local deny, or ""."""
    if not name.isprintable() or not 0 < len(name.encode()) <= SERVICE_BYTES_MAX:
        return f"must be printable text of 1 to {SERVICE_BYTES_MAX} bytes"
    if ANY in name and name != ANY:
        return "must be a whole service name or '*'"
    if split_source(name)[0]:
        return "must not name a site: a local deny applies to all sites, and `rostra intention create -deny` to one"
    return ""


def blocked_tokens(tables: Lookups) -> list[TokenRow]:
    """Return the existing tokens that this site refuses, ordered by AccessorID."""
    return sorted({token for row in tables.blocks.rows.values() if (token := _token_of(tables, row))})


def _token_of(tables: Lookups, block: BlockRow) -> TokenRow | None:
    return tables.tokens.get((tables.accessors.get(block.hash) or "") if block.hash else block.accessor)


def _dormant_blocks(tables: Lookups) -> list[BlockRow]:
    """Return the blocks whose token is absent, oldest first."""
    dormant = (row for row in tables.blocks.rows.values() if _token_of(tables, row) is None)
    return sorted(dormant, key=lambda row: row.create_index)


def _check_room(count: int, what: str) -> None:
    if count >= OVERRIDES_MAX:
        raise Conflict(
            f"this datacenter already has {OVERRIDES_MAX} {what}, which is the limit; `rostra link overrides` lists"
            " them, and `rostra link unblock` removes one"
        )


def _blocks_changed(tx: Tx) -> None:
    permissions_changed(tx)
    _overrides_changed(tx)


def _denies_changed(tx: Tx, destination: str) -> None:
    tx.invalidate("intention:" + destination)  # every query of a destination also reads "intention:*"
    tx.invalidate("table:intentions")
    _overrides_changed(tx)


def _overrides_changed(tx: Tx) -> None:
    tx.invalidate(WATCH_KEY)
    tx.effect(OverridesChanged())


class LocalOverrideResource(
    Resource,
    commands=(BlockToken, UnblockToken, DropObsoleteBlocks, AddLocalDeny, RemoveLocalDeny),
    queries=(LocalOverrides,),
):
    def declare(self) -> None:
        self.blocks: Table[str, BlockRow] = Table(
            "blocked-tokens", BlockRow, self._block_changed, key=lambda row: row.key, ordered=True, stays=True
        )
        self.blocks.derived += ("acl_changes", "acl_changed")
        self.denies: Table[Pair, DenyRow] = Table(
            "local-denies", DenyRow, key=lambda row: (row.source, row.destination), ordered=True, stays=True
        )

    def _block_changed(self, key: str, old: BlockRow | None, new: BlockRow | None) -> None:
        tables = cast("Tables", self)
        tables.note_acl_change(tables.accessors.get(key, key))
