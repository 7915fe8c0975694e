"""The source avoids the parts of Python's library that misbehave, or that the Python of a release lacks."""

import ast
import functools
import importlib
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
#: The contents of these modules depend on the headers with which Python was built.
SYSTEM_MODULES = ("errno", "fcntl", "mmap", "os", "resource", "select", "signal", "socket", "ssl", "time")
#: Their users ask `hasattr` first.
GUARDED = {"os.memfd_create", "os.pidfd_open"}


@functools.cache
def sources():
    parts = [part for part in (ROOT / "src/rostra").iterdir() if part.is_dir()]
    return {str(file.relative_to(part.parent)): file.read_text() for part in parts for file in part.rglob("*.py")}


@pytest.mark.parametrize(
    ("call", "instead"),
    [
        (r"asyncio\.shield\(", "`shield` of runtime/concurrency/tasks.py, which logs no error of the future"),
        (r"_unix_server\(", "`create_server` or `start_server` with `sock=`, which never touch the socket's path"),
        (r"\bsetsid=", "`start_new_session` of subprocess, which every build has"),
    ],
    ids=["shield", "unix_server", "setsid"],
)
def test_no_module_calls(call, instead):
    assert not [name for name, source in sources().items() if re.search(call, source)], f"use {instead}"


def test_this_python_has_every_system_call_and_constant_that_the_source_names():
    modules = {name: importlib.import_module(name) for name in SYSTEM_MODULES}

    def is_missing(module, name):
        return module in modules and not hasattr(modules[module], name) and f"{module}.{name}" not in GUARDED

    missing = []
    for file, source in sources().items():
        imported = set(re.findall(r"^ *import (\w+)$", source, re.MULTILINE)) & modules.keys()
        named = (one for module in imported for one in re.findall(rf"({module})\.(\w+)", source))
        if any(is_missing(*one) for one in named):  # parsing is slow, but tells code from comments
            missing += [
                f"{file}: {ast.unparse(node)}"
                for node in ast.walk(ast.parse(source))
                if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name)
                if node.value.id in imported and is_missing(node.value.id, node.attr)
            ]
    assert missing == []
