"""Locks and semaphores in the KV store.

They use the same keys as Consul's clients, so `consul lock` and `rostra lock` can contend for the same lock.

    PREFIX/.lock      for a lock: the key that the holder's session acquires
                      for a semaphore: {"Limit": 2, "Holders": {SESSION: true}}
    PREFIX/SESSION    for a semaphore: one key per contender, acquired by the contender's session

A key's `Flags` value says whether it belongs to a lock or a semaphore. A holder of a semaphore is ignored once its
contender key is deleted or released.
"""

import json
import posixpath
from binascii import a2b_base64
from typing import TypedDict

from rostra.cli.api import Client, Query, key_path
from rostra.cli.api_types import KvEntry
from rostra.cli.errors import Failed
from rostra.cli.jobs.kept_session import Session
from rostra.runtime.parsing.inputs import parse_json

LOCK_FLAGS = 0x2DDCCBC058A50C18
SEMAPHORE_FLAGS = 0xE0F69A2BAA414DE0


class SemaphoreState(TypedDict):
    """The value of a semaphore's key. `Holders` has session IDs."""

    Limit: int
    Holders: dict[str, bool]


class Lock:
    """An exclusive lock on the key PREFIX/.lock."""

    #: Retry interval while the lock is free but still in its lock-delay.
    retry_s = 1.0

    def __init__(self, client: Client, prefix: str, session: Session) -> None:
        self.client = client
        self.session = session
        self.key = below(prefix, ".lock")

    def read(self, index: int, wait_s: float, **how: str) -> tuple[list[KvEntry], int]:
        """Return the lock's KV entries and the query index. Raises Failed.

        This is a blocking query: it waits up to `wait_s` for the index to exceed `index`.
        """
        return _rows(self.client, self.key, {**how, **_waiting(index, wait_s)})

    def is_held(self, rows: list[KvEntry]) -> bool:
        """Return whether our session holds the lock."""
        return any(row.get("Session") == self.session.id for row in rows)

    def take(self, rows: list[KvEntry]) -> bool | None:
        """Try to acquire the lock, and return True on success.

        Return None if a session already holds the lock. Return False if the lock is free but could not be acquired; the
        caller should then retry after `retry_s` seconds.
        """
        if rows and rows[0]["Flags"] != LOCK_FLAGS:
            raise Failed(f"{self.key} exists and is not a lock; for a semaphore, give -n")
        if rows and rows[0].get("Session"):
            return None
        return _put(self.client, self.key, b"", acquire=self.session.id, flags=LOCK_FLAGS)

    def release(self) -> bool:
        """Release the lock. Return False if it had been lost."""
        return _put(self.client, self.key, b"", release=self.session.id, flags=LOCK_FLAGS)

    def clean_up(self) -> bool:
        """Delete the lock's key. Return False if it is in use."""
        rows, _ = self.read(0, 0)
        return not rows or (not rows[0].get("Session") and _delete(self.client, rows[0]))


class Semaphore:
    """A semaphore for up to `limit` holders, with the same methods as `Lock`."""

    retry_s = 0.02  # after a lost check-and-set

    def __init__(self, client: Client, prefix: str, session: Session, limit: int) -> None:
        self.client = client
        self.session = session
        self.limit = limit
        self.key = below(prefix, ".lock")
        self._prefix = below(prefix, "")
        self._contend()

    def read(self, index: int, wait_s: float, **how: str) -> tuple[list[KvEntry], int]:
        """Return the entries under the prefix and their index, blocking like `Lock.read`."""
        return _rows(self.client, self._prefix, {"recurse": "", **how, **_waiting(index, wait_s)})

    def is_held(self, rows: list[KvEntry]) -> bool:
        return self.session.id in self._holders(rows)

    def take(self, rows: list[KvEntry]) -> bool | None:
        if self.session.id not in _sessions(rows):  # it was refused, or a restore has removed it
            self.retry_s = Semaphore.retry_s if self._contend() else Lock.retry_s
            return False
        holders = self._holders(rows)
        return None if len(holders) >= self.limit else self._write(rows, {*holders, self.session.id})

    def release(self) -> bool:
        while True:
            rows, _ = self.read(0, 0)
            if not self.is_held(rows):
                return False
            if self._write(rows, self._holders(rows) - {self.session.id}):
                return True

    def clean_up(self) -> bool:
        rows, _ = self.read(0, 0)
        lock = _row(rows, self.key)
        return lock is None or (not _sessions(rows) and _delete(self.client, lock))

    def _contend(self) -> bool:
        return _put(self.client, self._prefix + self.session.id, b"", acquire=self.session.id, flags=SEMAPHORE_FLAGS)

    def _holders(self, rows: list[KvEntry]) -> set[str]:
        """Return the live holders' session IDs. Raises Failed if the key is not a semaphore, or has another limit."""
        lock = _row(rows, self.key)
        if lock is None:
            return set()
        state = holders_in(lock)
        if state is None:
            raise Failed(f"{self.key} exists and is not a semaphore; for a lock, omit -n")
        if state["Limit"] != self.limit:
            raise Failed(f"semaphore limit conflict (lock: {state['Limit']}, local: {self.limit})")
        return set(state["Holders"]) & _sessions(rows)

    def _write(self, rows: list[KvEntry], holders: set[str]) -> bool:
        """Store the holders with check-and-set. Return False if the key has changed since `rows` were read."""
        lock = _row(rows, self.key)
        value = json.dumps({"Limit": self.limit, "Holders": dict.fromkeys(sorted(holders), True)}).encode()
        return _put(self.client, self.key, value, cas=lock["ModifyIndex"] if lock else 0, flags=SEMAPHORE_FLAGS)


def below(prefix: str, name: str) -> str:
    """Return the key `name` under a prefix, ignoring the prefix's leading and trailing slashes."""
    clean = posixpath.normpath("/" + prefix).strip("/")
    return f"{clean}/{name}" if clean else name


def holders_in(row: KvEntry) -> SemaphoreState | None:
    """Parse a semaphore's key. Return None if it is not a semaphore."""
    if row["Flags"] != SEMAPHORE_FLAGS:
        return None
    try:
        state = parse_json(a2b_base64(row["Value"] or "").decode())
        return {"Limit": int(state["Limit"]), "Holders": dict(state["Holders"] or {})}
    except ValueError, TypeError, KeyError:
        return None


def _row(rows: list[KvEntry], key: str) -> KvEntry | None:
    return next((row for row in rows if row["Key"] == key), None)


def _sessions(rows: list[KvEntry]) -> set[str]:
    """Return the IDs of the sessions that hold their contender key."""
    return {row["Session"] for row in rows if row.get("Session") and row["Key"].endswith(row["Session"])}


def _waiting(index: int, wait_s: float) -> Query:
    return {"index": index, "wait": f"{max(1, round(wait_s * 1000))}ms"} if index else {}


def _rows(client: Client, key: str, query: Query) -> tuple[list[KvEntry], int]:
    answer = client.request("GET", key_path(key), query)
    rows = [] if answer.status == 404 else client.decoded(answer)
    return rows, int(answer.headers.get("X-Consul-Index") or 0)


def _put(client: Client, key: str, value: bytes, **query: str | int) -> bool:
    return client.put(key_path(key), value, query).text == "true"


def _delete(client: Client, row: KvEntry) -> bool:
    """Delete a key with check-and-set. Return False if the key has changed since `row` was read."""
    return client.put(key_path(row["Key"]), None, {"cas": row["ModifyIndex"]}, method="DELETE").text == "true"
