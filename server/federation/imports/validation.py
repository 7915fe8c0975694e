"""Validates the rows that an exporter sends, and encodes them again with only the fields that may be imported.

This is not part of the state machine, whose behaviour may never change: a later version may accept more.
"""

import json
import re
from collections.abc import Sequence
from typing import Any, NamedTuple

import msgpack

from rostra.mesh.chain import chain_part
from rostra.mesh.entries import decode, key_of, lines
from rostra.mesh.kinds.routing import CLOSE_STALE
from rostra.server.federation.imports.exported_rows import MESH_GATEWAY, NODE_FIELDS, SERVICE_FIELDS, without_sites
from rostra.server.federation.imports.protocol import NAME_CHARS_MAX, ROW_BYTES_MAX, digest_of
from rostra.server.federation.replication.validation import require
from rostra.server.state.discovery.catalog import mesh_destination
from rostra.server.state.engine.normalize import STATUSES, canonical
from rostra.server.state.engine.rows import NodeRow, ServiceRow
from rostra.server.state.federation.exports import NEVER_EXPORTED
from rostra.server.state.federation.imported import (
    CHAIN,
    CONNECT,
    GATEWAYS,
    IMPORTED,
    NOT_EXPORTED,
    OVER_QUOTA,
    SERVICE,
    STATE,
    STATE_KEY,
    Place,
)
from rostra.server.state.mesh.config_entry import ROUTING_KINDS
from rostra.wire.bounds import check_arguments
from rostra.wire.codec import decode_row
from rostra.wire.errors import BadRequest, RostraError
from rostra.wire.transport.frames import pack
from rostra.wire.values.address import is_address
from rostra.wire.values.text import printable

_HOST_NAME = re.compile(r"[A-Za-z0-9_.-]{0,253}")
_ENTRY_KINDS = ("proxy-defaults", "service-defaults", *ROUTING_KINDS)
_PORT_FIELDS = {"name": str, "port": int, "default": bool}


class Received(NamedTuple):
    """A row of a "rows" message. `data` is None for a deletion, and for an invalid row, which also has a `problem`."""

    place: Place
    data: bytes | None
    digest: int = 0
    problem: str = ""


def validated(rows: Sequence[Any]) -> list[Received]:
    """Validate the rows of a message. Raises BadRequest if the message itself is malformed. Safe to call in a thread.

    One invalid row does not stop the stream, because any agent of the exporter can register a strange instance.
    """
    found = []
    for row in rows:
        match row:
            case (str(part), str(name), str(first), str(second), bytes() | None as data) if (
                max(map(len, row[:4])) <= NAME_CHARS_MAX and len(data or b"") <= ROW_BYTES_MAX
            ):
                found.append(_received((part, name, first, second), data))
            case _:
                raise BadRequest("a row is malformed or too large")
    return found


def _received(place: Place, data: bytes | None) -> Received:
    if data is None:
        return Received(place, None)
    try:
        value = msgpack.unpackb(data, use_list=False)
        check_arguments({"row": value})
        json.dumps(value, allow_nan=False)  # msgpack has types that the API cannot show
        checked = pack(_checked(place, value))
        require(len(checked) <= len(data), "it is not in its normal form")  # the exporter counts its own size
        return Received(place, checked, digest_of(place, data))
    except Exception as e:  # the decoders raise many types for bad input
        reason = e.message if isinstance(e, RostraError) else str(e) or type(e).__name__
        return Received(place, None, 0, printable(f"{'/'.join(one[:64] for one in place if one)}: {reason}"))


def _checked(place: Place, value: Any) -> object:
    part, name = place[:2]
    require(all(map(str.isprintable, place)) and name == name.lower(), "its name or key is invalid")
    require(bool(name) != (part == GATEWAYS) and name != "*", "it has no service name")
    if part == STATE:
        spelled, state, is_exported, *_ = value
        require(place[2:] == STATE_KEY and spelled.lower() == name and type(is_exported) is bool, "it is malformed")
        require(state in (IMPORTED, NOT_EXPORTED, OVER_QUOTA), "its state is unknown")
        require(name != NEVER_EXPORTED or state == NOT_EXPORTED, "this service is never exported")
        return spelled, state, is_exported
    require(name != NEVER_EXPORTED, "this service is never exported")
    require(part in (CHAIN, SERVICE, CONNECT, GATEWAYS), "its kind is unknown")
    return _entry(place, value) if part == CHAIN else _instance(place, *value[:4])


def _entry(place: Place, given: Any) -> object:
    require(given["Kind"] in _ENTRY_KINDS, "entries of this kind are not imported")
    entry, errors = decode(given)
    require(not errors, lines(errors))
    if entry["Kind"] == "service-resolver" and CLOSE_STALE in entry.get("Meta", ()):  # see `entry_data`
        entry = entry | {CLOSE_STALE: True}
    entry = canonical(chain_part(entry))
    require(key_of(entry) == place[2:], "it has another key")
    require(without_sites(entry) == entry and "ExternalSNI" not in entry, "it sends calls to another site")
    return entry


def _instance(place: Place, node_fields: Any, service_fields: Any, status: object, is_in_maintenance: object) -> object:
    part, name = place[:2]
    known = SERVICE_FIELDS if part == SERVICE else (*SERVICE_FIELDS, "proxy", "native")
    node_fields = {field: value for field, value in node_fields.items() if field in NODE_FIELDS}
    service_fields = {field: value for field, value in service_fields.items() if field in known}
    if "proxy" in service_fields:
        destination = service_fields["proxy"]["destination_service_name"]
        require(type(destination) is str, "its proxy has no service")
        ports = [{"name": p["name"], "port": p["port"]} for p in service_fields["proxy"].get("local_service_ports", ())]
        require(all(type(p["name"]) is str and type(p["port"]) is int for p in ports), "a named port is invalid")
        service_fields["proxy"] = {"destination_service_name": destination}
        service_fields["proxy"] |= {"local_service_ports": ports} if ports else {}
    node = decode_row(NodeRow, node_fields, "node")
    service = decode_row(ServiceRow, service_fields, "service")
    require(None not in (*node_fields.values(), *service_fields.values()), "a field is null")
    require(all(place[2:]) and (node.name, service.id) == place[2:] and service.node == node.name, "it has another key")
    require(_belongs(part, name, service), "it is not an instance of this service")
    require(0 < len(service.name) <= NAME_CHARS_MAX and service.name.isprintable(), "its name is invalid")
    require(status in ("", *STATUSES) and type(is_in_maintenance) is bool, "its status is unknown")
    _check_addresses(node, service)
    return node_fields, service_fields, status, is_in_maintenance


def _belongs(part: str, name: str, service: ServiceRow) -> bool:
    if part == GATEWAYS:
        return service.kind == MESH_GATEWAY
    if part == SERVICE:
        return not service.kind and service.name.lower() == name
    if service.kind == "terminating-gateway":
        return True
    return service.kind in ("", "connect-proxy") and mesh_destination(service).lower() == name


def _check_addresses(node: NodeRow, service: ServiceRow) -> None:
    tagged = service.tagged_addresses.values()
    require(all(one.keys() <= {"address", "port"} for one in tagged), "a tagged address is malformed")
    hosts = (
        node.address,
        service.address,
        *node.tagged_addresses.values(),
        *(one.get("address", "") for one in tagged),
    )
    for host in hosts:
        require(bool(_HOST_NAME.fullmatch(host)) or is_address(host), "an address is no IP address or host name")
    for port in service.ports:
        is_valid = all(type(value) is _PORT_FIELDS.get(field) for field, value in port.items())
        require(is_valid and {"name", "port"} <= port.keys(), "a named port is malformed")
    ports = (service.port, *(one.get("port", 0) for one in (*tagged, *service.ports)))
    for number in (*ports, service.weight_passing, service.weight_warning):
        require(type(number) is int and 0 <= number <= 65535, "a port or weight is not between 0 and 65535")
