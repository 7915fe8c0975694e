"""Look into values before Ansible has evaluated their templates: which variables they use, and which are secret."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any

_EXPRESSION = re.compile(r"(?s)\{\{.*\}\}|\{%.*%\}")
#: These hold other variables, and are too large to search.
_SCOPES = frozenset({"vars", "hostvars", "groups"})
#: These can read an encrypted file.
_READERS = frozenset({"lookup", "query", "q", "unvault"})
#: With these, a template can give an empty value for a variable or file that does not exist.
_LENIENT = frozenset({"lookup", "query", "q", "fileglob", "default", "d", "defined", "undefined", "get"})


def parts(value: Any) -> Iterator[Any]:
    """Yield a value, and all that it contains."""
    yield value
    if isinstance(value, Mapping):
        value = list(value.values())
    for item in value if isinstance(value, (list, tuple)) else ():
        yield from parts(item)


def names_used_by(value: Any) -> set[str]:
    """Return the words in a value's templates, which include the names of all variables that they use."""
    expressions = (found[0] for part in parts(value) if isinstance(part, str) and (found := _EXPRESSION.search(part)))
    return {name for expression in expressions for name in re.findall(r"\w+", expression)}


def may_hide_absence(value: Any, variables: Mapping[str, Any]) -> bool:
    """Return whether a value's templates, or those of the variables that they use, tolerate missing input."""
    seen: set[str] = set()
    names = names_used_by(value)
    while names:
        seen |= names
        names = names_used_by([variables[name] for name in names - _SCOPES if name in variables]) - seen
    return bool(seen & _LENIENT)


class VaultValues:
    """Finds the values that come from Ansible Vault, also through templates, which drop Ansible's own marks."""

    def __init__(self, raw: Mapping[str, Any], is_encrypted: Callable[[Any], bool]) -> None:
        self._raw = raw
        self._is_encrypted = is_encrypted

    def within(self, raw: Any, evaluated: Any) -> Iterator[str]:
        """Yield the text of each such value in a variable, given before and after its evaluation."""
        if not self._is_encrypted(raw) and isinstance(raw, Mapping) and isinstance(evaluated, dict):
            for key in raw.keys() & evaluated.keys():
                yield from self.within(raw[key], evaluated[key])
        elif not self._is_encrypted(raw) and isinstance(raw, list) and _has_length(evaluated, len(raw)):
            for before, after in zip(raw, evaluated):
                yield from self.within(before, after)
        elif self._depends_on_vault(raw, set()):
            yield from (str(part) for part in parts(evaluated) if type(part) in (str, int, float) and part != "")

    def _depends_on_vault(self, raw: Any, seen: set[str]) -> bool:
        if any(map(self._is_encrypted, parts(raw))):
            return True
        names = names_used_by(raw) - seen - _SCOPES
        seen |= names
        used = (self._raw[name] for name in names if name in self._raw)
        return bool(names & _READERS) or any(self._depends_on_vault(value, seen) for value in used)


def _has_length(value: Any, length: int) -> bool:
    return isinstance(value, list) and len(value) == length
