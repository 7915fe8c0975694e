"""Pure parsers for the fields that RPC requests and hellos (the first message on a connection) have in common.

They enforce size limits and raise BadRequest.
"""

import ipaddress
import math
import re
from collections.abc import Mapping, Sequence

from msgspec import Struct, field

from rostra.server.state.discovery.coordinate import CoordinateRow
from rostra.wire.caller import Caller, read_caller
from rostra.wire.conventions.clones import Instance
from rostra.wire.errors import BadRequest
from rostra.wire.feature_level import OLDEST_LEVEL, Hold
from rostra.wire.methods.members import NodeCoordinate
from rostra.wire.values.coordinate import DIMENSIONS

_HOST_NAME = re.compile(r"[A-Za-z0-9_.-]{1,253}")


class Peer(Struct, eq=False):
    """The other end of a connection.

    A peer is authenticated by its TLS certificate or by its Unix socket credentials, never by what its hello message
    claims.
    """

    key_hash: str  # "" on the Unix socket
    address: str
    local: bool = False
    public_key: bytes = b""  # DER; its hash is `key_hash`
    #: "server" only on a connection between servers. The role that an agent claims is ignored.
    role: str = "client"
    name: str = ""
    node_id: str = ""
    ca_key: bytes = b""  # the key of its certificate's CA, if only the enrolment CA vouches for that CA
    join_token: str = ""  # the id of the join token that it presented instead of a node certificate
    about: dict[str, object] = field(default_factory=dict)
    #: The feature level and the version that its hello announces.
    level: int = OLDEST_LEVEL
    version: str = ""
    hold: Hold | None = None
    clients: set[str] = field(default_factory=set)
    #: The newest expiry of a token that a barrier has reported to it, in milliseconds since 1970.
    reported_expiry_ms: int = 0
    #: The peer's datacenter, if its role is "link": it is then a server of that site.
    link: str = ""
    #: The process that its hello describes. Several processes have one key if a data directory was copied.
    instance: Instance = field(default_factory=Instance)


class About(Struct, frozen=True):
    """The validated description of a node from its agent's hello."""

    datacenter: str
    address: str
    serf_port: int
    version: str


def about_node(message: Mapping[str, object], own_datacenter: str, seen_address: str) -> About:
    """Validate an agent's hello and return its description of the node. Raises BadRequest."""
    address = text_in(message, "address", 253) or seen_address
    try:
        ipaddress.ip_address(address.partition("%")[0])
    except ValueError:
        if not _HOST_NAME.fullmatch(address):
            raise BadRequest(f"address {address!r} is neither an IP address nor a host name") from None
    port = message.get("serf_port", 8301)
    if type(port) is not int or not 0 < port < 65536:
        raise BadRequest("serf_port is not a port")
    return About(text_in(message, "datacenter", 64) or own_datacenter, address, port, text_in(message, "version", 64))


def caller_of_peer(caller: Sequence[object]) -> Caller | None:
    """Return the caller that another server forwards a request for, or None if that server acts for itself.

    Servers before 0.1.0 never name a caller.
    """
    return None if not caller or caller[0] is None else read_caller(caller[0])


def coordinate_in(args: NodeCoordinate) -> CoordinateRow:
    """Parse a network coordinate. Raises BadRequest if it is invalid, and KeyError if a field is missing."""
    node = args["node"]
    vec = args["vec"]
    numbers = (*vec, args["error"], args["adjustment"], args["height"])
    if type(node) is not str or not all(type(n) in (int, float) and math.isfinite(n) for n in numbers):
        raise BadRequest("a coordinate is the name of a node and finite numbers")
    if len(vec) != DIMENSIONS:
        raise BadRequest("incompatible coordinate")
    return CoordinateRow(node, tuple(map(float, vec)), *map(float, numbers[DIMENSIONS:]))


def index_in(value: object) -> int:
    if type(value) is not int or value < 0:
        raise BadRequest("an index is a number from 0 on")
    return value


def text_in(message: Mapping[str, object], name: str, chars_max: int) -> str:
    value = message.get(name, "")
    if value is None:
        return ""
    if type(value) is not str or len(value) > chars_max or not value.isprintable():
        raise BadRequest(f"the hello's {name} is not a text of at most {chars_max} characters")
    return value


def origin_in(origin: Sequence[object]) -> tuple[str, int, int]:
    client, sequence, first = origin
    if type(client) is not str or type(sequence) is not int or type(first) is not int:
        raise BadRequest("malformed origin of a write")
    if not 0 <= first <= sequence <= _SEQUENCE_MAX:
        raise BadRequest("malformed origin of a write")
    if not 0 < len(client) <= 64:
        raise BadRequest("a client's id has 1 to 64 characters")
    return origin  # type: ignore[return-value]


_SEQUENCE_MAX = (1 << 63) - 1
