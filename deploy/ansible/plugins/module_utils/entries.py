"""Compare an owner's configuration entries with those of the cluster. The `rostra` command knows their schemas."""

from __future__ import annotations

import json
import os
import re
import tempfile
from collections.abc import Sequence
from typing import Any

from ansible.module_utils.basic import AnsibleModule

from .api import Api, Refused, cli_environment
from .shapes import as_list, field, with_field

OWNER = "rostra-owner"
_DIFFERS = 2  # exit status of `rostra config diff`
Json = dict[str, Any]
#: An entry's kind, and its name in lower case.
EntryKey = tuple[str, str]
#: The new entry for each key that changes, or None to delete it.
EntryChanges = dict[EntryKey, "Json | None"]


def run_config(
    module: AnsibleModule, api: Api, command: str, owner: str, entries: Sequence[Json]
) -> tuple[str, list[str]]:
    """Run `rostra config diff` or `apply` on an owner's whole set. Return its diff and warnings. Raises Refused."""
    words = [module.get_bin_path("rostra", required=True), "config", command, "-prune", f"-owner={owner}"]
    words += [] if entries else ["-force"]
    words += [f"-ca-file={module.params['ca_file']}"] if module.params["ca_file"] else []
    api.ask("GET", ["config", "mesh"])  # waits for an agent that starts, and for a leader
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
    diff = "".join(line for line in output.splitlines(keepends=True) if line[0] in "+-@ ")
    return diff, [line.removeprefix("Warning: ") for line in errors.splitlines()]


def changes_in(diff: str, owner: str, entries: Sequence[Json]) -> EntryChanges:
    """Return the changes that a diff of `run_config` shows."""
    given = {(str(field(entry, "Kind")).lower(), str(field(entry, "Name") or "").lower()): entry for entry in entries}
    changes: EntryChanges = {}
    for old, new in re.findall(r"(?m)^--- (.*)\n\+\+\+ (.*)$", diff):
        kind, _slash, name = (old if new == "(deleted)" else new).partition("/")
        if new == "(deleted)":
            changes[kind, name] = None
            continue
        entry = given.get((kind, name)) or given[kind, ""]  # some kinds have only one entry, and need no name
        meta = {key: value for block in as_list(field(entry, "Meta")) for key, value in block.items()}
        changes[kind, name] = with_field(entry, "Meta", {**meta, OWNER: owner})
    return changes
