"""RPC methods for replication from the primary datacenter."""

from collections.abc import Sequence
from typing import NotRequired, TypedDict

from rostra.wire.methods import Method, NoArguments, ReadMethod


class ReplicationStatus(TypedDict):
    """The state of replication at one site. Times are in milliseconds since 1970, and 0 means never."""

    primary: str  # "" at an independent site
    is_follower: bool  # True at a secondary
    is_running: bool
    index: int  # the primary's index that this site has
    success_ms: int
    error_ms: int
    error: str
    lag_s: float
    problem: str  # why replication has stopped until an operator acts, or ""
    is_ahead: NotRequired[bool]  # the problem is that this site has data that its primary lacks
    is_independent: NotRequired[bool]  # the problem is that this site does not follow its `primary_datacenter`


#: Return the state of replication, from the leader. `problem` and `error` have details only with `acl:read`.
REPLICATION_STATUS = ReadMethod[NoArguments, ReplicationStatus]("replication.status")
#: Wait briefly until the leader has every write that the primary has acknowledged, and return whether it has.
REPLICATION_CATCH_UP = Method[NoArguments, bool]("replication.catch-up")
#: Wait briefly until all secondaries have the primary's current state, and return those that do not.
REPLICATION_BEHIND = ReadMethod[NoArguments, Sequence[str]]("replication.behind")

AtIndex = TypedDict("AtIndex", {"index": int})
#: Between servers: return the secondaries that the called server serves, and that have stored this index.
REPLICATION_CONFIRMED = Method[AtIndex, Sequence[str]]("replication.confirmed")
