"""Granules: the names of what an answer depends on, and of what a command touched.

    kv:<key>  kvdir:<directory>  service:<name>  connect:<destination>  node:<name>  session:<id>
    intention:<destination>  config:<name of entries>
    table:<what a list shows>, such as table:nodes, table:service-names, table:ca

Names of nodes and services do not differ by case, so their granules are in lower case. Agents see only the 64-bit hash.
"""

from __future__ import annotations

import functools
from hashlib import blake2b

#: Directories of a key that are told apart, the root included. A deeper prefix shares the granule of its 16th level.
LEVELS_MAX = 16


_secret = b""


def hide_watch_keys(secret: bytes) -> None:
    """Make hashes that nobody can guess who does not know `secret`: once in a process, before the first is made.

    An agent compares those of one session with each other. Else it could try out which keys are written.
    """
    global _secret
    _secret = secret


@functools.lru_cache(maxsize=65536)
def watch_key_hash(watch_key: str) -> int:
    """The 64 bits by which a server names a granule to agents. Those of tables are the same everywhere."""
    key = b"" if watch_key.startswith("table:") else _secret
    return int.from_bytes(blake2b(watch_key.encode(), digest_size=8, key=key).digest(), "big")


def directories(key: str) -> list[str]:
    """The directories that contain `key`: "a/b/c" lies in "", "a/" and "a/b/"."""
    found = [""]
    at = key.find("/") + 1
    while at and len(found) < LEVELS_MAX:
        found.append(key[:at])
        at = key.find("/", at) + 1
    return found


def parent_directories(key: str) -> tuple[str, ...]:
    """As `directories`, remembered by the directory in which the key lies."""
    parent = key[: key.rfind("/") + 1]
    found = _remembered.get(parent)
    if found is None:
        found = tuple(directories(parent))
        if len(parent) <= _REMEMBERED_CHARS_MAX:
            if len(_remembered) >= _REMEMBERED_MAX:
                _remembered.clear()
            _remembered[parent] = found
    return found


_REMEMBERED_MAX, _REMEMBERED_CHARS_MAX = 16384, 256
_remembered: dict[str, tuple[str, ...]] = {}


def directory_of(prefix: str) -> str:
    """The smallest directory that contains every key under `prefix` and has a granule of its own."""
    directory = prefix[: prefix.rfind("/") + 1]
    if directory.count("/") < LEVELS_MAX:
        return directory
    return directories(directory)[-1]


def after_prefix(prefix: str) -> str | None:
    """The first string after all that begin with `prefix`; None when there is no such string."""
    stem = prefix.rstrip("\U0010ffff")
    return stem[:-1] + chr(ord(stem[-1]) + 1) if stem else None
