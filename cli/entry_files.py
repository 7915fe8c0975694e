"""Configuration entries from files, from a cluster or from a snapshot, for `rostra config` and `rostra intention`."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from rostra.cli.api import Client, path
from rostra.cli.command import Call, Flag
from rostra.cli.entry_directories import NO_YAML, files_in, is_yaml, unreadable_entries
from rostra.cli.errors import Failed, UsageError
from rostra.cli.output import joined, warn
from rostra.mesh.entries import EntryKey, decode, key_of, title
from rostra.mesh.fields import ERRORS_MAX, Cursor, Decoder, Json, Path, dotted, folded
from rostra.mesh.graph import contradictions_among
from rostra.mesh.kinds.intentions import SOURCE
from rostra.runtime.parsing.hcl import Document, SyntaxProblem, parse_hcl
from rostra.runtime.parsing.inputs import InputError, read_text

#: The `Meta` key that names an entry's owner, for `apply -prune`.
OWNER = "rostra-owner"
OWNERSHIP = (
    Flag(
        "owner",
        "Owner name to mark these entries with. Default: the directory's name, if one directory is given."
        " Without an owner, an entry keeps its owner, and a change to it gives a warning.",
    ),
    Flag("prune", "Delete this owner's entries that are no longer in the files.", "switch"),
    Flag(
        "force",
        "Take over entries of another owner. With -prune, delete even if the directory is empty or an entry is"
        " defined in a format that Rostra cannot read.",
        "switch",
    ),
)
_FILE_CHARS_MAX = 1 << 20


class Written(NamedTuple):
    """A configuration entry, and the file that defines it."""

    entry: Json
    document: Document

    def where(self, path: Path = ()) -> str:
        """Return the location of a field in the entry's file, as `file:line:column`.

        `path` lists the keys and indexes that lead to the field. If the field is missing, the nearest enclosing field
        is used.
        """
        place = self.document.file
        value = self.document.value
        for step in path:
            container, key = _below(value, step)
            if container is not None:
                place = self.document.where(container, key)
                value = container[key]
            elif step != 0:  # a single block is a list of one
                break
        return place


class Skipped(NamedTuple):
    """A file that looks like an entry and is not read. `defines` is empty unless its format is unreadable."""

    message: str
    defines: set[EntryKey]


class Files(NamedTuple):
    """The result of reading configuration entries from files.

    `written` has the valid entries. `faults` has a (location, message) pair for each error. `skipped` has
    the other files of the directories that look like entries.
    """

    written: dict[EntryKey, Written]
    faults: list[tuple[str, str]]
    skipped: dict[str, Skipped]

    @property
    def entries(self) -> dict[EntryKey, Json]:
        """Return the entries by key. Raises Failed with all errors, if there are any."""
        if self.faults:
            raise Failed(joined(f"{where}: {what}" for where, what in self.faults))
        return {key: one.entry for key, one in self.written.items()}


def read_files(
    names: Sequence[str], stored: Callable[[Json], Json | None] = lambda _: None, *, warns_of_unreadable: bool = True
) -> Files:
    """Read one HCL or JSON entry from each file. Directories are searched recursively, and `-` is stdin.

    `stored` returns the entry that one would replace. It is asked only about entries that are refused if they are new.
    """
    from rostra.agent.config.check_entries import errors_of_new_write, read_entry

    if not names:
        raise UsageError("give the files that hold the entries, or their directory")
    read, skipped = _files(names)
    found = Files({}, [], skipped)
    for name, skipped_file in skipped.items():
        if warns_of_unreadable or not skipped_file.defines:
            warn(f"{name} {skipped_file.message}")
    for name in read:
        try:
            document = parse_hcl(read_text(name, _FILE_CHARS_MAX), name)
        except InputError as e:
            found.faults.append((e.where, e.reason))
            continue
        except SyntaxProblem as e:
            found.faults.append((f"{e.file}:{e.line}:{e.column}", NO_YAML if is_yaml(name) else e.message))
            continue
        ignored: list[Path] = []
        entry, faults = read_entry(document.value, ignored)
        if not faults and errors_of_new_write(entry):
            faults = errors_of_new_write(entry, stored(entry))
        one = Written(entry, document)
        for field in ignored[:ERRORS_MAX]:
            warn(f'{one.where(field)}: unknown field "{dotted(field)}" is empty and was ignored')
        problems = [(one.where(fault.path), str(fault)) for fault in faults]
        problems += [(document.where(block, key), f"{key} is given twice") for block, key in document.repeated]
        if not problems and (first := found.written.setdefault(key_of(entry), one)) is not one:
            problems = [(name, f"{title(entry)} is also defined in {first.document.file}")]
        found.faults.extend(problems)
    return found


def in_cluster(call: Call) -> Callable[[Json], Json | None]:
    """Return a function that reads the cluster's version of an entry, for `read_files`."""

    def stored(entry: Json) -> Json | None:
        shown = call.client.find(path("config", entry["Kind"], entry["Name"]))
        return decoded(shown) if shown else None

    return stored


def read_cluster(client: Client, kinds: Iterable[str]) -> tuple[dict[EntryKey, Json], dict[EntryKey, int]]:
    """Return all entries of these kinds that the token may read, and the ModifyIndex of each."""
    shown = [one for kind in kinds for one in client.get(path("config", kind)) or ()]
    return {key_of(one): decoded(one) for one in shown}, {key_of(one): one["ModifyIndex"] for one in shown}


def decoded(shown: Json) -> Json:
    """Decode an entry from the API. Raises Failed if the entry has parts that this version of Rostra cannot read."""
    entry, faults = decode(shown)
    for fault in faults:
        if fault.is_decoding:
            raise Failed(f"{title(shown)} of the cluster cannot be read by this version: {fault}")
    if faults and "Sources" in shown:  # the older API takes more sources than an entry does
        entry["Sources"] = tuple(SOURCE.read(source, Cursor(Decoder())) for source in shown["Sources"])
    return entry


def read_snapshot(name: str) -> dict[EntryKey, Json]:
    """Return all configuration entries in a snapshot file. Raises Failed."""
    from rostra.server.backup.verify import look
    from rostra.server.state.mesh.config_entry import all_entries
    from rostra.wire.errors import RostraError

    try:
        with open(name, "rb") as file:
            return all_entries(look(file).tables)
    except (OSError, RostraError) as e:
        raise Failed(f"{name}: {getattr(e, 'strerror', None) or e}") from None


def owner_of(entry: Json) -> str:
    return str(entry.get("Meta", {}).get(OWNER, ""))


def applied(call: Call, wanted: dict[EntryKey, Json], present: dict[EntryKey, Json]) -> dict[EntryKey, Json]:
    """Return the configuration entries that would exist after `config apply`.

    `wanted` has the entries from the files, and `present` has those in the cluster. The flags -owner, -prune and -force
    are taken into account.
    """
    is_directory = len(call.args) == 1 and os.path.isdir(call.args[0])
    owner = call["owner"] or (os.path.basename(os.path.abspath(call.args[0])) if is_directory else "")
    if call["prune"] and not owner:
        raise UsageError("-prune needs an owner whose entries it may delete: give -owner, or a single directory")
    if not call["force"]:
        if not wanted:
            if call["prune"] and owner in map(owner_of, present.values()):
                raise Failed(f"{no_entries(call)}; to delete all of this owner's entries, use -prune -force")
            warn(no_entries(call))
        for entry in (present[key] for key in wanted if owner and key in present):
            if owner_of(entry) not in ("", owner):
                raise Failed(
                    f'{title(entry)} belongs to "{owner_of(entry)}": give that as -owner, or take it over with -force'
                )
    after = {key: entry for key, entry in present.items() if not call["prune"] or owner_of(entry) != owner}
    for key, entry in wanted.items():
        entry_owner = owner or owner_of(present.get(key, {}))
        after[key] = (
            entry | {"Meta": dict(sorted((entry.get("Meta", {}) | {OWNER: entry_owner}).items()))}
            if entry_owner
            else entry
        )
        if entry_owner != owner and after[key] != present[key]:
            warn(
                f'{title(entry)} belongs to "{entry_owner}", whose next apply may undo this change:'
                " if that is you, give it as -owner"
            )
    return after


def no_entries(call: Call) -> str:
    return f"{', '.join(call.args)}: no file ends in .hcl or .json"


def spare_skipped(skipped: Mapping[str, Skipped], present: dict[EntryKey, Json], after: dict[EntryKey, Json]) -> str:
    """Put the pruned entries that skipped files define back into `after`. Return a message about them, or ""."""
    pruned = {key: entry for key, entry in present.items() if key not in after}
    files = {
        (kind, name): file
        for file, one in skipped.items()
        for kind, name in pruned
        if one.defines & {(kind, name.lower()), (kind, "")}
    }
    after |= {key: pruned[key] for key in files}
    if not files:
        return ""
    spared = ", ".join(f"{'/'.join(key)} ({file})" for key, file in sorted(files.items()))
    message = f"-prune does not delete what a file in an unreadable format defines: {spared}"
    if len(files) < len(pruned) and contradictions_among(after):  # the servers would refuse the other changes too
        after |= pruned
        message += ". It deletes no other entry either, because these need some of them"
    return f"{message}. Convert or remove the file, or add -force"


def _files(names: Sequence[str]) -> tuple[list[str], dict[str, Skipped]]:
    """Return the files to read, and the skipped files that look like entries."""
    listed = [one for name in names for one in (files_in(name) if os.path.isdir(name) else [(name, "")])]
    read = dict.fromkeys(name for name, remedy in listed if not remedy)
    paths = set(map(os.path.abspath, read))
    skipped = {
        name: Skipped(f"looks like an entry, but was skipped. {remedy}", unreadable_entries(name, remedy))
        for name, remedy in listed
        if os.path.abspath(name) not in paths
    }
    return list(read), skipped


def _below(value: Any, step: str | int) -> tuple[Any, Any]:
    """Resolve one step of a path in `value`. Return the container and its key, or (None, None)."""
    if isinstance(step, int):
        return (value, step) if isinstance(value, list) and step < len(value) else (None, None)
    blocks = [block for block in (value if isinstance(value, list) else [value]) if isinstance(block, dict)]
    return next(((block, key) for block in blocks for key in block if folded(key) == folded(step)), (None, None))
