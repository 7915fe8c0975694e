"""Lists the files of a directory of configuration entries, and tells which of the skipped ones look like entries.

Most such files were set aside on purpose, and only get a warning. An entry in a format that Rostra cannot read was
meant to apply. It fails `intention lint`, and `-prune` does not delete the entry of that name.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import suppress

from rostra.cli.errors import Failed
from rostra.mesh.entries import KINDS, EntryKey
from rostra.runtime.parsing.hcl import SyntaxProblem, parse_hcl
from rostra.runtime.parsing.inputs import InputError, decode_text

NO_YAML = "YAML and Kubernetes resources are not supported: write the entry in HCL or JSON"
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
_OTHER_FORMATS = (".yaml", ".yml", ".toml")
_SET_ASIDE = re.compile(r"(?i)\.(example|sample|disabled|template|tmpl|tpl|j2)\.")
_NAME = r"""["']?name["']?[ \t]*[:=][ \t]*["']?([^\s"',}]+)"""
_TOP_LEVEL_NAME = re.compile(f"(?im)^{_NAME}")
_NESTED_NAME = re.compile(rf"(?<![\w./-]){_NAME}")
#: A Kubernetes resource has its name in `metadata`, and intentions have theirs in `destination`.
_NAMING_BLOCK = re.compile(r"(?m)^( *)(metadata|destination):(.*(?:\n(?:\1 .*| *#.*| *$))*)")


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
                yield name, _remedy(name)
        for hidden in sorted(one for one in below if one[0] == "." and not _TOOL_DIRECTORY.fullmatch(one)):
            yield from ((name, _MOVE) for name in _hidden_entries(os.path.join(directory, hidden)))
        below[:] = sorted(one for one in below if one[0] != ".")


def _remedy(name: str) -> str:
    if is_yaml(name):
        return NO_YAML
    return _NO_TOML if name.lower().endswith(".toml") else _RENAME


def is_yaml(name: str) -> bool:
    return name.lower().endswith((".yaml", ".yml"))


def unreadable_entries(name: str, remedy: str) -> set[EntryKey]:
    """Return the entries that a skipped file defines in a format that Rostra cannot read, with names in lower case.

    The arguments are a result of `files_in`. The name "" stands for an entry whose name cannot be found.
    """
    file = os.path.basename(name)
    if remedy == _MOVE or file[0] == "." or _SET_ASIDE.search(file) or not file.lower().endswith(_OTHER_FORMATS):
        return set()
    text = _text_of(name).replace("\r", "")
    with suppress(SyntaxProblem):  # JSON is also YAML
        fields = {key.lower(): value for key, value in parse_hcl(text, file).value.items()}
        text = f"kind: {fields.get('kind', '')}\nname: {fields.get('name', '')}"
    return {
        (kind, entry_name.lower())
        for document in _documents(text)
        for kind in _entry_kinds(_TOP_LEVEL_KIND.findall(document))
        for entry_name in _names_in(document) or [""]
    }


def _documents(text: str) -> Iterator[str]:
    """Yield the documents of a YAML file, and the items of those that are lists."""
    for document in re.split(r"(?m)^---.*", text):
        if re.search(r"(?m)^[^-\s#]", document):
            yield "" if _FOREIGN_RESOURCE.search(document) else document
        else:
            yield from (item.replace("\n  ", "\n") for item in re.split(r"(?m)^- ", document))


def _names_in(document: str) -> list[str]:
    blocks = {key: _NESTED_NAME.findall(block) for _, key, block in _NAMING_BLOCK.findall(document)}
    return _TOP_LEVEL_NAME.findall(document) or blocks.get("destination") or blocks.get("metadata", [])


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
        data = opened.read(_BYTES_MAX)
    with suppress(InputError):
        return decode_text(data)
    return data.decode("latin-1")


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
