"""Unpack wheels into a virtual environment, which takes a fraction of pip's time.

`make wheelhouse` compiles the archive's bytecode from files that it has unpacked with this module.
"""

from __future__ import annotations

import configparser
import os
import re
from pathlib import Path
from typing import IO
from zipfile import ZipFile

#: The archive's member with the compiled modules of its wheels: a zip file with paths as in site-packages.
BYTECODE = "BYTECODE"
_SCRIPT = "#!{python}\nimport sys\nfrom {module} import {name}\nsys.exit({function}())\n"


def unpack(wheel: Path | IO[bytes], environment: Path, packages: Path) -> None:
    """Install a wheel's files and commands. Raises ValueError for an unsafe path, and BadZipFile or OSError."""
    python = environment / "bin/python"
    data_directories = {"scripts": python.parent, "data": environment, "headers": environment / "include"}
    with ZipFile(wheel) as files:
        for member in files.infolist():
            if member.is_dir():
                continue
            parts = member.filename.split("/")
            if ".." in parts or "" in parts:
                raise ValueError(f"a wheel has the unsafe path {member.filename}")
            root = packages
            if parts[0].endswith(".data"):
                root = data_directories.get(parts[1], packages)
                parts = parts[2:]
            content = files.read(member)
            is_command = root == python.parent
            if is_command and content.startswith(b"#!python"):
                content = b"#!" + bytes(python) + b"\n" + content.partition(b"\n")[2]
            path = root.joinpath(*parts)
            _write(path, content, is_executable=is_command or bool(member.external_attr >> 16 & 0o111))
            # Bytecode is valid for one modification time of its source. This time depends only on the content.
            modified = member.CRC >> 2
            os.utime(path, (modified, modified))
            if re.fullmatch(r"[^/]+\.dist-info/entry_points\.txt", member.filename):
                _write_commands(content.decode(), python)


def _write_commands(entry_points: str, python: Path) -> None:
    parser = configparser.ConfigParser(delimiters=("=",), interpolation=None)
    parser.optionxform = str
    parser.read_string(entry_points)
    for command, target in parser.items("console_scripts") if parser.has_section("console_scripts") else ():
        module, function = re.findall(r"[\w.]+", target)[:2]
        script = _SCRIPT.format(python=python, module=module, name=function.partition(".")[0], function=function)
        _write(python.with_name(command), script.encode(), is_executable=True)


def _write(path: Path, content: bytes, *, is_executable: bool) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    if is_executable:
        path.chmod(0o755)
