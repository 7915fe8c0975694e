"""Reads an object by its table (`agent/definitions/schema.py`): the body of a request, or a definition.

Called by `agent/definitions/definition.py` and, for bodies of JSON, `agent/http/parameters.py`. What was HCL has lists
of one object for an object, and 80.0 is a whole number there.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from typing import Any, NamedTuple

from rostra.agent.definitions.schema import UNSUPPORTED, Form, Many, MapOf, Table, Type
from rostra.agent.definitions.values import DEFINED, MAP, SWITCH, TEXT, TEXT_MAP, TEXTS, WHOLE
from rostra.wire.bounds import DEPTH_MAX
from rostra.wire.durations import SECOND, parse_duration
from rostra.wire.errors import BadRequest

ENTERPRISE = "Namespaces are a Consul Enterprise feature"
#: A lock-delay given as a number below this is seconds, else nanoseconds.
_SECONDS_BELOW = 1000
_NAME_CHARS_MAX = 64
_MAPS = (Type.MAP, Type.TEXT_MAP, Type.HEADER)


class DecodeError(BadRequest):
    """An unknown field, or a value of the wrong type. HTTP adds `Request decode failed: `."""


def read(table: Table, raw: Any, path: str = "", *, unread: list[str] | None = None) -> dict[str, Any]:
    """The value of every field by its name: empty where nothing or null was given. `unread` as below."""
    empty, maps = _empties(table)
    found = empty.copy()
    for name in maps:
        found[name] = {}  # anew: they become part of rows
    _take(found, table, raw, path, unread, has_null=False)
    return found


def given(table: Table, raw: Any, path: str = "", *, unread: list[str] | None = None) -> dict[str, Any]:
    """The value of each field that was given; None for null. Durations are in nanoseconds.

    `unread`: `raw` is JSON, and never was HCL. It gets the names of unknown fields, where the table lets them pass.
    """
    found: dict[str, Any] = {}
    _take(found, table, raw, path, unread, has_null=True)
    return found


def _take(
    found: dict[str, Any], table: Table, raw: Any, path: str, unread: list[str] | None, *, has_null: bool
) -> None:
    raw = _block(raw) if unread is None else raw
    if not isinstance(raw, (dict, Mapping)):  # the first is three times as quick to find
        raise _wrong(path.rstrip(".") or "a definition", "an object")
    for name, value in raw.items():
        field = table.in_body(str(name)) if unread is None else table.in_json(name)
        if field is None:
            if unread is None or table.is_strict:
                why = f" - {ENTERPRISE}" if str(name).lower() == "namespace" else ""
                raise DecodeError(f"json: unknown field {quoted(str(name))}{why}")
            unread.append(name)
        elif value is None:
            if has_null:
                found[field.name] = None
        elif field.form is Type.TEXT and type(value) is str:  # most are: no detour
            found[field.name] = value
        else:
            found[field.name] = _value(field.form, value, path + field.api, unread)


def quoted(name: str) -> str:
    """A name that a client chose, as printable ASCII in quotes."""
    return json.dumps(name[:_NAME_CHARS_MAX])


def listed(problems: Sequence[str]) -> str:
    """Several problems in the shape that Consul's clients show."""
    head = "1 error occurred:" if len(problems) == 1 else f"{len(problems)} errors occurred:"
    return "\n".join([head, *(f"\t* {problem}" for problem in problems)]) + "\n\n"


def stored(given: Mapping[str, Any], table: Table) -> dict[str, Any]:
    """What is set of an object that was read, as rows keep it."""
    kept: dict[str, Any] = {}
    for name, value in given.items():
        form = table.in_bodies[name].form
        if form is Type.MAP:
            kept[name] = frozen(value)
        elif isinstance(form, Table) and value is not None:
            kept[name] = stored(value, form)
        elif isinstance(form, Many):
            kept[name] = tuple(stored(one, form.table) for one in value or ())
        else:
            kept[name] = value
    return {name: value for name, value in kept.items() if value}


def frozen(value: Any) -> Any:
    """`value` with its lists as tuples, which is what comes back from the wire; so local and catalog rows compare."""
    if isinstance(value, Mapping):
        return {str(k): frozen(v) for k, v in value.items()}
    if isinstance(value, list | tuple):
        return tuple(frozen(v) for v in value)
    if isinstance(value, int) and not -(2**63) <= value < 2**64:
        return float(value)  # as any JSON reader would take it; the wire has no such integer
    return value


def _value(form: Form, value: Any, where: str, unread: list[str] | None) -> Any:
    is_json = unread is not None
    if isinstance(form, Type):
        return _plain(form, value, where, is_json)
    if isinstance(form, Table):
        return None if value == [] and not is_json else read(form, value, f"{where}.", unread=unread)
    if isinstance(form, MapOf):
        return {
            name: read(form.table, {} if one is None else one, f"{where}.{name}.", unread=unread)
            for name, one in _plain(Type.MAP, value, where, is_json).items()
        }
    many = [value] if isinstance(value, Mapping) and not is_json else value
    if not isinstance(many, list | tuple):
        raise _wrong(where, "a list of objects")
    return [read(form.table, one, f"{where}[{i}].", unread=unread) for i, one in enumerate(many) if one is not None]


def _plain(form: Type, value: Any, where: str, is_json: bool) -> Any:
    reading = _READ[form]
    if is_json and (isinstance(value, float) if form is Type.WHOLE else isinstance(value, list) and form in _MAPS):
        raise _wrong(where, reading.expects)
    try:
        return reading.read(value)
    except TypeError:
        raise _wrong(where, reading.expects) from None
    except ValueError as error:
        raise DecodeError(where.join(error.args)) from None


@cache
def _empties(table: Table) -> tuple[dict[str, Any], list[str]]:
    """What stands for the fields that are not given, and which of them are maps."""
    empty = {
        name: _READ[field.form].empty if isinstance(field.form, Type) else {} if isinstance(field.form, MapOf) else None
        for name, field in table.in_bodies.items()
    }
    return empty, [name for name, value in empty.items() if value == {}]


def _block(raw: Any) -> Any:
    return raw[0] if isinstance(raw, list | tuple) and len(raw) == 1 else raw


def _whole(value: Any) -> int:
    number: int = WHOLE.read(value)
    if not -(2**63) <= number < 2**64:
        raise TypeError
    return number


def _nanoseconds(value: Any) -> int:
    """Of a Go duration, or a number of them."""
    if isinstance(value, str):
        return parse_duration(value)
    if isinstance(value, bool) or not isinstance(value, int | float) or not -(2**63) <= value < 2**63:
        raise TypeError
    return int(value)


def _duration(value: Any) -> int | None:
    """0s is given, and 0 and "" are not."""
    return None if value == "" else _nanoseconds(value) if isinstance(value, str) else _nanoseconds(value) or None


def _lock_delay(value: Any) -> int:
    is_seconds = isinstance(value, int | float) and abs(value) < _SECONDS_BELOW
    return _nanoseconds(value) * (SECOND if is_seconds else 1)


def _free_map(value: Any) -> dict[str, Any]:
    value = _block(value)
    if not isinstance(value, Mapping):
        raise TypeError
    if _is_deeper(value, DEPTH_MAX):
        raise ValueError("json: ", f" is nested more than {DEPTH_MAX} deep")
    return {str(k): v for k, v in value.items()}


def _header(value: Any) -> dict[str, tuple[str, ...]]:
    given = _free_map(value).items()
    header = {key: TEXTS.read((v,) if isinstance(v, str) else () if v is None else v) for key, v in given}
    if any(c in text for key, values in header.items() for text in (key, *values) for c in "\r\n"):
        raise ValueError("json: a line break in ", "")
    return header


def _namespace(value: Any) -> str:
    """There is one, which an empty name and its own stand for."""
    if TEXT.read(value) not in ("", "default"):
        raise ValueError('json: unknown field "', f'" - {ENTERPRISE}')
    return ""


def _unsupported(form: Type, value: Any) -> None:
    try:
        DEFINED[form].read(value)
    except ValueError as error:
        raise ValueError("", f" is {error}") from None


def _is_deeper(value: Any, levels: int) -> bool:
    """Whether maps and lists in `value` are nested deeper: recursion could not follow them."""
    level = [value]
    while level and levels >= 0:
        holders = [v for v in level if isinstance(v, Mapping | list | tuple)]
        level = [v for holder in holders for v in (holder.values() if isinstance(holder, Mapping) else holder)]
        levels -= 1
    return bool(level)


def _wrong(where: str, expected: str) -> DecodeError:
    return DecodeError(f"{where} must be {expected}")


class _Reading(NamedTuple):
    expects: str
    read: Callable[[Any], Any]  # raises TypeError, or ValueError with what comes before and after the field
    empty: Any


_READ = {
    Type.TEXT: _Reading(TEXT.expects, TEXT.read, ""),
    Type.STATUS: _Reading(TEXT.expects, TEXT.read, ""),
    Type.NAMESPACE: _Reading(TEXT.expects, _namespace, ""),
    Type.WHOLE: _Reading(WHOLE.expects, _whole, 0),
    Type.SWITCH: _Reading(SWITCH.expects, SWITCH.read, False),
    Type.ON_SWITCH: _Reading(SWITCH.expects, SWITCH.read, True),
    Type.DURATION: _Reading("a duration such as 10s", _duration, None),
    Type.NANOSECONDS: _Reading("a duration such as 10s", _nanoseconds, None),
    Type.LOCK_DELAY: _Reading("a duration such as 10s", _lock_delay, None),
    Type.TEXTS: _Reading(TEXTS.expects, TEXTS.read, ()),
    Type.TEXT_MAP: _Reading(TEXT_MAP.expects, lambda value: TEXT_MAP.read(_block(value)), {}),
    Type.HEADER: _Reading("a map of lists of strings", _header, {}),
    Type.MAP: _Reading(MAP.expects, _free_map, {}),
    Type.UNREAD: _Reading("", lambda value: value, None),
    **{form: _Reading("empty", partial(_unsupported, form), None) for form in UNSUPPORTED},
}
