"""Recognizes the semaphores that Consul's clients build from keys. The clients move the slots themselves.

    PREFIX/.lock      {"Limit": 2, "Holders": {SESSION: true}}, or with a list of sessions; written by check-and-set
    PREFIX/SESSION    the *contender key*, which that session has locked

A session has a *slot* while it is among the holders and has its contender key. `lock.py` closes lost slots.
"""

from collections.abc import Callable
from typing import NamedTuple

import msgspec

from rostra.server.state.engine.lookups import Lookups

NAME = ".lock"
#: A value with more objects and arrays is no semaphore. The depth that a parser accepts would differ between servers.
_CONTAINERS_MAX = 16


class Semaphore(NamedTuple):
    limit: int
    holders: frozenset[str]


class _Value(msgspec.Struct, rename="pascal"):
    limit: int
    holders: dict[str, bool] | list[str] | None


def has_semaphore_name(key: str) -> bool:
    return key == NAME or key.endswith("/" + NAME)


def parse_semaphore(value: bytes) -> Semaphore | None:
    """Return the semaphore in the value of a key `PREFIX/.lock`, or None if that is something else."""
    if value.count(b"{") + value.count(b"[") > _CONTAINERS_MAX:
        return None
    try:
        parsed = msgspec.json.decode(value, type=_Value)
    except msgspec.DecodeError, UnicodeDecodeError:
        return None
    return Semaphore(parsed.limit, frozenset(parsed.holders or ()))


def listed_holders(tables: Lookups, key: str) -> frozenset[str] | None:
    """Return the sessions that the key `PREFIX/.lock` lists, or None if it is no semaphore."""
    row = tables.kv.get(key)
    semaphore = parse_semaphore(row.value) if row is not None else None
    return None if semaphore is None else semaphore.holders


def semaphore_of(tables: Lookups, key: str, session_id: str) -> str:
    """Return the semaphore's key if `key` is the contender key of a session that it lists. Otherwise return ""."""
    beside = _beside(key, session_id)
    return beside if beside and session_id in (listed_holders(tables, beside) or ()) else ""


def begins_to_contend(tables: Lookups, key: str, session_id: str) -> bool:
    """Return whether `key` is a contender key whose acquisition gives its session no slot."""
    beside = _beside(key, session_id)
    return bool(beside) and session_id not in (listed_holders(tables, beside) or ())


def has_holders(key: str, value: bytes, holder_of: Callable[[str], str]) -> bool:
    """Return whether `key` with this value is a semaphore of which a session has a slot.

    `holder_of` returns the session that has locked a key, or "".
    """
    semaphore = parse_semaphore(value) if has_semaphore_name(key) else None
    prefix = key.removesuffix(NAME)
    return semaphore is not None and any(one and holder_of(prefix + one) == one for one in semaphore.holders)


def _beside(key: str, session_id: str) -> str:
    """Return `PREFIX/.lock` if `key` is `PREFIX/SESSION`, and otherwise ""."""
    prefix, slash, name = key.rpartition("/")
    return prefix + slash + NAME if name and name == session_id else ""
