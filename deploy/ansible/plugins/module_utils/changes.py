"""List the differences between two configurations without showing their secrets."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator, Mapping

_SECRET = re.compile(r"token|encrypt|secret|passw|auth|key|://[^/\s]*@", re.IGNORECASE)
_NAME = re.compile(r"(name|\.id)$", re.IGNORECASE)
HIDDEN = "(hidden)"


def changes(before: object, after: object, vault_values: Collection[str] | None = None) -> list[str]:
    """Return a line for each value that was removed or added.

    `vault_values` is None unless the run uses Ansible Vault. If it does, no previous value is shown, because it may
    have come from there.
    """
    old = dict(_values(_parsed(before), ""))
    new = dict(_values(_parsed(after), ""))
    lines = []
    for path in sorted(old.keys() | new.keys()):
        if old.get(path) == new.get(path):
            continue
        sides = [(sign, side[path]) for sign, side in (("-", old), ("+", new)) if path in side]
        is_secret = any(_SECRET.search(path if _NAME.search(path) else f"{path} {text}") for sign, text in sides)
        for sign, text in sides:
            is_of_vault = vault_values is not None and (sign == "-" or redacted(text, vault_values) != text)
            lines.append(f"{sign} {path} = {HIDDEN if is_secret or is_of_vault else text}")
    return lines


def redacted(text: str, vault_values: Collection[str] | None) -> str:
    """Return a text without these values, in each form that a diff or an error message may give them."""
    forms = set()
    for value in vault_values or ():
        found = {value, " ".join(value.split()), repr(value)[1:-1]}
        for _depth in range(2):  # a key's value may be JSON itself
            found |= {json.dumps(one, ensure_ascii=escapes)[1:-1] for one in found for escapes in (True, False)}
        forms |= found
    lowered = text.lower()
    for form in sorted((form for form in forms if form and form.lower() in lowered), key=len, reverse=True):
        text = re.sub(rf"(?i)(?<![^\W_]){re.escape(form)}(?![^\W_])", HIDDEN, text)
    return text


def redacted_diff(diff: str, vault_values: Collection[str] | None) -> str:
    """Return a unified diff of JSON without the values that `changes` would hide because of Ansible Vault."""
    if vault_values is None:
        return diff
    return redacted(re.sub(r'(?m)^(- +(?:"[^"]*": )?)(?!"[^"]*": )["\d].*$', rf"\1{HIDDEN}", diff), vault_values)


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
