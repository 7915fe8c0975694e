"""Rewrites the rules of a Consul ACL policy so that they allow no writes of keys, and back.

Adding a deny would not do, because a longer prefix wins. The fenced rules begin with the original text as a comment, so
they can be restored from Consul alone.

`server/migration/__init__.py` defines the terms.
"""

import json
from collections.abc import Iterator
from typing import Any

from rostra.runtime.parsing.hcl import parse_entries

_HEADER = "# Keys are read-only here, because they have moved to Rostra. The original rules, as a JSON string:\n# "
_READ_ONLY = {"key": "read", "key_prefix": "list"}


def unfenced(rules: str) -> str:
    """Return the original rules. Raises ValueError if the comment was edited."""
    return str(json.loads(rules.removeprefix(_HEADER).partition("\n")[0])) if rules.startswith(_HEADER) else rules


def fenced(rules: str) -> str:
    """Return the fenced rules, or `rules` itself if they allow no writes of keys. Raises ValueError."""
    entries = parse_entries(rules).entries
    lines = list(_lines(entries, (), _READ_ONLY))
    if lines == list(_lines(entries, (), {})):
        return rules
    return "\n".join([_HEADER + json.dumps(unfenced(rules)), *lines, ""])


def _lines(value: Any, path: tuple[str, ...], instead_of_write: dict[str, str]) -> Iterator[str]:
    """Yield the HCL of the value at `path`. The first two names of a path are a rule's resource and label."""
    if isinstance(value, list):
        for one in value:
            yield from _lines(one, path, instead_of_write)
    elif isinstance(value, tuple | dict):
        inner = [
            line
            for entry in (value if isinstance(value, tuple) else (value,))
            for name, one in entry.items()
            for line in _lines(one, (*path, name), instead_of_write)
        ]
        if len(path) < 2:
            yield from inner
        else:
            yield " ".join(map(_quoted, path if len(path) == 2 else path[-1:])) + " {"
            yield from (f"  {line}" for line in inner)
            yield "}"
    elif value is not None:
        if path[-1].lower() == "policy" and str(value).lower() == "write":
            value = instead_of_write.get(path[0].lower(), value)
        yield f"{_quoted(path[-1])} = {_quoted(value)}"


def _quoted(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)
