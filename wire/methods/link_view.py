"""The RPC method with which the servers of one site tell each other about their connections to another site."""

from __future__ import annotations

from typing import TypedDict

from rostra.wire.methods import ReadMethod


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


LINK_VIEW = ReadMethod[LinkViewRequest, LinkView]("link.view")
