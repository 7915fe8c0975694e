"""Generate docs/reference/cli.md from the CLI's commands. `make docs` writes it, and a test compares it."""

from __future__ import annotations

import re
import textwrap
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from rostra.cli.command import AGENT_FLAGS, FORMAT, SERVER_FLAGS, Command, Flag
from rostra.cli.help import description, example_lines, in_order, paragraphs, synopsis
from rostra.cli.main import GROUPS, commands_of

PAGE = Path(__file__).parents[2] / "docs/reference/cli.md"
_INTRODUCTION = """# CLI reference

<!-- `make docs` generates this page from the commands in cli/. Edit their help texts, not this file. -->

This page lists every `rostra` command. `rostra COMMAND -h` prints the same information. The
[CLI conventions](cli-conventions.md) describe flag placement, JSON output, exit statuses and input files.

Options that many commands share are described once. A command takes those that its line "Also" links to."""
_HTTP = "[HTTP options](#http-options)"
_SHARED = {"agent": [_HTTP], "server": [_HTTP, "[query options](#query-options)"]}
#: A flag that so many subcommands of one command have is described once, above them.
_SHARED_BY_MIN = 3


def page() -> str:
    """Return the whole page."""
    parts = [_INTRODUCTION, "## Commands"]
    for heading, nouns in GROUPS.items():
        parts.append(_table((heading, "Purpose"), [(f"[{noun}](#{noun})", text) for noun, text in nouns.items()]))
    parts += ["## HTTP options", _flags(AGENT_FLAGS)]
    parts += ["## Query options", _flags(SERVER_FLAGS)]
    parts += ["## Output format", _flags([FORMAT])]
    for nouns in GROUPS.values():
        for noun, summary in nouns.items():
            parts += _noun(noun, summary)
    return "\n\n".join(parts) + "\n"


def _noun(noun: str, summary: str) -> Iterator[str]:
    commands = commands_of(noun)
    yield f"## {noun}"
    anchors = {FORMAT: "output-format"}
    if "" not in commands:
        yield _prose(f"{summary}.")
        if shared := _shared_flags(commands.values()):
            yield from ("Several subcommands take these options:", _flags(shared))
            anchors |= dict.fromkeys(shared, noun)
    for name, command in sorted(commands.items()):
        if name:
            yield f"### {noun} {name}"
        yield from _command(command, anchors)


def _shared_flags(commands: Iterable[Command]) -> list[Flag]:
    """Return the flags that many of the commands have, with only the most common meaning of each name."""
    uses = Counter(flag for command in commands for flag in command.flags if flag != FORMAT)
    by_name: dict[str, Flag] = {}
    for flag, count in uses.most_common():
        if count >= _SHARED_BY_MIN:
            by_name.setdefault(flag.name, flag)
    return list(by_name.values())


def _command(command: Command, anchors: dict[Flag, str]) -> Iterator[str]:
    """Yield a command's paragraphs. The flags in `anchors` become links to the sections that describe them."""
    yield _prose(command.summary.removesuffix(".") + ".")
    if command.program_help is None:
        yield _code(f"rostra {command.usage}")
    elif command.usage.startswith(("server ", "connect proxies ")):
        yield from (_code(f"rostra {command.usage}"), "Takes the options of [agent](#agent).")
    else:
        yield _code(command.program_help().strip())
    yield from (_code(text) if "\n" in text else _prose(text) for text in paragraphs(command))
    if own := [flag for flag in command.flags if flag not in anchors]:
        yield _flags(own)
    links = [f"[`-{flag.name}`](#{anchors[flag]})" for flag in in_order(command.flags) if flag in anchors]
    if command.http_flags:
        links += _SHARED[command.http_flags]
    if links:
        yield f"Also: {', '.join(links)}."
    if command.example:
        yield from ("Example:", _code("\n".join(example_lines(command))))


def _flags(flags: Sequence[Flag]) -> str:
    return "\n".join(f"- `{synopsis(flag)}`: {_escaped(description(flag))}" for flag in in_order(flags))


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
