"""Describes the difference between two versions of an object as a few fields, with short old and new values."""

from bisect import bisect
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

FIELDS_MAX = 6
VALUE_CHARS_MAX = 80
#: Larger maps and lists are shown by their size, and deeper ones are compared as a whole.
_ITEMS_MAX = 64
_DEPTH_MAX = 6
#: A long value is searched this far for its first difference, and shown from a little before it.
_COMPARED_CHARS_MAX = 4096
_CONTEXT_CHARS = 30

#: A field's path, its old value and its new value. An absent value is "".
FieldChange = tuple[str, str, str]
#: Stands for the changed fields that are not shown.
MORE: FieldChange = ("...", "", "")


def field_changes(old: Mapping[str, object], new: Mapping[str, object]) -> tuple[FieldChange, ...]:
    """Return the first FIELDS_MAX fields that differ, followed by MORE if there are others."""
    found = tuple(islice(_differences((), old, new), FIELDS_MAX + 1))
    return found if len(found) <= FIELDS_MAX else (*found[:FIELDS_MAX], MORE)


def _differences(path: tuple[str, ...], old: object, new: object) -> Iterator[FieldChange]:
    if old == new or not (old or new):
        return
    before = _parts(old)
    after = _parts(new)
    if before is None or after is None or len(path) >= _DEPTH_MAX:
        yield _cut(".".join(path), 0), *_excerpts(_text(old), _text(new))
        return
    for name in before | after:
        yield from _differences((*path, str(name)), before.get(name), after.get(name))


def _parts(value: Any) -> dict[object, object] | None:
    """Return the items of a map or of a list of maps, or None if the value is shown as a whole."""
    if value is None:
        return {}
    if not isinstance(value, dict | tuple | list) or len(value) > _ITEMS_MAX:
        return None
    if isinstance(value, dict):
        return value
    return dict(enumerate(value)) if not value or isinstance(value[0], dict) else None


def _text(value: object) -> str:
    if value in (None, (), [], {}):
        return ""
    if isinstance(value, dict | tuple | list) and len(value) > _ITEMS_MAX:
        return f"({len(value)} items)"
    if isinstance(value, tuple | list):
        return ", ".join(map(str, value))
    return str(value).lower() if isinstance(value, bool) else str(value)


def _excerpts(old: str, new: str) -> tuple[str, str]:
    """Shorten two values to the place where they begin to differ."""
    if max(len(old), len(new)) <= VALUE_CHARS_MAX:
        return old, new
    shared = bisect(range(_COMPARED_CHARS_MAX), False, key=lambda at: old[: at + 1] != new[: at + 1])
    start = max(0, min(shared, len(old)) - _CONTEXT_CHARS)
    return _cut(old, start), _cut(new, start)


def _cut(text: str, start: int) -> str:
    end = start + VALUE_CHARS_MAX
    return "..." * (start > 0) + text[start:end] + "..." * (len(text) > end)
