"""Decode request bodies, and service and check definitions, according to a schema (a `Table` of fields).

The first error raises DecodeError. A definition may have been converted from HCL, so a list of one object is accepted
as that object, and 80.0 as an integer. Other request bodies are plain JSON, in which neither is accepted.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from typing import Any

from rostra.agent.definitions import types
from rostra.agent.definitions.types import ENTERPRISE, DecodeError, Scalar, must_be, single_block
from rostra.mesh.fields import Collection, Cursor, Decoder, Field, Json, Many, MapOf, Table, is_ignorable

_NAME_CHARS_MAX = 64
_MAPS = (types.MAP, types.TEXT_MAP, types.HEADER)


class _BodyDecoder(Decoder):
    """The decoding rules for request bodies and definitions.

    For plain JSON, the list `unread` receives the names of the unknown fields that are tolerated.
    """

    rejects_duplicates = False

    def __init__(self, unread: list[str] | None, *, keeps_nulls: bool = False) -> None:
        super().__init__()
        self._unread = unread
        self._is_json = unread is not None
        self.keeps_nulls = keeps_nulls

    def members(self, table: Table, raw: object, at: Cursor) -> Iterable[tuple[str, object]]:
        raw = raw if self._is_json else single_block(raw)
        if not isinstance(raw, (dict, Mapping)):  # the check for dict is three times as fast
            raise must_be("an object", at)
        return raw.items()

    def find(self, table: Table, key: str) -> Field | None:
        if not self._is_json:
            return table.find(str(key))
        snake = table.by_name.get(key.lower()) if table.has_snake else None
        return snake if snake and snake.type in (types.TEXT, types.WHOLE) else table.in_json(key)

    def unknown(self, table: Table, key: str, raw: object, at: Cursor) -> None:
        if self._unread is None or table.is_strict:
            why = f" - {ENTERPRISE}" if str(key).lower() == "namespace" else ""
            raise DecodeError(f"json: unknown field {quoted(str(key))}{why}")
        self._unread.append(key)

    def value(self, field: Field, raw: object, at: Cursor) -> object:
        kind = field.type
        if kind is types.TEXT and type(raw) is str:  # fast path for most fields
            return raw
        here = Cursor(self, (*at.path, field.api), at.prefix)
        if not self._is_json:
            return None if raw == [] and isinstance(kind, Table) else kind.read(raw, here)
        is_hcl_only = isinstance(raw, float) if kind is types.WHOLE else isinstance(raw, list) and kind in _MAPS
        if is_hcl_only and isinstance(kind, Scalar):
            raise must_be(kind.expects, here)
        return kind.read(raw, here)

    def finish(self, table: Table, decoded: Json, at: Cursor) -> Json:
        if self.keeps_nulls and not at.path:
            return decoded
        absent, maps = _absent_values(table)
        return absent | {name: {} for name in maps} | decoded  # new maps, because they become part of rows

    def items(self, collection: Collection, raw: object, at: Cursor) -> Iterable[tuple[str | int, object]]:
        if isinstance(collection, MapOf):
            if self._is_json and isinstance(raw, list):
                raise must_be(types.MAP.expects, at)
            return [(name, {} if one is None else one) for name, one in types.MAP.read(raw, at).items()]
        many = [raw] if isinstance(raw, Mapping) and not self._is_json else raw
        if not isinstance(many, list | tuple):
            raise must_be("a list of objects", at)
        return [(i, one) for i, one in enumerate(many) if one is not None]

    def collect(self, collection: Collection, decoded: dict[str | int, object]) -> object:
        return decoded if isinstance(collection, MapOf) else list(decoded.values())


def read(table: Table, raw: object, path: str = "", *, unread: list[str] | None = None) -> Json:
    """Decode the object `raw` according to `table`, and return the value of every field by name.

    A field that is missing or null gets an empty value. Durations are in nanoseconds. `path` prefixes the field names
    in errors.

    To decode a plain JSON request body rather than a definition, pass a list as `unread`. The names of tolerated
    unknown fields are appended to that list.
    """
    found: Json = table.read(raw, Cursor(_BodyDecoder(unread), prefix=path))
    return found


def given(table: Table, raw: object, path: str = "", *, unread: list[str] | None = None) -> Json:
    """Decode like `read`, but return only the top-level fields that are present, with None for null."""
    found: Json = table.read(raw, Cursor(_BodyDecoder(unread, keeps_nulls=True), prefix=path))
    return found


def drop_empty_unknown(table: Table, raw: Any, *, is_json: bool = True) -> list[str]:
    """Remove unknown fields with an empty value from `raw` in place, at every depth, and return their names.

    Consul's Go client sends many fields even when they are not set, and each release adds some. Unknown fields with a
    value, and values of the wrong type, are left for `read` to report. With `is_json`, fields have only their API
    names; otherwise they are spelled as in a definition.
    """
    dropped: list[str] = []
    decoder = _BodyDecoder([] if is_json else None)
    for block in raw if type(raw) is list else (raw,):
        for name, value in list(block.items()) if type(block) is dict else ():
            field = decoder.find(table, name)
            if field is None:
                if is_ignorable(name, value):
                    dropped.append(name)
                    del block[name]
                continue
            kind = field.type
            if isinstance(kind, MapOf):
                value = list(value.values()) if type(value) is dict else None
            if isinstance(inner := kind.item if isinstance(kind, Collection) else kind, Table):
                dropped += drop_empty_unknown(inner, value, is_json=is_json)
    return dropped


def quoted(name: str) -> str:
    """Quote a client-supplied name for a message, truncated and as printable ASCII."""
    return json.dumps(name[:_NAME_CHARS_MAX])


def listed(problems: Sequence[str]) -> str:
    """Format several problems like Consul's multi-error messages."""
    head = "1 error occurred:" if len(problems) == 1 else f"{len(problems)} errors occurred:"
    return "\n".join([head, *(f"\t* {problem}" for problem in problems)]) + "\n\n"


def stored(given: Json, table: Table) -> Json:
    """Return the non-empty fields of a decoded object, in the form that rows store."""
    kept: Json = {}
    for name, value in given.items():
        form = table.by_name[name].type
        if form is types.MAP:
            kept[name] = frozen(value)
        elif isinstance(form, Table) and value is not None:
            kept[name] = stored(value, form)
        elif isinstance(form, Many) and isinstance(form.item, Table):
            kept[name] = tuple(stored(one, form.item) for one in value or ())
        else:
            kept[name] = value
    return {name: value for name, value in kept.items() if value}


def frozen(value: Any) -> Any:
    """Convert lists to tuples recursively.

    Rows received from the servers contain tuples, so local rows need them too in order to compare equal.
    """
    if isinstance(value, Mapping):
        return {str(k): frozen(v) for k, v in value.items()}
    if isinstance(value, list | tuple):
        return tuple(frozen(v) for v in value)
    if isinstance(value, int) and not -(2**63) <= value < 2**64:
        return float(value)  # as any JSON reader would take it; the wire has no such integer
    return value


def _absent_value(field_type: object) -> object:
    if isinstance(field_type, Scalar):
        return field_type.absent
    return {} if isinstance(field_type, MapOf) else None


@cache
def _absent_values(table: Table) -> tuple[Json, list[str]]:
    """Return the value of each field when it is absent, and the names of the fields that are maps."""
    absent = {name: _absent_value(field.type) for name, field in table.by_name.items()}
    return absent, [name for name, value in absent.items() if value == {}]
