"""Generate docs/reference/cli.md from the CLI's commands. `make docs` writes it, and a test compares it."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator, Sequence
from pathlib import Path

from rostra.cli.command import AGENT_FLAGS, SERVER_FLAGS, Command, Flag
from rostra.cli.help import description, example_lines, in_order, paragraphs, synopsis
from rostra.cli.main import GROUPS, commands_of

PAGE = Path(__file__).parents[2] / "docs/reference/cli.md"
_INTRODUCTION = """# CLI reference

<!-- `make docs` generates this page from the commands in cli/. Edit their help texts, not this file. -->

This page lists every `rostra` command. `rostra COMMAND -h` prints the same information. The
[CLI conventions](cli-conventions.md) describe flag placement, JSON output, exit statuses and input files."""
_SHARED = {
    "agent": "Also takes the [HTTP options](#http-options).",
    "server": "Also takes the [HTTP options](#http-options) and the [query options](#query-options).",
}


def page() -> str:
    """Return the whole page."""
    parts = [_INTRODUCTION, "## Commands"]
    for heading, nouns in GROUPS.items():
        parts.append(_table((heading, "Purpose"), [(f"[{noun}](#{noun})", text) for noun, text in nouns.items()]))
    parts += ["## HTTP options", "A command takes these options if its section says so.", _flags(AGENT_FLAGS)]
    parts += ["## Query options", "A command takes these too if its section says so.", _flags(SERVER_FLAGS)]
    for nouns in GROUPS.values():
        for noun, summary in nouns.items():
            commands = commands_of(noun)
            parts += [f"## {noun}", *([] if "" in commands else [_prose(f"{summary}.")])]
            for name, command in sorted(commands.items()):
                parts += [*([f"### {noun} {name}"] if name else []), *_command(command)]
    return "\n\n".join(parts) + "\n"


def _command(command: Command) -> Iterator[str]:
    yield _prose(command.summary.removesuffix(".") + ".")
    if command.program_help is None:
        yield _code(f"rostra {command.usage}")
    elif command.usage.startswith(("server ", "connect proxies ")):
        yield from (_code(f"rostra {command.usage}"), "Takes the options of [agent](#agent).")
    else:
        yield _code(command.program_help().strip())
    yield from (_code(text) if "\n" in text else _prose(text) for text in paragraphs(command))
    if command.flags:
        yield _flags(command.flags)
    if command.http_flags:
        yield _SHARED[command.http_flags]
    if command.example:
        yield from ("Example:", _code("\n".join(example_lines(command))))


def _flags(flags: Sequence[Flag]) -> str:
    return _table(("Option", "Description"), [(f"`{synopsis(f)}`", _escaped(description(f))) for f in in_order(flags)])


def _table(head: tuple[str, str], rows: list[tuple[str, str]]) -> str:
    lines = [head, ("---", "---"), *rows]
    return "\n".join("| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |" for line in lines)


def _code(text: str) -> str:
    return f"```text\n{text}\n```"


def _prose(text: str) -> str:
    return textwrap.fill(_escaped(text), 120, break_on_hyphens=False, break_long_words=False)


def _escaped(text: str) -> str:
    """Escape what Markdown would interpret, except in code spans."""
    return re.sub(r"(`[^`]*`)|[*<$]", lambda found: found[1] or f"\\{found[0]}", text)


def write() -> None:
    PAGE.write_text(page())
