"""Compare the wanted keys with those of the KV store."""

from __future__ import annotations

import base64
import json
import zlib

from .api import Refused, text_of


def plan_keys(api, wanted, owner, is_present=True):
    """Return the keys `before` and `after` the change, and the function that writes one. Raises Refused."""
    after = {key: text_of(value) for key, value in wanted.items()} if is_present else {}
    names = list(wanted)
    mark = zlib.crc32(owner.encode()) if owner else 0
    if owner:
        try:
            names = [*names, *(key for key in owned(read(api, owner)) if is_marked(api, key, mark)), owner]
        except ValueError as e:
            raise Refused(409, f"key {owner}: {e}") from None
        if after:  # the list comes last: the next run repairs one that was interrupted
            after[owner] = json.dumps(sorted(after))
    before = {key: value for key in dict.fromkeys(names) if (value := read(api, key)) is not None}
    for key in before.keys() & after.keys() if owner else ():
        if not is_marked(api, key, mark):
            before[key] += " (not of this owner yet)"

    def write(key, value):
        path = ["kv", *key.split("/")]
        if value is None:
            api.ask("DELETE", path)
        else:
            api.ask("PUT", path, value.encode(errors="surrogateescape"), query={"flags": mark})

    return before, after, write


def read(api, key):
    """Return a key's value as text. Invalid UTF-8 is decoded so that it equals no value that a task could set."""
    rows = api.ask("GET", ["kv", *key.split("/")])
    return base64.b64decode(rows[0]["Value"] or "").decode(errors="surrogateescape") if rows else None


def is_marked(api, key, mark):
    """Return whether a key carries the owner's mark, so that adding a name to an owner's list cannot delete it."""
    rows = api.ask("GET", ["kv", *key.split("/")])
    return bool(rows) and rows[0]["Flags"] == mark


def owned(text):
    """Return the keys in an owner's list."""
    try:
        found = json.loads(text or "[]")
    except ValueError:
        found = None
    if not isinstance(found, list) or not all(isinstance(key, str) for key in found):
        raise ValueError("is not a list of keys: choose another owner, or delete that key")
    return found
