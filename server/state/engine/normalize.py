"""Validate and normalize the rows of a registration, so that equal states serialize to equal bytes."""

from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from rostra.server.state.engine.rows import CheckRow, ServiceRow
from rostra.server.state.engine.transaction import Tables
from rostra.wire.codec import decode_fields
from rostra.wire.errors import BadRequest

STATUSES = ("passing", "warning", "critical")

_EMPTY: dict[str, object] = {}
#: The limit on the number of strings in the cache of shared strings.
_SHARED_MAX = 4096
#: The limit on the length of each.
_SHARED_CHARS_MAX = 64


def is_worse(status: str, other: str) -> bool:
    return STATUSES.index(status) > STATUSES.index(other)


def service_fields(node: str, given: Mapping[str, object]) -> dict[str, Any]:
    """Validate a service's fields and return those of its ServiceRow, without the indexes. Raises BadRequest."""
    name = given.get("name")
    service_id = given.get("id")
    if not name:
        raise BadRequest("Must provide service name with ID" if service_id else "Must provide service name")
    fields = decode_fields(ServiceRow, given, "service")
    fields["node"] = node
    fields["id"] = service_id or name
    port = fields.get("port", 0)
    if not 0 <= port <= 65535:
        raise BadRequest(f"service {name!r}: port {port} is not between 0 and 65535")
    for weight in ("weight_passing", "weight_warning"):
        if not 0 <= fields.get(weight, 1) <= 65535:
            raise BadRequest(f"service {name!r}: weights must be between 0 and 65535")
    if fields.get("kind") == "connect-proxy":
        if not (fields.get("proxy") or _EMPTY).get("destination_service_name"):
            raise BadRequest("Proxy.DestinationServiceName must be non-empty for Connect proxy services")
        if not port:
            raise BadRequest("Port must be set for a Connect proxy")
    for field_name in ("meta", "tagged_addresses", "proxy", "ports", "locality"):
        if field_name in fields:
            fields[field_name] = canonical(fields[field_name])
    return shared_fields(fields)


def check_fields(tables: Tables, node: str, given: Mapping[str, object]) -> dict[str, Any]:
    """Validate a check's fields and return those of its CheckRow, without the indexes. Raises BadRequest.

    The service's name and tags come from the catalog, as does the status if none is given.
    """
    fields = decode_fields(CheckRow, given, "check")
    check_id = fields.get("id") or fields.get("name")
    if not check_id:
        raise BadRequest("Must provide check id or name")
    fields["node"] = node
    fields["id"] = check_id
    service_id = fields.get("service_id")
    if service_id:
        service = tables.services.get((node, service_id))
        if service is None:
            like = tables.services_like(node, service_id)
            if not like:
                raise BadRequest(
                    f'Missing service registration: check {check_id!r} names service {service_id!r} on node "{node}"'
                )
            service = tables.services.rows[like[0]]
        fields["service_id"] = service.id
        fields["service_name"] = service.name
        fields["service_tags"] = service.tags
    else:
        fields["service_name"] = ""
        fields["service_tags"] = ()
    status = fields.get("status")
    if not status:
        like = tables.checks_like(node, check_id)
        fields["status"] = tables.checks.rows[like[0]].status if like else "critical"
    elif status not in STATUSES:
        raise BadRequest(f"check {check_id!r}: status {status!r} is none of {', '.join(STATUSES)}")
    if "definition" in fields:
        fields["definition"] = canonical(fields["definition"])
    return shared_fields(fields)


def shared_fields(fields: dict[str, Any]) -> dict[str, Any]:
    """Replace the short strings in `fields` with cached copies, one level deep, and return `fields`.

    This saves memory: many rows have the same names, statuses and tags, but decoding a log entry creates new strings.
    """
    for name, value in fields.items():
        kind = type(value)
        if kind is str:
            fields[name] = _shared(value)
        elif kind is tuple and value:
            fields[name] = tuple(map(_shared, value))
        elif kind is dict and value:
            fields[name] = dict(zip(value, map(_shared, value.values())))
    return fields


def _shared(value: object) -> object:
    return _first_of(value) if type(value) is str and len(value) <= _SHARED_CHARS_MAX else value


@lru_cache(_SHARED_MAX)
def _first_of(text: str) -> str:
    """Return the cached copy of a string. `sys.intern` would spend memory on every string that occurs only once."""
    return text


def canonical(value: Any) -> Any:
    """Return `value` with its maps sorted by key, so that equal states serialize to equal bytes."""
    kind = type(value)
    if kind is dict:
        if not value:
            return _EMPTY
        return {name: canonical(value[name]) for name in sorted(value)}
    if kind is tuple or kind is list:
        return tuple([canonical(item) for item in value])
    return value
