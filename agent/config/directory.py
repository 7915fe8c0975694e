"""Select the files to read from a configuration directory.

An entry that is named like a configuration file but is unreadable is an error, because it may be the one that enables
ACLs. Other skipped entries are listed in a warning, except for hidden files and editor backups.
"""

from __future__ import annotations

import os
import stat

from rostra.agent.config.problems import LoadState, is_hidden_or_backup
from rostra.wire.values.text import some_of

SUFFIXES = (".hcl", ".json")
#: How many skipped entries one warning names.
NAMED_MAX = 20


def files_in(found: LoadState, directory: str, *, has_format: bool) -> list[str]:
    """Return the files to read, sorted by name. With `-config-format` they need no suffix, as in Consul."""
    found.watch(directory)
    try:
        names = sorted(os.listdir(directory))
    except OSError as e:
        cannot_read(found, "directory", directory, why_not(directory, e))
        return []
    files = []
    skipped = []
    for name in names:
        path = os.path.join(directory, name)
        has_suffix = name.endswith(SUFFIXES)
        if name.startswith(".#") or (not has_suffix and is_hidden_or_backup(name)):
            continue  # `.#a.hcl` is the lock of Emacs, a link that leads nowhere
        if has_suffix and _is_masked(path):
            continue
        if has_suffix or (has_format and not os.path.isdir(path)):
            if reason := _why_no_file(path):
                cannot_read(found, "file", path, reason)
            else:
                files.append(path)
        elif name.lower().rstrip().endswith(SUFFIXES):
            found.exposure(path, "", "skipped: the name must end in .hcl or .json, in lower case")
        elif not _is_from_init(path):
            skipped.append(f"{name}/" if os.path.isdir(path) else name)
    if skipped:
        found.warnings.append(
            f"{directory}: skipped, because only files named *.hcl and *.json are read: {some_of(skipped, NAMED_MAX)}"
        )
    return files


def _is_from_init(path: str) -> bool:
    """Return whether `path` is a recovery key or a data directory.

    `rostra init` may create both inside the configuration directory, so they are skipped without a warning.
    """
    is_data_directory = any(os.path.exists(os.path.join(path, own)) for own in ("node-id", "founding.key"))
    return is_data_directory or os.path.basename(path) == "recovery.key"


def cannot_read(found: LoadState, what: str, path: str, reason: str) -> None:
    found.is_incomplete = True
    found.problem("", "", f"cannot read the configuration {what} {path}: {reason}")


def why_not(path: str, error: OSError) -> str:
    """Describe why `path` cannot be read.

    For a symbolic link, name its target: `ls` shows that the link exists, so "No such file" alone would mislead.
    """
    try:
        return f"it is a link to {os.readlink(path)}: {error.strerror}"
    except OSError:
        return str(error.strerror)


def _is_masked(path: str) -> bool:
    """Return whether /dev/null is linked or mounted at `path`, the usual way to disable a packaged file."""
    try:
        return os.path.samefile(path, os.devnull)
    except OSError:
        return False


def _why_no_file(path: str) -> str:
    try:
        mode = os.stat(path).st_mode
    except OSError as e:
        return why_not(path, e)
    if stat.S_ISDIR(mode):
        return "it is a directory; put the file in its place, or rename it"
    return "" if stat.S_ISREG(mode) else "it is not a regular file"
