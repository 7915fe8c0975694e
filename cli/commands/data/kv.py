"""`rostra kv get|put|delete|export|import`: the key-value store."""

import binascii
import re
from collections.abc import Mapping

from rostra.cli.api import ApiError, key_path
from rostra.cli.arguments import bytes_argument, json_argument, text_argument
from rostra.cli.command import ALL_KEYS, ALWAYS_JSON, FORMAT, Call, Command, CommandTable, Flag, always, deferred
from rostra.cli.errors import Failed, failing
from rostra.cli.kv_keys import delete_keys, explain_closed_lock, list_keys, read_keys, write_key
from rostra.cli.output import is_terminal, joined, progress, say, say_raw, tabbed, tabbed_json, wide_columns

#: How much `kv put` reads at most. The agent has its own limit, `limits.kv_max_value_size`.
VALUE_BYTES_MAX = 16 << 20
IMPORT_CHARS_MAX = 256 << 20


def _get(call: Call) -> int | None:
    key = _key(call, optional=bool(call["recurse"] or call["keys"]))
    client = call.client
    with failing("Error querying the agent"):
        if call["keys"]:
            names = list_keys(client, key, call["separator"])
            if not call.print_if_json(names):
                for name in names:
                    say(name)
            return 0
        rows = read_keys(client, key, recurse=call["recurse"])
    if not rows and not call["recurse"]:
        raise Failed(f"Error! No key exists at: {key}")
    if call.print_if_json(rows if call["recurse"] else rows[0]):
        return 0
    for i, row in enumerate(rows):
        value = (row["Value"] or "").encode() if call["base64"] else binascii.a2b_base64(row["Value"] or "")
        # A value from a file ends with a line break. It cannot forge a line, so it is printed as Consul prints it.
        text = value.removesuffix(b"\n").decode(errors="surrogateescape")
        end = [""] * value.endswith(b"\n")
        if call["detailed"]:
            say(*([""] if i else []), _details(row, text), *end)
        elif call["recurse"]:
            say(joined([row["Key"], tabbed(text)], ":"), *end)
        else:
            say_raw(value + b"\n")
    return 0


def _details(row: Mapping[str, object], value: str) -> str:
    head = [(name, str(row[name])) for name in ("CreateIndex", "Flags", "Key", "LockIndex", "ModifyIndex")]
    head.append(("Session", str(row.get("Session") or "-")))
    if not row["Value"]:
        return joined([wide_columns(head), "Value"])
    return wide_columns([*head, ("Value", tabbed(value))])


def _put(call: Call) -> None:
    key = _key(call, is_read=False)
    argument = call.args[1] if len(call.args) > 1 else ""
    with failing("Error! Failed to read file"):
        data = text_argument(argument).encode() if call["base64"] else bytes_argument(argument, VALUE_BYTES_MAX)
    if call["base64"]:
        try:
            data = binascii.a2b_base64(data.strip().replace(b"\n", b""), strict_mode=True)
        except binascii.Error as e:
            raise Failed(f"Error! Cannot base 64 decode data: {e}") from None
    if key.startswith("/"):
        raise Failed(f"Error! Failed writing data: Invalid key. Key must not begin with a '/': {key}")
    query: dict[str, str | int | None] = {"flags": call["flags"] or None}
    if call["cas"]:
        if call["modify-index"] is None:
            raise Failed("Must specify -modify-index with -cas!")
        query["cas"] = call["modify-index"]
    for lock in ("acquire", "release"):
        if call[lock]:
            if not call["session"]:
                raise Failed("Error! Missing -session (required with -acquire and -release)")
            query[lock] = call["session"]
    with failing("Error! Failed writing data"):
        try:
            done = call.client.put(key_path(key), data, query).text == "true"
        except ApiError as e:
            if e.code == 301 or (e.code == 400 and "unprintable" in e.text):  # more likely a typo than meant
                raise Failed(
                    f"the key {key!r} has an unprintable character, or an empty, '.' or '..' segment."
                    " If that is intended, write it with rostra kv import"
                ) from None
            raise
    if not done and call["acquire"]:
        raise Failed(joined(["Error! Did not acquire lock", *explain_closed_lock(call.client, key)]))
    if not done and call["release"]:
        raise Failed("Error! Did not release lock")
    if not done:
        raise Failed(f"Error! Did not write to {key}: CAS failed")
    if call["acquire"]:
        what = "Lock acquired on"
    elif call["release"]:
        what = "Lock released on"
    else:
        what = "Data written to"
    say(f"Success! {what}: {key}")


def _delete(call: Call) -> None:
    key = _key(call, optional=bool(call["recurse"]))
    if call["cas"] and call["recurse"]:
        raise Failed("Cannot specify both -cas and -recurse!")
    if call["cas"] and not call["modify-index"]:
        raise Failed("Must specify -modify-index with -cas!")
    if call["modify-index"] and not call["cas"]:
        raise Failed("Cannot specify -modify-index without -cas!")
    cas = call["modify-index"] if call["cas"] else None
    with failing(f"Error! Did not delete {key}"):
        done = delete_keys(call.client, key, recurse=call["recurse"], cas=cas)
    if not done:
        raise Failed(f"Error! Did not delete key {key}: CAS failed")
    say(f"Success! Deleted keys with prefix: {key}" if call["recurse"] else f"Success! Deleted key: {key}")


def _export(call: Call) -> None:
    key = _key(call, optional=True)
    with failing("Error querying the agent"):
        rows = read_keys(call.client, key, recurse=True)
    say(tabbed_json([{"key": r["Key"], "flags": r["Flags"], "value": r["Value"] or ""} for r in rows]))


def _import(call: Call) -> None:
    if not call.args:
        raise Failed("Error! Missing DATA argument")
    with failing("Cannot import data"):
        entries = json_argument(call.args[0], IMPORT_CHARS_MAX)
    for i, entry in enumerate(_checked(entries)):
        key, flags, value = entry
        if prefix := call["prefix"].strip("/"):
            key = f"{prefix}/{key.lstrip('/')}"
        try:
            write_key(call.client, key, value, flags)
        except Failed as e:
            raise Failed(f"Error! Failed writing data for key {key}: {e} ({i} of {len(entries)} imported)") from e
        say(f"Imported: {key}")
        if not is_terminal():
            progress(f"{i + 1} of {len(entries)} keys")


def _checked(entries: object) -> list[tuple[str, int, bytes]]:
    """Validate all entries before any is imported, and return them as (key, flags, value)."""
    if not isinstance(entries, list):
        raise Failed("Cannot import data: expected a list such as 'rostra kv export' prints")
    found = []
    for i, entry in enumerate(entries):
        try:
            entry = {name.lower(): given for name, given in entry.items()}  # the API's "Key" is export's "key"
            value = binascii.a2b_base64(entry.get("value") or "", strict_mode=True)
            key = entry["key"]
            flags = entry.get("flags") or 0
            if not key or type(key) not in (str, int):
                raise ValueError
        except AttributeError, KeyError, TypeError, ValueError:
            raise Failed(f"Cannot import data: entry {i} needs a key, flags and a value in base64") from None
        if not re.fullmatch(r"[0-9]{1,20}(\.0)?", str(flags)) or int(flags := str(flags).removesuffix(".0")) >= 1 << 64:
            raise Failed(f"Cannot import data: entry {i}: flags must be a whole number from 0 to {(1 << 64) - 1}")
        found.append((str(key), int(flags), value))
    return found


def _exists(call: Call, key: str) -> bool:
    try:
        return bool(read_keys(call.client, key))
    except Failed:  # the command's own request reports the problem
        return False


def _key(call: Call, *, is_read: bool = True, optional: bool = False) -> str:
    """Return the key from the command's first argument. With `optional`, the argument is a prefix and may be empty.

    As in Consul, a leading slash is dropped, unless a key of exactly that name exists (a transaction can create such a
    key).
    """
    key = call.args[0] if call.args else ""
    if is_read and key.startswith("/") and (optional or not _exists(call, key)):
        key = key[1:]
    if not key and not optional:
        raise Failed("Error! Missing KEY argument")
    return key


_BASE64 = Flag("base64", "Show or read the value in base64.", "switch")
_CAS = Flag("cas", "Check-and-set: proceed only if the key still has the index given with -modify-index.", "switch")
_RECURSE = Flag("recurse", "Treat the argument as a prefix, and include all keys that start with it.", "switch")


def _version_commands() -> Mapping[str, Command]:
    from rostra.cli.commands.shared import versions

    return versions.OF_KV


COMMANDS: CommandTable = {
    "get": Command(
        "kv get [options] [KEY_OR_PREFIX]",
        "Read or list keys",
        _get,
        (
            _BASE64,
            _RECURSE,
            FORMAT,
            Flag("detailed", "Also show indexes, flags and the lock session. It is ignored with -keys.", "switch"),
            Flag("keys", "List only the names of the keys.", "switch"),
            Flag("separator", 'With -keys, cut each name after this separator. Default: "/".', default="/"),
        ),
        http_flags="server",
        max_args=1,
        text="With -format=json, entries have the fields of the HTTP API, and values are in base64.",
        example="rostra kv get app/port\nrostra kv get app/ -recurse",
    ),
    "put": Command(
        "kv put [options] KEY [DATA]",
        "Write a key",
        _put,
        (
            _BASE64,
            _CAS,
            Flag("modify-index", "Expected index for -cas. 0 writes only if the key does not exist.", "whole"),
            Flag("flags", "Unsigned number to store with the value.", "whole", 0),
            Flag("acquire", "Acquire the lock on the key for -session.", "switch"),
            Flag("release", "Release the lock that -session holds on the key.", "switch"),
            Flag("session", "ID of the session for -acquire and -release."),
        ),
        http_flags="server",
        max_args=2,
        second_is_data=always,
        text="Give DATA inline, as @FILE, or as - for stdin. Without DATA the value is empty. A single word"
        " after KEY is always the value, even if it looks like a flag.",
        example="rostra kv put app/port 8080\nrostra kv put app/config @config.json -cas -modify-index=0",
    ),
    "delete": Command(
        "kv delete [options] KEY_OR_PREFIX",
        "Delete a key, or all keys with a prefix",
        _delete,
        (
            _CAS,
            _RECURSE,
            ALL_KEYS,
            Flag("modify-index", "Expected index for -cas, above 0. Deleting a missing key succeeds.", "whole"),
        ),
        http_flags="server",
        max_args=1,
        text="-cas cannot be combined with -recurse.",
        example="rostra kv delete app/ -recurse",
    ),
    "export": Command(
        "kv export [KEY_OR_PREFIX]",
        "Export keys as JSON",
        _export,
        (ALWAYS_JSON,),
        http_flags="server",
        max_args=1,
        example="rostra kv export app/ > app.json",
    ),
    "import": Command(
        "kv import [options] DATA",
        "Import keys from JSON",
        _import,
        (Flag("prefix", "Import the keys under this prefix.", default=""),),
        http_flags="server",
        max_args=1,
        text="DATA is the output of 'kv export' or /v1/kv/?recurse. Give it inline, as @FILE, or as - for stdin.",
        example="rostra kv import @app.json",
    ),
    **deferred(_version_commands, "history", "diff", "rollback", "purge"),
}
