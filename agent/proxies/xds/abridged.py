"""Read a discovery request of a client that is not authorized, with work that does not grow with the request's size.

Protobuf parses a message in one step, and holds the GIL meanwhile, so a thread would not free the event loop.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Any

from rostra.agent.proxies.xds.protos import REQUEST
from rostra.wire.errors import BadRequest

#: Each resource name and version is one field. Envoy sends its node before them, and the node's ID first.
FIELDS_MAX = 2048
_NODE_FIELDS_MAX = 16
_NODE_ID = 1
_LENGTH_DELIMITED = 2


def abridged(data: bytes, is_delta: bool) -> Any:
    """Return a request with the node's ID, and the strings and resource names among its first `FIELDS_MAX` fields.

    Raises BadRequest or ValueError if the request is malformed.
    """
    request = REQUEST[is_delta]()
    known = request.DESCRIPTOR.fields_by_number
    node = memoryview(b"")
    for number, value in islice(_fields(memoryview(data)), FIELDS_MAX):
        name = known[number].name if number in known else ""
        if name == "node":
            node = value
        elif name == "initial_resource_versions":
            for _, resource in islice(_fields(value), 1):
                request.initial_resource_versions[str(resource, "utf-8")] = ""
        elif name.startswith("resource_names"):
            getattr(request, name).append(str(value, "utf-8"))
        elif name in ("version_info", "type_url", "response_nonce"):
            setattr(request, name, str(value, "utf-8"))
    request.node.id = str(dict(islice(_fields(node), _NODE_FIELDS_MAX)).get(_NODE_ID, b""), "utf-8")
    return request


def _fields(data: memoryview) -> Iterator[tuple[int, memoryview]]:
    """Yield each field's number and content. Stop at a numeric field, which these messages do not have."""
    at = 0
    while at < len(data) and data[at] & 7 == _LENGTH_DELIMITED:
        tag, at = _varint(data, at)
        size, at = _varint(data, at)
        yield tag >> 3, data[at : at + size]
        at += size


def _varint(data: memoryview, at: int) -> tuple[int, int]:
    """Return the number at this offset, and the offset after it."""
    number = 0
    for i, byte in enumerate(data[at : at + 5]):
        number |= (byte & 0x7F) << 7 * i
        if byte < 0x80:
            return number, at + i + 1
    raise BadRequest("its message is not an xDS discovery request")
