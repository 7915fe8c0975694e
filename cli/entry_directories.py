"""Lists the files of a directory of configuration entries, and tells which of the skipped ones look like entries.

A skipped entry fails `intention lint` and stops `-prune`, so a file that only mentions a kind must not count.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import suppress

from rostra.cli.errors import Failed
from rostra.mesh.entries import KINDS
from rostra.runtime.parsing.hcl import SyntaxProblem, parse_hcl
from rostra.runtime.parsing.inputs import InputError, decode_text

NO_YAML = "YAML and Kubernetes resources are not supported: write the entry in HCL or JSON"
_RENAME = "Its name must end in .hcl or .json, in lower case, and must not begin with a dot"
_MOVE = "Move it out of the directory whose name begins with a dot"
_SUFFIXES = (".hcl", ".json")
_BYTES_MAX = 1 << 20
#: These are never searched. Kubernetes keeps the files of a volume in `..data`, and links to them.
_TOOL_DIRECTORY = re.compile(r"\.(\..*|git|hg|svn|jj|terraform|venv|tox|history|snapshots?|.*cache)")
_BACKUP_OR_DOCUMENT = re.compile(r"(?i)^readme|[~#]$|\.(sw[a-p]|bak|backup|old|orig|rej|save|md|rst|adoc)$")
_KIND = re.compile(r"""(?i)\bkind["']?[ \t]*[:=][ \t]*["']?([a-z-]+)""")
_TOP_LEVEL_KIND = re.compile(r"""(?im)^(?:- )?["']?kind["']?[ \t]*[:=][ \t]*["']?([a-z-]+)""")
_FOREIGN_RESOURCE = re.compile(r"(?m)^apiVersion:(?!.*consul)")


def files_in(top: str) -> Iterator[tuple[str, str]]:
    """Yield each file below `top` that is to be read, with "", and each skipped entry, with a remedy. Raises Failed."""

    def fail(error: OSError) -> None:
        raise Failed(f"{error.filename}: {error.strerror}")  # else -prune would delete what is in there

    for directory, below, files in os.walk(top, onerror=fail, followlinks=True):
        read = {file for file in files if file.endswith(_SUFFIXES) and file[0] != "."}
        for file in sorted(files):
            name = os.path.join(directory, file)
            is_template_or_copy = os.path.splitext(file)[0] in read
            if file in read:
                yield name, ""
            elif not is_template_or_copy and _looks_like_entry(name):
                yield name, NO_YAML if is_yaml(name) else _RENAME
        for hidden in sorted(one for one in below if one[0] == "." and not _TOOL_DIRECTORY.fullmatch(one)):
            yield from ((name, _MOVE) for name in _hidden_entries(os.path.join(directory, hidden)))
        below[:] = sorted(one for one in below if one[0] != ".")


def is_yaml(name: str) -> bool:
    return name.lower().endswith((".yaml", ".yml"))


def _hidden_entries(top: str) -> Iterator[str]:
    for directory, below, files in os.walk(top):
        below[:] = sorted(one for one in below if not _TOOL_DIRECTORY.fullmatch(one))
        yield from filter(_looks_like_entry, (os.path.join(directory, file) for file in sorted(files)))


def _looks_like_entry(name: str) -> bool:
    """Return whether a file's own kind is that of an entry, in any spelling."""
    file = os.path.basename(name)
    if _BACKUP_OR_DOCUMENT.search(file) or not os.path.isfile(name):
        return False
    try:
        with open(name, "rb") as opened:
            data = opened.read(_BYTES_MAX)
    except OSError:
        return file[0] != "." and file.lower().endswith(_SUFFIXES)
    text = data.decode("latin-1")
    with suppress(InputError):
        text = decode_text(data)
    return _has_entry_kind(_KIND.findall(text)) and _has_entry_kind(_own_kinds(file, text))


def _has_entry_kind(kinds: list[str]) -> bool:
    known = {kind.replace("-", "") for kind in KINDS}
    return any(kind.lower().replace("-", "") in known for kind in kinds)


def _own_kinds(file: str, text: str) -> list[str]:
    """Return the kinds at the top level of HCL, JSON or YAML, or anywhere in a template of HCL or JSON."""
    if text.startswith("#!"):
        return []
    with suppress(SyntaxProblem):
        return [str(value) for key, value in parse_hcl(text, file).value.items() if key.lower() == "kind"]
    if any(suffix in file.lower() for suffix in _SUFFIXES):
        return _KIND.findall(text)
    documents = (one for one in text.split("\n---") if not _FOREIGN_RESOURCE.search(one))
    return [kind for one in documents for kind in _TOP_LEVEL_KIND.findall(one)]
