"""Join tokens: each admits a limited number of new nodes until it expires.

Each token has its own CA, and a new node proves that it knows the token with a certificate signed by that CA. The state
stores only the CA's certificate, never the token's secret. Uses are counted per node key, not per address or request,
so a node can retry without using up the token.
"""

from collections.abc import Iterable, Mapping
from typing import ClassVar, NamedTuple

from msgspec import Struct

from rostra.server.state.engine.cursors import scan
from rostra.server.state.engine.effects import JoinTokensChanged
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.pacing import paced
from rostra.server.state.engine.resource import Resource, Table
from rostra.server.state.engine.rows import WireRow, wire_row
from rostra.server.state.engine.transaction import (
    OperatorCommand,
    OperatorQuery,
    ServerCommand,
    Tx,
    UnfilteredQuery,
    View,
)
from rostra.server.state.membership.cluster import ROLES
from rostra.wire.codec import decode_row
from rostra.wire.errors import BadRequest, Denied

TOKENS_MAX = 256
USES_MAX = 1024
TTL_MAX_MS = 30 * 86_400_000
#: How long an expired token is kept, so that errors can say that it expired.
REMEMBERED_MS = 86_400_000
#: How long a joining node may take to bind its name. Until then, another name with the same key is another use.
GETTING_MS = 60_000


def of_agent(name: str, token_id: str = "") -> str:
    """Return the description of the ACL token that the agent of node `name` receives when it joins.

    Without `token_id`, return the prefix that all such descriptions for this node share.
    """
    return f"agent of {name}, by join token {token_id}"


class JoinTokenRow(NamedTuple):
    id: str
    ca_pem: str
    expires_ms: int
    role: str = "client"
    node: str = ""  # the only name that it admits; "": any
    uses: int = 1
    keys: tuple[tuple[str, str, int], ...] = ()  # (key hash, node name, time in ms) of admitted nodes
    create_index: int = 0
    modify_index: int = 0


class SetJoinToken(Struct, ServerCommand, frozen=True):
    """Create a join token. `token` has the fields of JoinTokenRow by name, without id and indexes."""

    kind: ClassVar[str] = "join-token.set"
    maps: ClassVar[dict[str, type]] = {"token": JoinTokenRow}
    id: str
    token: Mapping[str, object]

    def apply(self, tx: Tx) -> None:
        table = tx.tables.join_tokens
        is_full = len(table.rows) >= TOKENS_MAX  # then expired tokens make room at once
        forget_until_ms = tx.at_ms if is_full else tx.at_ms - REMEMBERED_MS
        for expired in [i for i, row in paced(table.rows.items()) if row.expires_ms <= forget_until_ms]:
            tx.delete(table, expired)
        row: JoinTokenRow = decode_row(
            JoinTokenRow, self.token, "token", id=self.id, create_index=tx.index, modify_index=tx.index
        )
        if not self.id or self.id in table.rows or not row.ca_pem:
            raise BadRequest("a join token needs an id of its own and a certificate")
        if row.role not in ROLES:
            raise BadRequest(f"role {row.role[:64]!r} is none of {', '.join(ROLES)}")
        if not 0 < row.uses <= USES_MAX or not 0 < row.expires_ms - tx.at_ms <= TTL_MAX_MS:
            raise BadRequest(f"a join token is for 1 to {USES_MAX} nodes, and for 30 days at most")
        if len(table.rows) >= TOKENS_MAX:
            raise BadRequest(f"there are {TOKENS_MAX} join tokens: revoke some (rostra join-token list)")
        _put(tx, row)


class UseJoinToken(Struct, ServerCommand, frozen=True):
    """Record that a node with this key and name joins with the token.

    Until the token expires, the same node may repeat this without consuming another use.
    """

    kind: ClassVar[str] = "join-token.use"
    id: str
    name: str
    key_hash: str

    def apply(self, tx: Tx) -> WireRow[JoinTokenRow]:
        row = in_use(tx.tables, self.id, self.key_hash, tx.at_ms)
        if problem := refusal(row, self.name, self.key_hash, tx.at_ms):
            raise Denied(problem)
        assert row is not None
        if (self.key_hash, self.name) in {used[:2] for used in row.keys}:
            return wire_row(row)
        row = row._replace(keys=(*row.keys, (self.key_hash, self.name, tx.at_ms)), modify_index=tx.index)
        _put(tx, row)
        return wire_row(row)


def in_use(tables: Lookups, token_id: str, key_hash: str, now_ms: int) -> JoinTokenRow | None:
    """Return a copy of a join token's row, or None if the token is unknown.

    The row records each use of the token. The copy omits abandoned uses by the node key `key_hash`, so that they do not
    count against the token's limit. A use is abandoned if the node has not become a member under its requested name
    within `GETTING_MS` milliseconds.
    """
    row: JoinTokenRow | None = tables.join_tokens.get(token_id)
    if row is None:
        return None
    members = tables.members

    def counts(used: tuple[str, str, int]) -> bool:
        member = members.get(used[1])
        has_got_it = member is not None and member.key_hash == key_hash
        return used[0] != key_hash or has_got_it or now_ms - used[2] < GETTING_MS

    return row._replace(keys=tuple(used for used in row.keys if counts(used)))


def refusal(row: JoinTokenRow | None, name: str, key_hash: str, now_ms: int) -> str:
    """Return why the token does not admit the node with this name and key, or ""."""
    if row is None:
        return "the join token was revoked, or is of another cluster: make another one"
    if row.expires_ms <= now_ms:
        return f"the join token ended {(now_ms - row.expires_ms) // 1000} s ago: make another one"
    if row.node not in ("", name):
        return f"the join token is for node {row.node}, not for {name}"
    if (key_hash, name) in {used[:2] for used in row.keys} or len(row.keys) < row.uses:
        return ""
    last_key, last, _ = row.keys[-1]
    if last_key == key_hash:
        return f"the join token was used by this node under the name {last}: keep that name, or make another one"
    what = f"was used by node {last}" if row.uses == 1 else f"was used by {row.uses} nodes, the last was {last}"
    return f"the join token {what}, which has another key: make another one"


class RevokeJoinToken(Struct, OperatorCommand, frozen=True):
    """Revoke a join token. Nodes that it has admitted remain."""

    kind: ClassVar[str] = "join-token.revoke"
    id: str

    def apply(self, tx: Tx) -> bool:
        """Return True if the token existed."""
        was_there = tx.delete(tx.tables.join_tokens, self.id) is not None
        _told(tx)
        return was_there


class JoinTokens(Struct, OperatorQuery, UnfilteredQuery, frozen=True):
    """Query {id: JoinTokenRow} of all join tokens."""

    kind: ClassVar[str] = "join-token.list"

    def keys(self, view: View) -> Iterable[str]:
        view.reads("table:join-tokens")
        return scan(view.tables.join_tokens.order)

    def row(self, view: View, key: str) -> JoinTokenRow | None:
        return view.tables.join_tokens.get(key)


class JoinTokenResource(Resource, commands=(SetJoinToken, UseJoinToken, RevokeJoinToken), queries=(JoinTokens,)):
    def declare(self) -> None:
        self.join_tokens: Table[str, JoinTokenRow] = Table(
            "join_tokens", JoinTokenRow, key=lambda row: row.id, ordered=True, stays=True
        )

    def invited_servers(self) -> set[str]:
        """Return the keys of the nodes that a join token has admitted as servers."""
        return {key for row in self.join_tokens.rows.values() if row.role == "server" for key, _, _ in row.keys}


def _put(tx: Tx, row: JoinTokenRow) -> None:
    tx.put(tx.tables.join_tokens, row.id, row)
    _told(tx)


def _told(tx: Tx) -> None:
    tx.invalidate("table:join-tokens")
    tx.effect(JoinTokensChanged())
