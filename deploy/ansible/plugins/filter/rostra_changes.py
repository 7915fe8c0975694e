"""List the differences between two configurations without showing their secrets."""

from __future__ import annotations

DOCUMENTATION = r"""
name: rostra_changes
short_description: List changed settings, with secrets hidden
version_added: 0.4.0
description:
  - Compares two nested structures, and returns a line for each value that was removed or added.
  - A value is hidden if it or its path contains C(token), C(encrypt), C(secret), C(passw), C(auth) or C(key), or if it
    is a URL with a password. Names and IDs are hidden only for their path. A list of plain values counts as one value.
author:
  - The authors of Rostra (@rostra)
positional: after
options:
  _input:
    description: The previous structure, or its JSON text. Text that is not JSON counts as empty.
    type: raw
    required: true
  after:
    description: The new structure, or its JSON text.
    type: raw
    required: true
"""

EXAMPLES = r"""
lines: "{{ {'port': 80, 'token': 'a'} | rostra.rostra.rostra_changes({'port': 81, 'token': 'b'}) }}"
"""

RETURN = r"""
_value:
  description: Lines that begin with C(-) for a previous value and C(+) for a new one.
  type: list
  elements: str
"""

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


class FilterModule:
    """The filters of this file, as Ansible loads them."""

    def filters(self) -> dict[str, object]:
        return {"rostra_changes": changes}
