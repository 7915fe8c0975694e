"""List the differences between two configurations without showing their secrets."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping

_SECRET = re.compile(r"token|encrypt|secret|passw|auth|key|://[^/\s]*@", re.IGNORECASE)
_NAME = re.compile(r"(name|\.id)$", re.IGNORECASE)


def changes(before: object, after: object) -> list[str]:
    old = dict(_values(_parsed(before), ""))
    new = dict(_values(_parsed(after), ""))
    lines = []
    for path in sorted(old.keys() | new.keys()):
        if old.get(path) == new.get(path):
            continue
        sides = [(sign, side[path]) for sign, side in (("-", old), ("+", new)) if path in side]
        is_secret = any(_SECRET.search(path if _NAME.search(path) else f"{path} {text}") for sign, text in sides)
        lines += [f"{sign} {path} = {'(hidden)' if is_secret else text}" for sign, text in sides]
    return lines


def _parsed(document: object) -> object:
    try:
        return json.loads(document) if isinstance(document, str) else document
    except ValueError:
        return {}


def _values(item: object, path: str) -> Iterator[tuple[str, str]]:
    """Yield the path and the text of each value. A command line stays whole, so that `--password` hides all of it."""
    if isinstance(item, Mapping) and (item or not path):
        for name, value in item.items():
            yield from _values(value, f"{path}.{name}" if path else str(name))
    elif isinstance(item, list) and all(isinstance(value, Mapping) for value in item):
        for index, value in enumerate(item):
            yield from _values(value, f"{path}[{index}]")
    else:
        yield path, json.dumps(item, ensure_ascii=False)
