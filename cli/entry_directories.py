"""Lists the files of a directory of configuration entries, and tells which of the skipped ones look like entries.

Such a file is an error, unless its name sets it aside: it is hidden, or has a suffix such as `.disabled`.
"""

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from rostra.cli.errors import Failed
from rostra.mesh.entries import KINDS
from rostra.runtime.parsing.hcl import SyntaxProblem, parse_hcl
from rostra.runtime.parsing.inputs import decode_lossily

NO_YAML = "YAML and Kubernetes resources are not supported: write the entry in HCL or JSON"
_SKIPPED = "looks like an entry, but was skipped"
_RENAME = "To be applied, its name must end in .hcl or .json, in lower case, and must not begin with a dot"
_NO_TOML = "TOML is not supported: write the entry in HCL or JSON"
_MOVE = "Move it out of the directory whose name begins with a dot"
_SUFFIXES = (".hcl", ".json")
_BYTES_MAX = 1 << 20
#: These are never searched. Kubernetes keeps the files of a volume in `..data`, and links to them.
_TOOL_DIRECTORY = re.compile(r"\.(\..*|git|hg|svn|jj|terraform|venv|tox|history|snapshots?|.*cache)")
_BACKUP_OR_DOCUMENT = re.compile(r"(?i)^readme|[~#]$|\.(sw[a-p]|bak|backup|old|orig|rej|save|md|rst|adoc)$")
_KIND = re.compile(r"""(?i)\bkind["']?[ \t]*[:=][ \t]*["']?([a-z-]+)""")
_TOP_LEVEL_KIND = re.compile(r"""(?im)^(?:- )?["']?kind["']?[ \t]*[:=][ \t]*["']?([a-z-]+)""")
_FOREIGN_RESOURCE = re.compile(r"(?m)^apiVersion:(?!.*consul)")
#: The words that set a file aside, or mark it as a template. A number is a date or a version, as in `db.hcl.1`.
_ASIDE_WORDS = (
    "disabled?|off|inactive|ignored?|skip|unused|deprecated|retired|removed|deleted|archived?|draft|old|bak|backup|orig"
    "|tmp|dpkg|rpmnew|rpmsave|example|sample|dist|template|tmpl|tpl|ctmpl|gotmpl|tftpl|j2|jinja2?|erb|in"
)
_SET_ASIDE = re.compile(rf"(?i)(\.|\.(hcl|json|ya?ml|toml)[_-])(({_ASIDE_WORDS})(?![a-z])|[0-9][0-9._-]*$)")


class Listing(NamedTuple):
    """The files to `read`, and a message for each other file that looks like an entry.

    `gaps` describes the places where files may be missing, such as a volume that is not mounted.
    """

    read: list[str]
    misnamed: dict[str, str]
    set_aside: dict[str, str]
    gaps: list[str]


def list_directory(top: str) -> Listing:
    """List the files below `top`. Raises Failed."""

    def fail(error: OSError) -> None:
        raise Failed(f"{error.filename}: {error.strerror}")  # else -prune would delete what is in there

    found = Listing([], {}, {}, [])
    for directory, below, files in os.walk(top, onerror=fail, followlinks=True):
        if not below and not files and directory != top:
            found.gaps.append(f"the directory {directory} is empty")
        read = {file for file in files if file.endswith(_SUFFIXES) and file[0] != "."}
        for file in sorted(files):
            name = os.path.join(directory, file)
            is_template_or_copy = os.path.splitext(file)[0] in read
            if file in read:
                found.read.append(name)
            elif not os.path.exists(name) and not _is_set_aside(file):
                found.gaps.append(f"the link {name} is broken")
            elif not is_template_or_copy and _looks_like_entry(name):
                if _is_set_aside(file):
                    found.set_aside[name] = f"{_SKIPPED}. {_remedy(name)}"
                else:
                    found.misnamed[name] = f"{_SKIPPED}. {_remedy(name)}. To set it aside, add .disabled to its name"
        for hidden in sorted(one for one in below if one[0] == "." and not _TOOL_DIRECTORY.fullmatch(one)):
            entries = _hidden_entries(os.path.join(directory, hidden))
            found.set_aside.update(dict.fromkeys(entries, f"{_SKIPPED}. {_MOVE}"))
        below[:] = sorted(one for one in below if one[0] != ".")
    if not found.read:
        found.gaps.append(f"no file in {top} ends in .hcl or .json")
    return found


def _is_set_aside(file: str) -> bool:
    return file[0] == "." or bool(_SET_ASIDE.search(file))


def _remedy(name: str) -> str:
    if is_yaml(name):
        return NO_YAML
    return _NO_TOML if name.lower().endswith(".toml") else _RENAME


def is_yaml(name: str) -> bool:
    return name.lower().endswith((".yaml", ".yml"))


def _documents(text: str) -> Iterator[str]:
    """Yield the documents of a YAML file, and the items of those that are lists."""
    for document in re.split(r"(?m)^---.*", text):
        if re.search(r"(?m)^[^-\s#]", document):
            yield "" if _FOREIGN_RESOURCE.search(document) else document
        else:
            yield from (item.replace("\n  ", "\n") for item in re.split(r"(?m)^- ", document))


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
        text = _text_of(name)
    except OSError:
        return file[0] != "." and file.lower().endswith(_SUFFIXES)
    return bool(_entry_kinds(_KIND.findall(text)) and _entry_kinds(_own_kinds(file, text)))


def _text_of(name: str) -> str:
    with open(name, "rb") as opened:
        return decode_lossily(opened.read(_BYTES_MAX))


def _entry_kinds(words: list[str]) -> list[str]:
    """Return the kinds of entry that these words name, in any spelling."""
    folded = {word.lower().replace("-", "") for word in words}
    return [kind for kind in KINDS if kind.replace("-", "") in folded]


def _own_kinds(file: str, text: str) -> list[str]:
    """Return the kinds at the top level of HCL, JSON or YAML, or anywhere in a template of HCL or JSON."""
    if text.startswith("#!"):
        return []
    with suppress(SyntaxProblem):
        return [str(value) for key, value in parse_hcl(text, file).value.items() if key.lower() == "kind"]
    if any(suffix in file.lower() for suffix in _SUFFIXES):
        return _KIND.findall(text)
    return [kind for one in _documents(text) for kind in _TOP_LEVEL_KIND.findall(one)]
