"""The RPC method behind the link tests of `rostra doctor`."""

from typing import NotRequired, TypedDict

from rostra.wire.methods import NoArguments, ReadMethod


class SiteState(TypedDict):
    level: int  # the cluster's feature level
    primary: str  # "" at an independent site
    blocked_tokens: int
    local_denies: int
    #: By linked site, and "" for this one: its healthy mesh gateways, and all of them.
    gateways: NotRequired[dict[str, tuple[int, int]]]
    #: By linked site: the services that it exports only in part or not at all, because of the quota.
    withheld: NotRequired[dict[str, int]]
    #: The nodes with instances in the mesh whose agents are too old for calls from other sites.
    outdated_nodes: NotRequired[list[str]]
    #: The introduced links to other secondaries that have never been connected.
    optional_links: NotRequired[list[str]]


LINK_SITE_STATE = ReadMethod[NoArguments, SiteState]("link.site-state")
