"""Configuration entries from files, from a cluster or from a snapshot, for `rostra config` and `rostra intention`."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, NamedTuple

from rostra.cli.api import Client, path
from rostra.cli.command import Call, Flag
from rostra.cli.entry_directories import NO_YAML, files_in, is_yaml
from rostra.cli.errors import Failed, UsageError
from rostra.cli.output import joined, note
from rostra.mesh.entries import EntryKey, decode, key_of, title
from rostra.mesh.fields import ERRORS_MAX, Cursor, Decoder, Json, Path, dotted, folded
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
        "Take over entries of another owner. With -prune, delete even if the directory is empty or an entry"
        " file was skipped.",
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


class Files(NamedTuple):
    """The result of reading configuration entries from files.

    `written` has the valid entries. `faults` has a (location, message) pair for each error. `skipped` has
    a message for each other file of the directories that looks like an entry.
    """

    written: dict[EntryKey, Written]
    faults: list[tuple[str, str]]
    skipped: dict[str, str]

    @property
    def entries(self) -> dict[EntryKey, Json]:
        """Return the entries by key. Raises Failed with all errors, if there are any."""
        if self.faults:
            raise Failed(joined(f"{where}: {what}" for where, what in self.faults))
        return {key: one.entry for key, one in self.written.items()}


def read_files(
    names: Sequence[str], stored: Callable[[Json], Json | None] = lambda _: None, *, warns_of_skipped: bool = True
) -> Files:
    """Read one HCL or JSON entry from each file. Directories are searched recursively, and `-` is stdin.

    `stored` returns the entry that one would replace. It is asked only about entries that are refused if they are new.
    """
    from rostra.agent.config.check_entries import errors_of_new_write, read_entry

    if not names:
        raise UsageError("give the files that hold the entries, or their directory")
    read, skipped = _files(names)
    found = Files({}, [], skipped)
    for name, message in skipped.items() if warns_of_skipped else ():
        note(f"Warning: {name} {message}")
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
            note(f'Warning: {one.where(field)}: unknown field "{dotted(field)}" is empty and was ignored')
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


def applied(
    call: Call, wanted: dict[EntryKey, Json], present: dict[EntryKey, Json], skipped: Collection[str] = ()
) -> dict[EntryKey, Json]:
    """Return the configuration entries that would exist after `config apply`.

    `wanted` has the entries from the files, and `present` has those in the cluster. The flags -owner, -prune and -force
    are taken into account. Only -force deletes an entry while there are `skipped` files, which may define it.
    """
    is_directory = len(call.args) == 1 and os.path.isdir(call.args[0])
    owner = call["owner"] or (os.path.basename(os.path.abspath(call.args[0])) if is_directory else "")
    if call["prune"] and not owner:
        raise UsageError("-prune needs an owner whose entries it may delete: give -owner, or a single directory")
    if not call["force"]:
        if not wanted:
            raise Failed(
                f"{', '.join(call.args)}: no file ends in .hcl or .json; to delete all of this owner's entries,"
                " use -prune -force"
            )
        for entry in (present[key] for key in wanted if owner and key in present):
            if owner_of(entry) not in ("", owner):
                raise Failed(
                    f'{title(entry)} belongs to "{owner_of(entry)}": give that as -owner, or take it over with -force'
                )
    after = {key: entry for key, entry in present.items() if not call["prune"] or owner_of(entry) != owner}
    if skipped and not call["force"] and (deleted := present.keys() - after.keys() - wanted.keys()):
        raise Failed(
            f"Nothing was changed: -prune would delete {', '.join(sorted(map('/'.join, deleted)))}, which a skipped"
            f" file may define ({', '.join(skipped)}). Correct or remove that file, or add -force"
        )
    for key, entry in wanted.items():
        entry_owner = owner or owner_of(present.get(key, {}))
        after[key] = (
            entry | {"Meta": dict(sorted((entry.get("Meta", {}) | {OWNER: entry_owner}).items()))}
            if entry_owner
            else entry
        )
        if entry_owner != owner and after[key] != present[key]:
            note(
                f'Warning: {title(entry)} belongs to "{entry_owner}", whose next apply may undo this change:'
                " if that is you, give it as -owner"
            )
    return after


def _files(names: Sequence[str]) -> tuple[list[str], dict[str, str]]:
    """Return the files to read, and a message for each skipped file that looks like an entry."""
    listed = [one for name in names for one in (files_in(name) if os.path.isdir(name) else [(name, "")])]
    read = dict.fromkeys(name for name, remedy in listed if not remedy)
    paths = set(map(os.path.abspath, read))
    skipped = {
        name: f"looks like an entry, but was skipped. {remedy}"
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
