"""Compare an owner's configuration entries with those of the cluster. The `rostra` command knows their schemas."""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Sequence
from typing import Any, NamedTuple

from ansible.module_utils.basic import AnsibleModule

from .api import Api, Refused, cli_environment
from .shapes import as_list, field, with_field
from .transaction import INTENTIONS

OWNER = "rostra-owner"
_DIFFERS = 2  # exit status of `rostra config diff`
Json = dict[str, Any]
#: An entry's kind, and its name in lower case.
EntryKey = tuple[str, str]
#: The new entry for each key that changes, or None to delete it.
EntryChanges = dict[EntryKey, "Json | None"]


class Difference(NamedTuple):
    """The result of `compare_entries`. `kept` has a message for each deny of another writer that stays."""

    changes: EntryChanges
    diff: str
    kept: list[str]
    warnings: list[str]
    #: The ModifyIndex of each service-intentions entry from before the comparison.
    indexes: dict[EntryKey, int]


def compare_entries(module: AnsibleModule, api: Api, owner: str, entries: Sequence[Json]) -> Difference:
    """Run `rostra config diff` on an owner's whole set. Raises Refused."""
    words = [module.get_bin_path("rostra", required=True), "config", "diff", "-format=json"]
    words += ["-prune", f"-owner={owner}", *([] if entries else ["-force"])]
    words += [f"-ca-file={module.params['ca_file']}"] if module.params["ca_file"] else []
    stored = api.ask("GET", ["config", INTENTIONS]) or ()  # also waits for an agent that starts, and for a leader
    with tempfile.TemporaryDirectory() as directory:
        for number, entry in enumerate(entries):
            with open(os.path.join(directory, f"entries[{number}].json"), "w", encoding="utf-8") as file:
                json.dump(entry, file)
        status, output, errors = module.run_command(
            [*words, f"-http-addr={api.address}", directory],
            environ_update=cli_environment(api.token),
            expand_user_and_vars=False,
        )
    errors = errors.replace(directory + os.sep, "")
    if status not in (0, _DIFFERS):
        raise Refused(0, errors)
    items = json.loads(output)
    kept = [message for item in items for message in item.get("Kept", ())]
    warnings = [line.removeprefix("Warning: ") for line in errors.splitlines()]
    return Difference(
        _changes([item for item in items if item["Diff"]], owner, entries),
        "".join(f"{line}\n" for item in items for line in item["Diff"]),
        kept,
        [line for line in warnings if line not in kept and not line.startswith(f"{directory}: ")],  # it is empty
        {key_of(entry): entry["ModifyIndex"] for entry in stored},
    )


def key_of(entry: Json) -> EntryKey:
    return str(field(entry, "Kind")).lower(), str(field(entry, "Name") or "").lower()


def _changes(items: Sequence[Json], owner: str, entries: Sequence[Json]) -> EntryChanges:
    given = {key_of(entry): entry for entry in entries}
    changes: EntryChanges = {}
    for item in items:
        key = key_of(item)
        if item["Action"] == "delete":
            changes[key] = None
        elif "Entry" in item:  # it has the denies of other writers, and the record of the owner's
            changes[key] = item["Entry"]
        else:
            entry = given.get(key) or given[key[0], ""]  # some kinds have only one entry, and need no name
            meta = {name: value for block in as_list(field(entry, "Meta")) for name, value in block.items()}
            changes[key] = with_field(entry, "Meta", {**meta, OWNER: owner})
    return changes
