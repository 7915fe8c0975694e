"""Configuration entries from files, from a cluster or from a snapshot, for `rostra config` and `rostra intention`."""

import os
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from rostra.cli.api import Client, path
from rostra.cli.command import Call
from rostra.cli.entry_directories import NO_YAML, Listing, is_yaml, list_directory
from rostra.cli.errors import Failed, UsageError
from rostra.cli.output import joined, warn
from rostra.mesh.entries import EntryKey, decode, key_of, title
from rostra.mesh.fields import ERRORS_MAX, Cursor, Decoder, Json, Path, dotted, folded
from rostra.mesh.kinds.intentions import SOURCE
from rostra.runtime.parsing.hcl import Document, SyntaxProblem, parse_hcl
from rostra.runtime.parsing.inputs import InputError, read_text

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

    `written` has the valid entries. `faults` has a (location, message) pair for each error in a file. `skipped` has
    such a pair for each file that was meant to be an entry, and has another name. `gaps` describes the places where
    files may be missing.
    """

    written: dict[EntryKey, Written]
    faults: list[tuple[str, str]]
    skipped: list[tuple[str, str]]
    gaps: list[str]

    @property
    def entries(self) -> dict[EntryKey, Json]:
        """Return the entries by key. Raises Failed with all errors, if there are any."""
        if errors := self.skipped + self.faults:
            raise Failed(joined(f"{where}: {what}" for where, what in errors))
        return {key: one.entry for key, one in self.written.items()}


def read_files(names: Sequence[str], stored: Callable[[Json], Json | None] = lambda _: None) -> Files:
    """Read one HCL or JSON entry from each file. Directories are searched recursively, and `-` is stdin.

    `stored` returns the entry that one would replace. It is asked only about entries that are refused if they are new.
    """
    from rostra.agent.entries.validation import check_write

    if not names:
        raise UsageError("give the files that hold the entries, or their directory")
    listing = _listing(names)
    found = Files({}, [], [*listing.misnamed.items()], listing.gaps)
    warn(*(f"{name} {message}" for name, message in listing.set_aside.items()))
    for name in listing.read:
        try:
            document = parse_hcl(read_text(name, _FILE_CHARS_MAX), name)
        except InputError as e:
            found.faults.append((e.where, e.reason))
            continue
        except SyntaxProblem as e:
            found.faults.append((f"{e.file}:{e.line}:{e.column}", NO_YAML if is_yaml(name) else e.message))
            continue
        ignored: list[Path] = []
        entry, faults = check_write(document.value, stored, ignored)
        one = Written(entry, document)
        for field in ignored[:ERRORS_MAX]:
            warn(f'{one.where(field)}: unknown field "{dotted(field)}" is empty and was ignored')
        problems = [(one.where(fault.path), str(fault)) for fault in faults]
        problems += [(document.where(block, key), f"{key} is given twice") for block, key in document.repeated]
        if not problems and (first := found.written.setdefault(key_of(entry), one)) is not one:
            problems = [(name, f"{title(entry)} is also defined in {first.document.file}")]
        found.faults.extend(problems)
    return found


def read_single(names: list[str], stored: Callable[[Json], Json | None]) -> Json:
    """Read exactly one entry, like `read_files`. Raises UsageError or Failed."""
    entries = list(read_files(names, stored).entries.values())
    if len(entries) != 1:
        raise UsageError("this command takes one file; use `rostra config apply` for several")
    return entries[0]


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
    from rostra.cli.streams import open_seekable
    from rostra.server.backup.verify import look
    from rostra.server.state.mesh.config_entry import all_entries
    from rostra.wire.errors import RostraError

    try:
        with open_seekable(name) as file:
            return all_entries(look(file).tables)
    except (OSError, RostraError) as e:
        raise Failed(f"{name}: {getattr(e, 'strerror', None) or e}") from None


def no_entries(call: Call) -> str:
    return f"{', '.join(call.args)}: no file ends in .hcl or .json"


def _listing(names: Sequence[str]) -> Listing:
    """List these files and directories together. A file that is given by name is read, whatever its name."""
    parts = [list_directory(name) if os.path.isdir(name) else Listing([name], {}, {}, []) for name in names]
    read = list(dict.fromkeys(name for part in parts for name in part.read))
    paths = set(map(os.path.abspath, read))

    def unread(groups: Iterable[dict[str, str]]) -> dict[str, str]:
        return {name: text for group in groups for name, text in group.items() if os.path.abspath(name) not in paths}

    gaps = [gap for part in parts for gap in part.gaps]
    return Listing(read, unread(part.misnamed for part in parts), unread(part.set_aside for part in parts), gaps)


def _below(value: Any, step: str | int) -> tuple[Any, Any]:
    """Resolve one step of a path in `value`. Return the container and its key, or (None, None)."""
    if isinstance(step, int):
        return (value, step) if isinstance(value, list) and step < len(value) else (None, None)
    blocks = [block for block in (value if isinstance(value, list) else [value]) if isinstance(block, dict)]
    return next(((block, key) for block in blocks for key in block if folded(key) == folded(step)), (None, None))
