"""Decides what `config apply` makes of the cluster's entries: which it takes over, which it deletes, and which stay."""

import os
from typing import NamedTuple

from rostra.acl.intention import ANY, Origin
from rostra.cli.api import Client, path
from rostra.cli.command import Call, Flag
from rostra.cli.entry_denies import Entries, Setting, has_protections, keep_denies, owner_of
from rostra.cli.entry_files import Files, no_entries
from rostra.cli.errors import Failed, UsageError
from rostra.cli.intention_owners import OWNER, marked_by
from rostra.cli.output import warn
from rostra.mesh.entries import INTENTIONS, EntryKey, title
from rostra.mesh.fields import Json
from rostra.wire.values.shell import shell_words
from rostra.wire.values.text import some_of

OWNERSHIP = (
    Flag(
        "owner",
        "Owner name to mark these entries with. Default: the directory's name, if one directory is given."
        " Without an owner, an entry keeps its owner, and a change to it gives a warning.",
    ),
    Flag("prune", "Delete the entries of -owner that are no longer in the files. It needs that flag.", "switch"),
    Flag(
        "force",
        "Take over entries of another owner. With -prune, delete even if a directory is empty or a link is broken.",
        "switch",
    ),
)
_SHOWN_MAX = 8


class Outcome(NamedTuple):
    """The entries that exist after `config apply`, and the reasons why they differ from what was asked for.

    `kept` has messages about the denies of other writers, by entry. `unpruned` says why `-prune` deletes nothing.
    """

    entries: Entries
    kept: dict[EntryKey, list[str]]
    unpruned: str

    @property
    def left_undone(self) -> list[str]:
        messages = [message for of_entry in self.kept.values() for message in of_entry]
        return [*messages, self.unpruned] if self.unpruned else messages


def owner_for(call: Call) -> str:
    """Return the owner that a command writes as, or ""."""
    is_directory = len(call.args) == 1 and os.path.isdir(call.args[0])
    return call["owner"] or (os.path.basename(os.path.abspath(call.args[0])) if is_directory else "")


def setting_of(client: Client, owner: str, entries: Entries) -> Setting:
    """Ask the cluster for what `config apply` needs to judge the denies among its `entries`."""
    if not has_protections(entries):
        return Setting()
    default = client.request("GET", path("config", INTENTIONS, ANY)).headers.get("X-Rostra-Default-Intention")
    datacenters = client.find(path("catalog", "datacenters")) or []
    return Setting(default != "deny", {name: Origin(name) for name in datacenters[1:]}, marked_by(client, owner))


def applied(call: Call, files: Files, present: Entries, setting: Setting, *, as_any_owner: bool = False) -> Outcome:
    """Return the result of applying the files to the `present` entries, with the flags -owner, -prune and -force.

    With `as_any_owner`, each entry is treated as if its present owner applied it.
    """
    wanted = files.entries
    owner = owner_for(call)
    if call["prune"] and not owner:
        raise UsageError("-prune needs an owner whose entries it may delete: give -owner")
    for key in (key for key in wanted if owner and key in present and owner_of(present[key]) not in ("", owner)):
        if as_any_owner:
            present = present | {key: _owned_by(present[key], owner)}
        elif not call["force"]:
            raise Failed(
                f'{title(present[key])} belongs to "{owner_of(present[key])}": give that as -owner, or take it over'
                " with -force"
            )
    pruned = {key for key, entry in present.items() if call["prune"] and owner_of(entry) == owner} - wanted.keys()
    unpruned = _why_unpruned(call, files, owner, pruned) if pruned else ""
    if not wanted and not pruned:
        warn(no_entries(call))
    after = {key: entry for key, entry in present.items() if unpruned or key not in pruned}
    after |= {key: _owned_by(entry, owner or owner_of(present.get(key, {}))) for key, entry in wanted.items()}
    writer = "/".join(sorted(os.path.basename(os.path.abspath(one)) for one in call.args))
    kept = keep_denies(owner, wanted, present, after, setting._replace(writer=writer))
    for key in (key for key in wanted if key in present and not owner):
        if owner_of(present[key]) and after.get(key) != present[key]:
            warn(
                f'{title(present[key])} belongs to "{owner_of(present[key])}", whose next apply may undo this change,'
                " unless it adds a deny: if that is you, give it as -owner"
            )
    return Outcome(after, kept, unpruned)


def _why_unpruned(call: Call, files: Files, owner: str, pruned: set[EntryKey]) -> str:
    """Return why these entries must not be deleted, or ""."""
    reasons = []
    if not call["owner"]:
        flag = shell_words(f"-owner={owner}")
        reasons.append(
            f"Other directories can have the same name: if this one holds all entries of its owner, add {flag}"
        )
    if files.gaps and not call.flags.get("force"):
        reasons.append(f"Files may be missing ({some_of(files.gaps, _SHOWN_MAX)}): if none is, add -force")
    names = some_of(sorted(map("/".join, pruned)), _SHOWN_MAX)
    return ". ".join([f"-prune does not delete {names}", *reasons]) if reasons else ""


def _owned_by(entry: Json, owner: str) -> Json:
    return entry | {"Meta": dict(sorted((entry.get("Meta", {}) | {OWNER: owner}).items()))} if owner else entry
