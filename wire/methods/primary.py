"""RPC methods that change a site's primary datacenter, and report the local overrides of its followers."""

from collections.abc import Sequence
from typing import TypedDict

from rostra.wire.methods import Method, NoArguments

PromoteRequest = TypedDict("PromoteRequest", {"force": bool})
#: `previous` is the primary until now. With `handed_over`, it took part, and nothing was lost. Otherwise `warnings` say
#: what may be lost, and `done` is False unless the request had `force`.
Promotion = TypedDict(
    "Promotion", {"done": bool, "handed_over": bool, "previous": str, "epoch": int, "warnings": Sequence[str]}
)
PRIMARY_PROMOTE = Method[PromoteRequest, Promotion]("primary.promote")

FollowRequest = TypedDict("FollowRequest", {"datacenter": str, "force": bool})
#: `lost` describes what this site has and the primary lacks. If there is any, `done` is False without `force`.
Following = TypedDict("Following", {"done": bool, "epoch": int, "lost": Sequence[str]})
PRIMARY_FOLLOW = Method[FollowRequest, Following]("primary.follow")

#: Called by a follower at its primary. `index` is the primary's index that the follower has stored.
HandoverRequest = TypedDict("HandoverRequest", {"federation_id": str, "epoch": int, "index": int})
#: Stop writes, and step down if the follower has caught up. Returns True after stepping down.
PRIMARY_HAND_OVER = Method[HandoverRequest, bool]("primary.hand-over")

#: Called at the other followers by a site that was promoted without a handover. Returns True if they now follow it.
Claim = TypedDict("Claim", {"federation_id": str, "epoch": int})
PRIMARY_SWITCH = Method[Claim, bool]("primary.switch")

#: How far a site has replicated: the index of `primary` that it has stored, and a hash of its replicated rows.
Position = TypedDict("Position", {"primary": str, "epoch": int, "index": int, "digest": bytes})
PRIMARY_POSITION = Method[NoArguments, Position]("primary.position")

#: Returns (datacenter, kind, name...) for each local override that a follower has reported to this site.
OVERRIDES_OFFERED = Method[NoArguments, Sequence[Sequence[str]]]("override.offered")
