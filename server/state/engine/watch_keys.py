"""Watch keys: the names that connect writes to the blocking queries that they affect.

A query records the watch keys that its result depends on, and a command invalidates those of the data it changes:

    kv:<key>  kvdir:<directory>  service:<name>  connect:<destination>  node:<name>  session:<id>
    intention:<destination>  config:<name of entries>
    table:<what a list shows>, such as table:nodes, table:service-names, table:ca

Node and service names are case-insensitive, so their watch keys are in lower case. Agents receive only 64-bit hashes of
watch keys.
"""

import functools
from hashlib import blake2b

#: The directory levels with their own watch key, the root included. A deeper prefix shares that of its 16th level.
LEVELS_MAX = 16


_secret = b""


def hide_watch_keys(secret: bytes) -> None:
    """Salt the watch key hashes with `secret`. Call this once per process, before the first hash is computed.

    Without a salt, an agent could hash guessed names to learn which keys are being written. Servers need not share the
    salt, because an agent only compares hashes that it received over the same connection.
    """
    global _secret
    _secret = secret


def watch_key_hash(watch_key: str) -> int:
    """Return the 64-bit hash by which agents know a watch key. Hashes of `table:` keys are not salted."""
    # A client chooses the key, which may be 16,384 characters long. With short ones only, the cache stays below 20 MiB.
    return _cached_hash(watch_key) if len(watch_key) <= 128 and watch_key.isascii() else _hash(watch_key)


def _hash(watch_key: str) -> int:
    key = b"" if watch_key.startswith("table:") else _secret
    return int.from_bytes(blake2b(watch_key.encode(), digest_size=8, key=key).digest(), "big")


_cached_hash = functools.lru_cache(maxsize=65536)(_hash)


def directories(key: str) -> list[str]:
    """Return the directories that contain `key`: "a/b/c" lies in "", "a/" and "a/b/"."""
    found = [""]
    at = key.find("/") + 1
    while at and len(found) < LEVELS_MAX:
        found.append(key[:at])
        at = key.find("/", at) + 1
    return found


def parent_directories(key: str) -> tuple[str, ...]:
    """Return `directories(key)`, cached by the key's parent directory."""
    parent = key[: key.rfind("/") + 1]
    found = _remembered.get(parent)
    if found is None:
        found = tuple(directories(parent))
        if len(parent) <= _REMEMBERED_CHARS_MAX:
            if len(_remembered) >= _REMEMBERED_MAX:
                _remembered.clear()
            _remembered[parent] = found
    return found


_REMEMBERED_MAX = 16384
_REMEMBERED_CHARS_MAX = 256
_remembered: dict[str, tuple[str, ...]] = {}


def directory_of(prefix: str) -> str:
    """Return the deepest directory that contains every key under `prefix` and has its own watch key."""
    directory = prefix[: prefix.rfind("/") + 1]
    if directory.count("/") < LEVELS_MAX:
        return directory
    return directories(directory)[-1]


def after_prefix(prefix: str) -> str | None:
    """Return the first string that sorts after all strings with this prefix, or None if there is none."""
    stem = prefix.rstrip("\U0010ffff")
    return stem[:-1] + chr(ord(stem[-1]) + 1) if stem else None
