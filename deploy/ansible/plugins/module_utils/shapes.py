"""Read the shapes in which users write lists, names and Consul's definitions."""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any


def as_list(value: Any) -> list[Any]:
    """Return a value as a list. An empty value has no items, and any other scalar or mapping is the only item."""
    if isinstance(value, str) and value.lstrip().startswith("["):  # from an INI file or -e
        for parse in (json.loads, ast.literal_eval, _unquoted_items):
            with suppress(ValueError, SyntaxError, TypeError):
                value = parse(value.strip())
                break
    if isinstance(value, (list, tuple)):
        return list(value)
    return [] if value is None or value in ("", {}) else [value]


def folded(key: object) -> str:
    """Return a key in the form that is equal for `DestinationName` and `destination_name`."""
    return str(key).replace("_", "").lower()


def field(definition: Mapping[str, Any], name: str, default: Any = None) -> Any:
    """Return a field of a service definition or a configuration entry, in any of its spellings."""
    return next((value for key, value in definition.items() if folded(key) == folded(name)), default)


def with_field(definition: Mapping[str, Any], name: str, value: Any) -> dict[str, Any]:
    """Return a copy in which this field replaces all of its spellings."""
    return {**{key: old for key, old in definition.items() if folded(key) != folded(name)}, name: value}


def names_in(value: Any, *, is_denied: bool) -> list[str]:
    """Return the services that a source or destination names. Raises ValueError.

    A name may contain a comma. So `a,b` allows only the service of that name, but it denies `a` and `b`.
    """
    names = []
    for item in as_list(value):
        if item is None or isinstance(item, (list, dict)) or item == "":
            raise ValueError("must be a service's name, or a list of names")
        parts = [part.strip() for part in str(item).split(",")] if is_denied else [str(item)]
        if is_denied and item == value and any(re.search(r"[\s;|]", part) for part in parts):
            listed = ", ".join(re.findall(r"[^\s;|,]+", item))
            raise ValueError(f'"{item}" would deny none of its parts: write [{listed}], or ["{item}"] for one name')
        names += filter(None, parts)
    if not names:
        raise ValueError("names no service")
    return list(dict.fromkeys(name.removeprefix("default/") for name in names))


def key_name(key: object) -> str:
    """Return a key of the KV store without its leading slashes, as `rostra kv` does. Raises ValueError."""
    name = str(key).lstrip("/")
    if "//" in name:
        raise ValueError(f"the key {key} has two slashes in a row: remove one")
    return name


def _unquoted_items(text: str) -> list[str]:
    """Return the items of a flat list in YAML's style, such as `[batch, cron]`. Raises ValueError."""
    if not re.fullmatch(r"\[[^][{}]*\]", text):
        raise ValueError(text)
    return [item.strip().strip("'\"") for item in text[1:-1].split(",") if item.strip()]
