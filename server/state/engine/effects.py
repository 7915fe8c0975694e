"""Effects: what applied commands report to the server that applies them.

A command records an effect with `Tx.effect`, and a rollback discards it. `Store.apply_all` returns the effects of a
batch. `ServerNode` updates its timers from them, and passes them to its subscribers.

Effects exist only in memory. They are in no log entry, snapshot, message or checksum. Subscribers share them and must
not change them. The classes are not frozen, because frozen instances take longer to create.
"""

from collections.abc import Sequence, Set
from typing import TYPE_CHECKING

from msgspec import Struct

if TYPE_CHECKING:
    from rostra.server.state.tables import Tables


class SessionCreated(Struct):
    """A session was created or imported. Its TTL timer starts."""

    session_id: str


class SessionRenewed(Struct):
    """A session was renewed. Its TTL timer restarts."""

    session_id: str


class SessionEnded(Struct):
    """A session was destroyed or invalidated, or has expired."""

    session_id: str


class LockClosed(Struct):
    """Nobody may acquire `key` for `closed_ms`. The silence of `node` shortens that by up to `deductible_ms`."""

    key: str
    closed_ms: int
    node: str = ""
    deductible_ms: int = 0


class LockOpened(Struct):
    """The closed time of `key` has passed on the leader. Its timer ends."""

    key: str


class TreeDeleted(Struct):
    """Keys were deleted recursively. The store adds this to the timeline, and does not pass it on."""

    prefix: str
    key_count: int


class PermissionsChanged(Struct):
    """The permissions of some token may have changed."""


class NameBound(Struct):
    """A node name was bound to a key. `previous_key_hash` is "" if the name was free."""

    name: str
    key_hash: str
    previous_key_hash: str
    at_ms: int


class MemberRemoved(Struct):
    """A node was removed from the member list."""

    name: str


class KeyRevoked(Struct):
    """A node's key was revoked."""

    key_hash: str


class TrustChanged(Struct):
    """The CAs that the cluster trusts have changed."""


class JoinTokensChanged(Struct):
    """The join tokens or link tokens have changed."""


class LinkChanged(Struct):
    """The link to a site was added, changed or removed."""

    name: str


class LinkIdentityChanged(Struct):
    """This site's link CA, or a server's address for links, has changed."""


class WantedImportsChanged(Struct):
    """The services to import from `site` have changed."""

    site: str


class PrimaryChanged(Struct):
    """This site's primary has changed, or the position of the primary's data that it accepts."""


class HandoverChanged(Struct):
    """The primary has begun to hand its role over to another site."""


class OverridesChanged(Struct):
    """The local overrides have changed."""


class MigrationBegun(Struct):
    """A live migration from Consul has begun."""


class BecameHome(Struct):
    """A live migration has moved keys and sessions to this cluster. All session timers restart."""

    #: Each key that is in a lock-delay, with the milliseconds that are left.
    lock_delays: tuple[tuple[str, int], ...]


class LeaderChecksum(Struct):
    """The leader's checksum of the state at `index`. The store compares it with its own, and does not pass it on."""

    index: int
    checksum: int


class StateDiffers(Struct):
    """This server's state at `index` differs from the leader's."""

    index: int
    leader_checksum: int
    own_checksum: int


class StateReplaced(Struct):
    """A command has replaced the state. If `previous` is still the store's tables, it has only raised the index."""

    previous: Tables


class SnapshotAdopted(Struct):
    """A Raft snapshot has replaced the state. No command causes this effect, and it is published alone."""


class Defect(Struct):
    """A part has raised an unexpected exception at the command with `index`. The store adds this after any rollback."""

    part: str
    index: int
    error: Exception


Effect = (
    SessionCreated
    | SessionRenewed
    | SessionEnded
    | LockClosed
    | LockOpened
    | TreeDeleted
    | PermissionsChanged
    | NameBound
    | MemberRemoved
    | KeyRevoked
    | TrustChanged
    | JoinTokensChanged
    | LinkChanged
    | LinkIdentityChanged
    | WantedImportsChanged
    | PrimaryChanged
    | HandoverChanged
    | OverridesChanged
    | MigrationBegun
    | BecameHome
    | LeaderChecksum
    | StateDiffers
    | StateReplaced
    | SnapshotAdopted
    | Defect
)
Effects = Sequence[Effect]
#: Effects that only set a timer. A large command has many, so it reports them in steps, and observers can miss them.
TIMER_EFFECTS = (LockClosed, LockOpened, SessionCreated, SessionEnded, SessionRenewed)


def may_include(effects: Effects, kinds: Set[type[Effect]]) -> bool:
    """Return True if an effect is of one of these kinds, or if the state was replaced, which stands for any effects."""
    found = set(map(type, effects))
    return SnapshotAdopted in found or StateReplaced in found or not found.isdisjoint(kinds)
