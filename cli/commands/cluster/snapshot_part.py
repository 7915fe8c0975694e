"""`rostra snapshot restore -prefix|-entry|-policy`: restores one part of a snapshot, and leaves the rest as it is.

The file is read here, and the differences are sent as ordinary writes with check-and-set. So they are validated,
authorized, audited and sent to the primary like any other write, and never replace a concurrent change.
"""

import base64
import difflib
import json
from collections.abc import Iterator
from typing import TYPE_CHECKING

from rostra.cli.api import Client, Json, key_path, path
from rostra.cli.api_types import KvEntry
from rostra.cli.command import Call
from rostra.cli.commands.service_mesh.config_files import apply_changes, entry_lines
from rostra.cli.entry_files import decoded
from rostra.cli.errors import Failed, UsageError, failing
from rostra.cli.kv_keys import read_keys
from rostra.cli.output import diff_line, note, progress, say
from rostra.mesh.entries import KINDS, show
from rostra.wire.conventions.copies import COPIED

if TYPE_CHECKING:
    from rostra.server.state.tables import Tables

#: The limits of a transaction that agents and servers of every version accept.
_TRANSACTION_KEYS_MAX = 64
_TRANSACTION_BYTES_MAX = 500 << 10


def restore_keys(call: Call, saved: Tables) -> None:
    from rostra.server.backup.verify import NAMES_MAX, Change

    prefix = call["prefix"].removeprefix("/")
    wanted = {
        row.key: {"Value": base64.b64encode(row.value).decode() or None, "Flags": row.flags}
        for row in saved.rows_under(prefix)
    }
    if not wanted:
        raise Failed(
            f'The snapshot has no key with the prefix "{prefix}". `snapshot inspect -kvdetails` lists prefixes'
        )
    with failing("Error reading the current keys"):
        current = {row["Key"]: row for row in read_keys(call.client, prefix, recurse=True)}
    newer = [key for key in current if key not in wanted]
    change = Change(
        "kv",
        added=[key for key in wanted if key not in current],
        removed=newer if call["prune"] else [],
        changed=[key for key, row in current.items() if key in wanted and not wanted[key].items() <= row.items()],
    )
    if newer and not call["prune"]:
        note(f"Keeping {_count(newer)} that the snapshot lacks; -prune deletes such keys.")
    with failing("Error reading the holders of a semaphore"):
        locked = [key for key in (*change.changed, *change.removed) if _is_held(call.client, current[key])]
    if locked:
        raise Failed(
            f"Nothing was restored, because sessions hold locks on {_count(locked)}: {', '.join(locked[:NAMES_MAX])}."
            " Release the locks, or use a longer prefix"
        )
    # A preview lists every key, because it is the only chance to see them.
    lines = change.describe(len(wanted) + len(current) if call["preview"] else NAMES_MAX)
    if _show_and_go_on(call, list(lines)):
        keys = [*change.added, *change.changed, *change.removed]
        _write_keys(call.client, [_operation(key, wanted.get(key), current.get(key)) for key in keys])
        say(f"Restored {_count(keys)}")


def _is_held(client: Client, row: KvEntry) -> bool:
    """Return whether a key is a lock or a semaphore that has a holder.

    A later holder changes the key, so the check-and-set fails. The servers keep closed slots closed in any write.
    """
    from rostra.server.state.key_value.semaphore import has_holders

    def holder_of(key: str) -> str:
        return next((one.get("Session", "") for one in read_keys(client, key)), "")

    return bool(row.get("Session")) or has_holders(row["Key"], base64.b64decode(row["Value"] or ""), holder_of)


def _count(keys: list[str]) -> str:
    return "1 key" if len(keys) == 1 else f"{len(keys)} keys"


def _operation(key: str, wanted: Json | None, current: KvEntry | None) -> Json:
    index = current["ModifyIndex"] if current else 0
    return {"KV": {"Verb": "cas" if wanted else "delete-cas", "Key": key, "Index": index, **(wanted or {})}}


def _write_keys(client: Client, operations: list[Json]) -> None:
    done = 0
    for batch in _batches(operations):
        with failing(f"Stopped after {done} of {len(operations)} keys; run the command again to resume"):
            _write_batch(client, batch)
        done += len(batch)
        progress(f"{done} of {len(operations)} keys")


def _batches(operations: list[Json]) -> Iterator[list[Json]]:
    batch: list[Json] = []
    batch_bytes = 0
    for operation in operations:
        size = len(json.dumps(operation)) + len(", ")
        if batch and (len(batch) == _TRANSACTION_KEYS_MAX or batch_bytes + size > _TRANSACTION_BYTES_MAX):
            yield batch
            batch = []
            batch_bytes = 0
        batch.append(operation)
        batch_bytes += size
    yield batch


def _write_batch(client: Client, batch: list[Json]) -> None:
    body = json.dumps(batch).encode()
    if len(body) > _TRANSACTION_BYTES_MAX:  # one value, which is too large in base64
        only = batch[0]["KV"]
        query = {"cas": only["Index"], "flags": only["Flags"]}
        if client.put(key_path(only["Key"]), base64.b64decode(only["Value"]), query).text != "true":
            raise Failed(f"{only['Key']} was modified in the meantime")
        return
    reply = client.request("PUT", path("txn"), None, body)
    if reply.status == 409 and reply.text.startswith("{"):
        error = json.loads(reply.body)["Errors"][0]
        raise Failed(f"{batch[error['OpIndex']]['KV']['Key']}: {error['What']}")
    client.decoded(reply)  # raises for any other error


def restore_entry(call: Call, saved: Tables) -> None:
    from rostra.server.state.mesh.config_entry import whole_entry_row

    title = call["entry"]
    kind, _, name = title.partition("/")
    if kind not in KINDS or not name:
        raise UsageError(
            f"-entry takes KIND/NAME, such as service-intentions/db, not {title!r};"
            " `rostra config schema` lists the kinds"
        )
    key = kind, name.lower()
    row = whole_entry_row(saved, key)
    if row is None:
        raise Failed(f"The snapshot has no entry {title}")
    with failing("Error reading the current entry"):
        current = call.client.find(path("config", kind, name))
    wanted = decoded(show(row.entry))
    before = entry_lines({key: decoded(current)}, key) if current else []
    if _show_and_go_on(call, _diff(title, before, entry_lines({key: wanted}, key))):
        changes = {"Write": [wanted], "Delete": [], "CAS": {title: current["ModifyIndex"] if current else 0}}
        call.client.headers[COPIED] = "true"
        apply_changes(call, changes, failure=f"Error restoring {title}")


def restore_policy(call: Call, saved: Tables) -> None:
    """Restore a policy under its ID, to which tokens and roles refer even after it was deleted.

    If only a policy of the same name exists, that one is updated.
    """
    row = saved.policies.get(saved.policy_ids.get(call["policy"], call["policy"]))
    if row is None:
        raise Failed(f"The snapshot has no policy with the name or ID {call['policy']}")
    with failing("Error reading the current policy"):
        ids = {one["Name"]: one["ID"] for one in call.client.get(path("acl", "policies"))}
        policy_id = row.id if row.id in ids.values() else ids.get(row.name, row.id)
        where = path("acl", "policy", policy_id)
        current = call.client.get(where) if policy_id in ids.values() else None
    if current is None:
        note("Tokens and roles that still refer to this deleted policy regain its permissions.")
    elif policy_id != row.id:
        note(f"The current policy {row.name} has another ID than the snapshot's, and keeps it.")
    wanted = {"Name": row.name, "Description": row.description, "Datacenters": row.datacenters, "Rules": row.rules}
    if _show_and_go_on(call, _diff(row.name, _policy_lines(current) if current else [], _policy_lines(wanted))):
        call.client.headers[COPIED] = "true"
        with failing("Error restoring the policy"):
            reply = call.client.put(where, wanted, {"cas": current["ModifyIndex"] if current else 0})
        say(f"Restored policy {row.name}")
        reply.note_warning()


def _policy_lines(policy: Json) -> list[str]:
    return [
        f"Name: {policy['Name']}",
        f"Description: {policy['Description']}",
        f"Datacenters: {', '.join(policy.get('Datacenters') or ())}",
        "Rules:",
        *policy["Rules"].split("\n"),
    ]


def _diff(name: str, before: list[str], after: list[str]) -> list[str]:
    lines = difflib.unified_diff(before, after, f"{name} (current)", f"{name} (snapshot)", lineterm="")
    return [diff_line(line) for line in lines]


def _show_and_go_on(call: Call, differences: list[str]) -> bool:
    """Print the differences, and return whether they are to be written."""
    say(*(differences or ["No changes"]))
    if call["preview"]:
        note("This is a preview: nothing was restored")
    return bool(differences) and not call["preview"]


#: By the flag that selects the part.
RESTORERS = {"prefix": restore_keys, "entry": restore_entry, "policy": restore_policy}
