"""Marks the fields of a resource that *protect*: those without which Envoy would admit more traffic.

The code that compiles a protection marks it. `fallbacks.py` lets a previous version of a rejected resource serve only
if it has the same marked fields. The mark is the type of the field's name, so it changes nothing that Envoy gets.
In `a | b`, a name that both have keeps the mark of `a`.
"""

import re
from collections.abc import Callable, Iterator
from typing import Any

from rostra.mesh.fields import Json

#: The names and list positions that lead to a field.
FieldPath = tuple[str | int, ...]

#: In an escape hatch, the names of TLS settings and of any extension's configuration, in both of protobuf's spellings.
_OF_HATCHES = re.compile(r"transport_?socket(_?matches)?|typed_?config|filter_?chain_?match", re.IGNORECASE)


class Protective(str):
    """The name of a field whose whole value protects."""

    __slots__ = ()


def protective(**fields: object) -> Json:
    return {Protective(name): value for name, value in fields.items()}


def protective_filter(one: Json) -> Json:
    """Return a filter whose whole configuration protects."""
    return one | {"typed_config": protective(**one["typed_config"])}


def of_hatch(body: Json) -> Json:
    """Mark an escape hatch. Its purpose is unknown, so its TLS settings and all filters but a TCP proxy protect."""

    def protects(path: FieldPath, value: object) -> bool:
        is_relay = isinstance(value, dict) and str(value.get("@type")).endswith(".TcpProxy")
        return bool(_OF_HATCHES.fullmatch(str(path[-1]))) and not is_relay

    return marked(body, protects)


def marked(body: Json, protects: Callable[[FieldPath, object], bool]) -> Json:
    """Return a copy of `body`, in which the fields for which `protects(path, value)` is true are marked too."""

    def copy(value: Any, path: FieldPath) -> Any:
        if isinstance(value, dict):
            return {
                Protective(name) if protects((*path, name), item) else name: copy(item, (*path, name))
                for name, item in value.items()
            }
        if isinstance(value, list | tuple):
            return type(value)(copy(item, (*path, position)) for position, item in enumerate(value))
        return value

    return dict(copy(body, ()))


def marked_paths(value: object, path: FieldPath = ()) -> Iterator[FieldPath]:
    """Yield the path of each marked field that is not within another."""
    if isinstance(value, dict):
        for name, item in value.items():
            yield from [(*path, name)] if isinstance(name, Protective) else marked_paths(item, (*path, name))
    elif isinstance(value, list | tuple):
        for position, item in enumerate(value):
            yield from marked_paths(item, (*path, position))
