"""Configuration entries: all kinds, and the way from what somebody wrote to an entry and back.

An entry is a plain map in the decoded form of fields.py, with its `Kind` and `Name`. Names that differ by case only are
one name, as those of services are.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from rostra.acl.authorizer import Authorizer
from rostra.mesh.fields import Cursor, Decoder, FieldError, Json, did_you_mean
from rostra.mesh.kinds import defaults, gateways, intentions, routing, telemetry, traffic
from rostra.mesh.kinds.kind import OF_SERVICE, Kind
from rostra.wire.errors import BadRequest

#: The kind, and the name in lower case.
EntryKey = tuple[str, str]
#: Gives the entry of a key, or None.
Find = Callable[[EntryKey], Json | None]

VALUES_MAX, CHARS_MAX = 10_000, 256 << 10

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


class Decoded(NamedTuple):
    """With faults, `entry` is only what could be made out."""

    entry: Json
    errors: list[FieldError]


def kind_named(name: str) -> Kind:
    """Raises BadRequest."""
    if name not in KINDS:
        raise BadRequest(f"invalid config entry kind: {name[:64]}{did_you_mean(name, KINDS)}")
    return KINDS[name]


def decode(given: Any, decoder: Decoder | None = None) -> Decoded:
    """The entry that parsed JSON or HCL describes, and its faults. Never raises. `decoder` gets its patterns."""
    decoder = decoder or Decoder()
    try:
        kind = _kind_in(given)
    except BadRequest as error:
        decoder.errors.append(FieldError(error.message, is_decoding=True))
        return Decoded({}, decoder.errors)
    entry = kind.table.read(given, Cursor(decoder)) or {}
    decoder.errors += map(FieldError, too_large(entry))
    return Decoded({"Kind": kind.name, "Name": kind.only_name} | entry, decoder.errors)


def too_large(decoded: Any) -> list[str]:
    """Why it is more than one entry may be. An entry is one row, which has to fit answers and saved snapshots."""
    return size_problems(*size_of(decoded))


def size_of(decoded: Any) -> tuple[int, int]:
    """The number of values in a decoded entry or a part of one, itself included, and the number of characters."""
    values, chars = [decoded], 0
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
    """As `too_large`, for a size that is already known."""
    fits = values <= VALUES_MAX and chars <= CHARS_MAX
    return [] if fits else [f"the entry is too large: it may have {VALUES_MAX} values and {CHARS_MAX} characters"]


def show(entry: Json) -> Json:
    """An entry as the API has it, without its indexes. `decode` reads it."""
    shown: Json = KINDS[entry["Kind"]].table.show(entry)
    return intentions.ranked(shown) if entry["Kind"] == INTENTIONS else shown


def schema(kind: Kind) -> Json:
    """The JSON Schema of what `show` gives. `decode` takes more: other spellings, and numbers as texts."""
    head = {"$schema": "https://json-schema.org/draft/2020-12/schema", "title": kind.name, "description": kind.help}
    return head | kind.table.schema()


def key_of(entry: Json) -> EntryKey:
    return entry["Kind"], entry["Name"].lower()


def title(entry: Json) -> str:
    """`service-router/web`."""
    return f"{entry['Kind']}/{entry['Name']}"


def services_of(entry: Json) -> list[str]:
    """The other services to which it sends traffic, in lower case and in order."""
    return sorted({name.lower() for name in KINDS[entry["Kind"]].services(entry)} - {"*"})


def may_write(can: Authorizer, entry: Json) -> bool:
    """A service's owner has to see those to which it sends its traffic."""
    kind = KINDS[entry["Kind"]]
    others = services_of(entry) if kind.may_write is OF_SERVICE[1] else ()
    return kind.may_write(can, entry["Name"]) and all(map(can.service_read, others))


def lines(errors: Iterable[object]) -> str:
    """One for each. The first begins the text, since clients look for Consul's words there."""
    return "\n".join(dict.fromkeys(map(str, errors)))


def _kind_in(given: Any) -> Kind:
    if type(given) is not dict:
        raise BadRequest("an entry must be an object")
    name = given.get("Kind", given.get("kind"))
    if name is None:
        raise BadRequest("Payload does not contain a kind/Kind key at the top level")
    if type(name) is not str:
        raise BadRequest("Kind value in payload is not a string")
    return kind_named(name)
