"""Every value in a command that a message suggests is quoted by one function, so pasting it runs nothing else."""

import ast
import re
import subprocess
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rostra.wire.values.shell import shell_words

ROOT = Path(__file__).parents[2]
TREES = ("acl", "agent", "cli", "connect", "connect_proxy", "dns", "mesh", "runtime", "server", "wire")
#: A command, up to its closing backtick or the end of its clause. NUL stands for a value.
COMMAND = re.compile(
    r"(?:\brostra (?!link proof)[a-z\0][^`;:\n]*?|\b(?:chmod|chown|kill|ss|systemctl|journalctl|pip install) [^`;\n]*?)"
    r"(?=[`;\n]|[,.:] | on | or | and |$)"
)
#: Values that are process IDs, or parts of the command itself from constants of the source.
OWN_TEXT = re.compile(
    r"_EXAMPLES|_SCRIPTS|PACKAGES|\bpids?\b|usage$|^noun\.|^(command|words|line|role|closed|verb|noun|example)$"
)
#: Files in which `name` is that of a subcommand.
USAGE_FILES = ("session.py", "mesh_flows.py", "proxy.py", "main.py", "help.py", "command.py", "completion.py")


def unquoted_values(path):
    """Yield each expression that an f-string of this file puts into a command without `shell_words`."""
    for node in ast.walk(ast.parse(path.read_text())):
        if not isinstance(node, ast.JoinedStr):
            continue
        values = [one.value for one in node.values if isinstance(one, ast.FormattedValue)]
        text = "".join(one.value.replace("\0", "") if isinstance(one, ast.Constant) else "\0" for one in node.values)
        spans = [match.span() for match in COMMAND.finditer(text)]
        spans += [match.span() for match in re.finditer(r"-identity[ =]\0:\0", text)]
        for value, position in zip(values, (i for i, char in enumerate(text) if char == "\0"), strict=True):
            source = ast.unparse(value)
            is_own = OWN_TEXT.search(source) or (source == "name" and path.name in USAGE_FILES)
            if any(a <= position < b for a, b in spans) and not source.startswith("shell_words(") and not is_own:
                yield value


@pytest.mark.slow
def test_every_value_in_a_suggested_command_is_quoted():
    paths = [path for tree in TREES for path in (ROOT / tree).rglob("*.py")]
    found = [f"{path}:{value.lineno}: {ast.unparse(value)}" for path in paths for value in unquoted_values(path)]
    quoting = [path.name for path in paths if re.search(r"shlex\.(join|quote)", path.read_text())]
    assert found == []
    assert quoting == ["shell.py"]


def test_unquoted_value_is_found(tmp_path):
    (tmp_path / "a.py").write_text('f"{a} failed: run `rostra maint -service={b} {shell_words(c)}`, then {d}"')
    assert [value.id for value in unquoted_values(tmp_path / "a.py")] == ["b"]


@settings(max_examples=25)
@given(st.lists(st.text("ab $`'\"\\;|&()*?~#!\n", max_size=8), min_size=1, max_size=4))
def test_shell_reads_the_words_unchanged(words):
    printed = subprocess.run(["sh", "-c", f"printf '%s\\0' {shell_words(*words)}"], capture_output=True, text=True)
    assert printed.stdout.split("\0")[:-1] == words
