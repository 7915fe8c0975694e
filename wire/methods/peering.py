"""RPC methods that make, inspect and delete peerings."""

from collections.abc import Sequence
from typing import TypedDict

from rostra.wire.methods import Done, Method, ReadMethod


class PeeringName(TypedDict):
    name: str


class PeeringTokenRequest(PeeringName):
    meta: dict[str, str]
    addresses: Sequence[tuple[str, int]]  # where the peer reaches this site; empty: at the servers' own addresses


class GivenPeeringToken(PeeringName):
    meta: dict[str, str]
    token: str


class StreamStatus(TypedDict):
    imported: Sequence[str]
    exported: Sequence[str]
    heard_ms: int  # when the responding server last received anything from the peer; 0 if it has no connection
    sent_ms: int  # when that server last sent a heartbeat


#: The reply is the token.
PEERING_TOKEN = Method[PeeringTokenRequest, str]("peering.token")
PEERING_ESTABLISH = Method[GivenPeeringToken, Done]("peering.establish")
PEERING_DELETE = Method[PeeringName, Done]("peering.delete")
#: The reply is by peer name. The name "" asks for all peerings.
PEERING_STREAMS = ReadMethod[PeeringName, dict[str, StreamStatus]]("peering.streams")
