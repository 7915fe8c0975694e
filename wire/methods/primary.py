"""RPC methods that change a site's primary datacenter, and report the local overrides of its secondaries."""

from collections.abc import Sequence
from typing import Any, NotRequired, TypedDict

from rostra.wire.methods import Done, Method, NoArguments, ReadMethod

PromoteRequest = TypedDict("PromoteRequest", {"force": bool})


class Promotion(TypedDict):
    done: bool  # False if there was no handover, and the request had no `force`
    handed_over: bool  # the previous primary took part, and nothing was lost
    previous: str
    epoch: int
    warnings: Sequence[str]
    sites: NotRequired[Sequence[Sequence[Any]]]  # the `SiteChanges` of the sites that have newer data


PRIMARY_PROMOTE = Method[PromoteRequest, Promotion]("primary.promote")

FollowRequest = TypedDict("FollowRequest", {"datacenter": str, "force": bool})


class Following(TypedDict):
    done: bool  # False if something would be lost or undone, and the request had no `force`
    epoch: int
    lost: Sequence[str]  # what this site has and the primary lacks
    sites: NotRequired[Sequence[Sequence[Any]]]  # the `SiteChanges` of this site and of its secondaries


PRIMARY_FOLLOW = Method[FollowRequest, Following]("primary.follow")

#: Called by a secondary at its primary. `index` is the primary's index that the secondary has stored.
HandoverRequest = TypedDict("HandoverRequest", {"federation_id": str, "epoch": int, "index": int})
#: Stop writes, and step down if the secondary has caught up. Returns True after stepping down.
PRIMARY_HAND_OVER = Method[HandoverRequest, bool]("primary.hand-over")

#: Called by a secondary at its primary, which creates the token of `server/federation/reads/site_dns_token.py`.
DnsTokenRequest = TypedDict("DnsTokenRequest", {"secret": str})
PRIMARY_DNS_TOKEN = Method[DnsTokenRequest, Done]("primary.dns-token")

#: Called at the other secondaries by a site that was promoted without a handover. Returns True if they now follow it.
Claim = TypedDict("Claim", {"federation_id": str, "epoch": int})
PRIMARY_SWITCH = Method[Claim, bool]("primary.switch")


class Position(TypedDict):
    """How far a site has replicated."""

    primary: str
    epoch: int
    index: int  # the primary's index that the site has stored
    digest: bytes  # of its replicated rows
    stays: NotRequired[bool]  # its primary works, so it refuses PRIMARY_SWITCH


PRIMARY_POSITION = ReadMethod[NoArguments, Position]("primary.position")

#: Returns (datacenter, kind, name...) for each local override that a secondary has reported to this site.
OVERRIDES_OFFERED = ReadMethod[NoArguments, Sequence[Sequence[str]]]("override.offered")
