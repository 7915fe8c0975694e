"""The RPC method behind the link tests of `rostra doctor`."""

from typing import TypedDict

from rostra.wire.methods import Method, NoArguments


class SiteState(TypedDict):
    level: int  # the cluster's feature level
    primary: str  # "" at an independent site
    blocked_tokens: int
    local_denies: int


LINK_SITE_STATE = Method[NoArguments, SiteState]("link.site-state")
