"""Only the replay rules ask for a feature level that every supported node has.

After a raise of `OLDEST_LEVEL`, the failures list the code that can be deleted.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import rostra
from rostra.server.state.key_value.txn import LOOKS
from rostra.server.state.tables import Tables
from rostra.wire.feature_level import LEVEL, OLDEST_LEVEL, newer_fields

EXEMPT = {"server/state/replay_rules.py", "wire/feature_level.py"}
#: What a site announces to linked sites of 0.7.0, not a test of the level.
ANNOUNCED = "_LINKS_CHANGED_LEVEL"
A_LEVEL = re.compile(r"(level|in_force)\W*$|level_in\(|\.get\('level'", re.IGNORECASE)
A_CONSTANT = re.compile(r"(^|_)(LEVEL|SINCE)(_|$)")


def is_old(node: ast.expr | None) -> bool:
    """Return whether this is the number of a feature level up to the oldest supported one, or a `range` of such."""
    if isinstance(node, ast.Call) and ast.unparse(node.func) == "range":
        return is_old(node.args[-1])
    return isinstance(node, ast.Constant) and type(node.value) is int and 1 < node.value <= OLDEST_LEVEL


def old_levels_in(source: str) -> Iterator[int]:
    """Yield the lines that compare a feature level with an old one, or give an old one a name."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Compare):
            sides = [node.left, *node.comparators]
            if any(map(is_old, sides)) and any(A_LEVEL.search(ast.unparse(side)) for side in sides):
                yield node.lineno
        elif isinstance(node, ast.Assign | ast.AnnAssign) and is_old(node.value):
            target = node.targets[0] if isinstance(node, ast.Assign) else node.target
            if A_CONSTANT.search(name := ast.unparse(target)) and name != ANNOUNCED:
                yield node.lineno


@pytest.mark.parametrize(
    "line",
    ["tables.level < {}", "{} <= node.level.in_force", 'hello.get("level") in range({})', "WORD_LEVEL = {}"],
)
def test_only_an_old_level_is_found(line: str) -> None:
    assert list(old_levels_in(line.format(OLDEST_LEVEL))) == [1]
    assert not list(old_levels_in(line.format(LEVEL + 1)))


def test_source_asks_for_no_old_level() -> None:
    root = Path(rostra.__file__).parent
    paths = [path for package in root.iterdir() if package.is_dir() for path in package.rglob("*.py")]
    sources = {path.relative_to(root).as_posix(): path.read_text() for path in paths}
    assert sources.keys() >= EXEMPT

    found = [
        f"{name}:{line}"
        for name, source in sources.items()
        if name not in EXEMPT and re.search(r"[lL]evel|LEVEL|SINCE", source)
        for line in old_levels_in(source)
    ]

    assert not found, "delete these tests of the level, or move them to server/state/replay_rules.py"


def test_commands_declare_no_old_level() -> None:
    found = [
        f"{command.__name__}.{name}"
        for command in (*Tables.commands, *LOOKS)
        for name, level in {"since": getattr(command, "since", None), **newer_fields(command)}.items()
        if level is not None and level <= OLDEST_LEVEL
    ]

    assert not found
