"""All kinds of configuration entries: decoding, size limits, permissions and API rendering.

An entry is a plain map in the decoded form of fields.py, including `Kind` and `Name`. Like service names, entry names
ignore case.
"""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from rostra.acl.authorizer import Authorizer
from rostra.mesh.fields import Cursor, Decoder, FieldError, Json, did_you_mean
from rostra.mesh.kinds import defaults, gateways, intentions, routing, telemetry, traffic
from rostra.mesh.kinds.extensions import expressions_in
from rostra.mesh.kinds.kind import OF_SERVICE, Kind
from rostra.mesh.kinds.parts import ROUTE_DEFAULTS
from rostra.wire.errors import BadRequest

#: The kind, and the name in lower case.
EntryKey = tuple[str, str]
#: Looks up an entry by key.
Find = Callable[[EntryKey], Json | None]

VALUES_MAX = 10_000
CHARS_MAX = 256 << 10

KINDS: dict[str, Kind] = {
    kind.name: kind
    for kind in (
        defaults.PROXY_DEFAULTS,
        defaults.SERVICE_DEFAULTS,
        routing.RESOLVER,
        routing.SPLITTER,
        routing.ROUTER,
        intentions.INTENTIONS,
        intentions.JWT_PROVIDER,
        defaults.MESH,
        defaults.EXPORTED_SERVICES,
        gateways.INGRESS,
        gateways.TERMINATING,
        gateways.API_GATEWAY,
        gateways.HTTP_ROUTE,
        gateways.TCP_ROUTE,
        gateways.INLINE_CERTIFICATE,
        gateways.FILE_CERTIFICATE,
        traffic.FAULT_INJECTION,
        traffic.RATE_LIMIT,
        telemetry.TELEMETRY,
    )
}
INTENTIONS = intentions.INTENTIONS.name
GLOBAL: EntryKey = ("proxy-defaults", "global")
MESH_KEY = ("mesh", "mesh")


class Decoded(NamedTuple):
    """The result of decoding. If there are errors, `entry` holds only the readable fields."""

    entry: Json
    errors: list[FieldError]


def kind_named(name: str) -> Kind:
    """Return the kind with this name. Raises BadRequest."""
    if name not in KINDS:
        raise BadRequest(f"invalid config entry kind: {name[:64]}{did_you_mean(name, KINDS)}")
    return KINDS[name]


def decode(given: object, decoder: Decoder | None = None) -> Decoded:
    """Decode a configuration entry from parsed JSON or HCL. Errors are returned in the result, never raised.

    Pass a `decoder` to collect the entry's regular expressions for later validation.
    """
    decoder = decoder or Decoder()
    try:
        kind = _kind_in(given)
    except BadRequest as error:
        decoder.errors.append(FieldError(error.message, is_decoding=True))
        return Decoded({}, decoder.errors)
    entry = kind.table.read(given, Cursor(decoder)) or {}
    decoder.errors += map(FieldError, too_large(entry))
    return Decoded({"Kind": kind.name, "Name": kind.only_name} | entry, decoder.errors)


def expressions_of(entry: Json) -> dict[str, Cursor]:
    """Return the regular expressions of a valid entry, each with its first position."""
    decoder = Decoder([])
    decode(entry, decoder)
    return expressions_in(entry) | decoder.patterns


def too_large(decoded: object) -> list[str]:
    """Return an error if the entry is too large. An entry is one row, which must fit into responses and snapshots."""
    return size_problems(*size_of(decoded))


def size_of(decoded: object) -> tuple[int, int]:
    """Return the size of a decoded entry, or of a part of an entry, as (number of values, number of characters).

    The values are `decoded` itself and everything nested in it. The characters are those of all strings and map keys.
    """
    values = [decoded]
    chars = 0
    for value in values:
        if type(value) is str:
            chars += len(value)
        elif type(value) is dict:
            values += value.values()
            chars += sum(map(len, value))
        elif type(value) is tuple:
            values += value
    return len(values), chars


def size_problems(values: int, chars: int) -> list[str]:
    """Return an error if these counts from `size_of` exceed the limits of one entry."""
    fits = values <= VALUES_MAX and chars <= CHARS_MAX
    return [] if fits else [f"the entry is too large: it may have {VALUES_MAX} values and {CHARS_MAX} characters"]


def field_of_level_12(entry: Json) -> str:
    """Name a field of the entry that servers below feature level 12 cannot store, or return ""."""
    return ROUTE_DEFAULTS if ROUTE_DEFAULTS in entry else gateways.filter_of_level_12(entry)


def show(entry: Json) -> Json:
    """Render an entry for the API, without its indexes. `decode` accepts the result."""
    shown: Json = KINDS[entry["Kind"]].table.show(entry)
    return intentions.ranked(shown) if entry["Kind"] == INTENTIONS else shown


def schema(kind: Kind) -> Json:
    """Return the JSON Schema of the output of `show`. `decode` also accepts other spellings, and numbers as strings."""
    head = {"$schema": "https://json-schema.org/draft/2020-12/schema", "title": kind.name, "description": kind.help}
    return head | kind.table.schema()


def key_of(entry: Json) -> EntryKey:
    return entry["Kind"], entry["Name"].lower()


def title(entry: Json) -> str:
    """Return a label such as `service-router/web`."""
    return f"{entry['Kind']}/{entry['Name']}"


def services_of(entry: Json) -> list[str]:
    """Return the sorted, lower-case names of the services to which the entry sends traffic."""
    return sorted({name.lower() for name in KINDS[entry["Kind"]].services(entry)} - {"*"})


def may_write(can: Authorizer, entry: Json) -> bool:
    """Return whether the authorizer `can` may write the configuration entry.

    Kinds that require `service:write` also require `service:read` on each service to which the entry sends traffic.
    """
    kind = KINDS[entry["Kind"]]
    others = services_of(entry) if kind.may_write is OF_SERVICE[1] else ()
    return kind.may_write(can, entry["Name"]) and all(map(can.service_read, others))


def checked(given: Json) -> Json:
    """Validate an entry and return its decoded form. Raises BadRequest with all its errors."""
    entry, errors = decode(given)
    if errors:
        raise BadRequest(lines(errors))
    return entry


def lines(errors: Iterable[object]) -> str:
    """Join the distinct errors into one message, one per line. The message has no heading, because clients expect it to
    start with Consul's error text.
    """
    return "\n".join(dict.fromkeys(map(str, errors)))


def _kind_in(given: object) -> Kind:
    if type(given) is not dict:
        raise BadRequest("an entry must be an object")
    name = given.get("Kind", given.get("kind"))
    if name is None:
        raise BadRequest("Payload does not contain a kind/Kind key at the top level")
    if type(name) is not str:
        raise BadRequest("Kind value in payload is not a string")
    return kind_named(name)
