"""RPC methods that make, inspect and remove links to other datacenters."""

from collections.abc import Sequence
from typing import Literal, TypedDict

from rostra.wire.methods import Done, Method, NoArguments, ReadMethod
from rostra.wire.own_server import OwnServer


class LinkTokenRequest(TypedDict):
    name: str  # the datacenter that may use the token
    ttl_ms: int
    addresses: Sequence[tuple[str, int]]  # where that datacenter reaches this one; empty: at the servers' own addresses


class NewLinkToken(TypedDict):
    token: str
    expires_ms: int


class GivenLinkToken(TypedDict):
    token: str


class WanAddress(TypedDict):
    host: str
    port: int  # the RPC port
    replication_token: str


class LinkAttempt(TypedDict):
    """The result of asking a server of another datacenter for a link.

    - "linked": both sites have accepted the link.
    - "waiting": an operator of the other site has to accept it.
    - "own": the address is a server of this cluster.
    - "removed": an operator of one site has removed the link, so it is not made again automatically.
    - "not-ready": the server responded, but one of the two clusters is still forming or has no leader.
    - "refused": the server responded, but there is no link. `reason` says why.
    - "unreachable": no server responded.
    """

    outcome: Literal["linked", "waiting", "own", "removed", "not-ready", "refused", "unreachable"]
    datacenter: str  # "" if it is not known
    reason: str


class LinkName(TypedDict):
    name: str


class LinkRemoval(TypedDict):
    name: str
    force: bool  # also if it is the link to the primary that this site follows


class RemovalEffects(TypedDict):
    """Sentences about the other links that a removal takes with it, and about those that it leaves."""

    removed: list[str]
    remaining: list[str]


LINK_TOKEN_CREATE = Method[LinkTokenRequest, NewLinkToken]("link.token")
LINK_ESTABLISH = Method[GivenLinkToken, LinkAttempt]("link.establish")
LINK_JOIN = Method[WanAddress, LinkAttempt]("link.join")
LINK_ACCEPT = Method[LinkName, Done]("link.accept")
LINK_REMOVE = Method[LinkRemoval, RemovalEffects]("link.remove")
_CONFIGURED = OwnServer("Permission denied: only the agent of this server links by its configuration")
#: For `link_token` and `retry_join_wan`. Only the agent on the server's host may call these, and it needs no ACL token.
LINK_ESTABLISH_CONFIGURED = Method[GivenLinkToken, LinkAttempt]("link.establish-configured", _CONFIGURED)
LINK_JOIN_CONFIGURED = Method[WanAddress, LinkAttempt]("link.join-configured", _CONFIGURED)


class LinkViewRequest(TypedDict):
    datacenter: str
    version: int  # the reply waits until the view has another version, or for a few seconds


class LinkView(TypedDict):
    """One server's view of a link."""

    version: int
    is_connected: bool
    rtt_s: float | None
    card: bytes  # the other site's card in msgpack, or b""
    is_current: bool  # the server that sent the card knows a leader
    problem: str  # why the last connection or attempt failed


#: With this, the servers of one site tell each other about their connections to another site.
LINK_VIEW = ReadMethod[LinkViewRequest, LinkView]("link.view")


class SiteState(TypedDict):
    level: int  # the cluster's feature level
    primary: str  # "" at an independent site
    blocked_tokens: int
    local_denies: int
    #: By linked site, and "" for this one: its healthy mesh gateways, and all of them.
    gateways: dict[str, tuple[int, int]]
    #: By linked site: the services that it exports only in part or not at all, because of the quota.
    withheld: dict[str, int]
    #: The introduced links to other secondaries that have never been connected.
    optional_links: list[str]


#: For the link tests of `rostra doctor`.
LINK_SITE_STATE = ReadMethod[NoArguments, SiteState]("link.site-state")
