"""Reads, writes and deletes KV keys of any name.

`/v1/txn` accepts keys that a URL path cannot carry: with control characters, empty or dot segments, or very long ones.
These functions use `/v1/kv/KEY` if possible and a transaction of one operation otherwise, so that every stored key can
be exported, imported and deleted.
"""

import binascii
import json
from collections.abc import Callable
from contextlib import suppress

from rostra.cli.api import ApiError, Client, key_path, path
from rostra.cli.errors import Failed

TYPE_CHECKING = False
if TYPE_CHECKING:
    from rostra.cli.api_types import KvEntry

#: An agent's limit for the request line is 64 KiB.
_PATH_CHARS_MAX = 60_000


def read_keys(client: Client, key: str, *, recurse: bool = False) -> list[KvEntry]:
    """Return the entry of a key, or all entries with that prefix. The list is empty if there is none."""
    return _by_path_or_transaction(
        key,
        lambda: client.find(key_path(key), {"recurse": "" if recurse else None}) or [],
        lambda: _transact(client, "get-tree" if recurse else "get", key, unless="doesn't exist") or [],
    )


def list_keys(client: Client, prefix: str, separator: str) -> list[str]:
    """Return the keys with this prefix, each cut after the first separator that follows the prefix."""

    def shortened(key: str) -> str:
        end = key.find(separator, len(prefix)) if separator else -1
        return key if end < 0 else key[: end + len(separator)]

    return _by_path_or_transaction(
        prefix,
        lambda: client.find(key_path(prefix), {"keys": "", "separator": separator}) or [],
        lambda: sorted({shortened(row["Key"]) for row in _transact(client, "get-tree", prefix) or ()}),
    )


def write_key(client: Client, key: str, value: bytes, flags: int) -> None:
    encoded = binascii.b2a_base64(value, newline=False).decode()
    _by_path_or_transaction(
        key,
        lambda: bool(client.put(key_path(key), value, {"flags": flags or None})),
        lambda: bool(_transact(client, "set", key, Value=encoded, Flags=flags)),
    )


def delete_keys(client: Client, key: str, *, recurse: bool = False, cas: int | None = None) -> bool:
    """Delete a key, or with `recurse` all keys that have this prefix.

    Return False if `cas` is given and differs from the key's ModifyIndex.
    """
    query = {"recurse": "" if recurse else None, "cas": cas}
    if recurse:
        verb = "delete-tree"
    elif cas is None:
        verb = "delete"
    else:
        verb = "delete-cas"
    return _by_path_or_transaction(
        key,
        lambda: client.put(key_path(key), None, query, method="DELETE").text == "true",
        lambda: _transact(client, verb, key, unless="index is stale", Index=cas or 0) is not None,
    )


def _by_path_or_transaction[T](key: str, by_path: Callable[[], T], by_transaction: Callable[[], T]) -> T:
    *directories, last = key.split("/")
    is_rewritten = "" in directories or bool({".", ".."} & {*directories, last})  # the agent would redirect
    if is_rewritten or not key.isprintable() or len(key_path(key)) > _PATH_CHARS_MAX:
        is_utf8 = not any("\ud800" <= c <= "\udfff" for c in key)
        return by_transaction() if is_utf8 else by_path()  # no such key exists, and the agent says why
    try:
        return by_path()
    except ApiError as e:
        if e.code != 400 or "unprintable" not in e.text:
            raise
        return by_transaction()  # the agent's Python knows an older version of Unicode


def _transact(client: Client, verb: str, key: str, *, unless: str = "", **fields: object) -> list[KvEntry] | None:
    """Run one KV operation as a transaction, and return the resulting entries.

    The parameter `unless` is the end of an expected error message. Return None if the operation fails with that
    message. Any other failure raises ApiError.
    """
    body = json.dumps([{"KV": {"Verb": verb, "Key": key, **fields}}], ensure_ascii=False).encode()
    try:
        answer = client.put(path("txn"), body)
    except ApiError as e:
        if e.code != 409 or not e.text.startswith("{"):
            raise
        error = json.loads(e.text)["Errors"][0]["What"]
        if unless and error.endswith(unless):
            return None
        raise ApiError(e.code, error) from None
    return [result["KV"] for result in json.loads(answer.body)["Results"] or ()]


def explain_closed_lock(client: Client, key: str) -> list[str]:
    """Return a line that says for how long the lock on `key` stays closed. Return none if it is open, or unknown."""
    with suppress(Failed):
        about = client.find(key_path(key), {"why": ""})
        if isinstance(about, dict) and about.get("ClosedFor"):  # Consul returns a list
            return [f"Lock delay: the lock is closed for another {about['ClosedFor']}, so that its holder can stop"]
    return []
