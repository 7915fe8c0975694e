"""Generate the CLI reference from the commands' help. Only the site has this page: see docs/site/sources.py."""

import re
import textwrap
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Sequence
from itertools import groupby

from rostra.cli.command import AGENT_FLAGS, FORMAT, SERVER_FLAGS, Command, Flag
from rostra.cli.help import description, example_lines, in_order, paragraphs, synopsis
from rostra.cli.main import GROUPS, commands_of

_INTRODUCTION = """# CLI reference

This page lists every `rostra` command. `rostra COMMAND -h` prints the same information, and an example. The
[CLI conventions](cli-conventions.md) describe flag placement, JSON output, exit statuses and input files.

Shared options are described once. A command takes the [HTTP options](#http-options) unless that section excludes it,
those that its group names, and those that its line "Also" links to.
A command without a usage line takes no arguments other than options."""
_QUERY = "[query options](#query-options)"
_AGENT_PROGRAMS = ("agent", "server", "connect proxies")
#: A description of so many words is not repeated: later commands link to it.
_LINKED_WORDS_MIN = 10
#: A shorter sentence stays with each command that has it.
_NOTE_WORDS_MIN = 7
#: A flag or note that so many subcommands of one command have is described once, above them.
_SHARED_BY_MIN = 3


def page() -> str:
    """Return the whole page."""
    parts = [_INTRODUCTION, "## Commands"]
    for heading, nouns in GROUPS.items():
        parts.append(_table((heading, "Purpose"), [(f"[{noun}](#{noun})", text) for noun, text in nouns.items()]))
    parts += ["## HTTP options", _http_exceptions(), _flags(AGENT_FLAGS)]
    parts += ["## Query options", _flags(SERVER_FLAGS)]
    parts += ["## Output format", _flags([FORMAT])]
    anchors = {FORMAT: "output-format"}
    for nouns in GROUPS.values():
        for noun in nouns:
            parts += _noun(noun, anchors)
    return "\n\n".join(parts) + "\n"


def _http_exceptions() -> str:
    names = [
        f"{noun} {verb}".strip()
        for nouns in GROUPS.values()
        for noun in nouns
        for verb, command in sorted(commands_of(noun).items())
        if not command.http_flags
    ]
    return f"All commands take these options, except {_listed(names)}."


def _noun(noun: str, anchors: dict[Flag, str]) -> Iterator[str]:
    """Yield the section of a group of commands, and add its long flags to `anchors`."""
    commands = dict(sorted(commands_of(noun).items()))
    yield f"## {noun}"
    exceptions = [verb for verb, command in commands.items() if command.http_flags != "server"]
    group_queries = "" not in commands and len(commands) > 2 * len(exceptions) + 1
    if group_queries:
        yield f"All subcommands take the {_QUERY}" + (f", except {_listed(exceptions)}." if exceptions else ".")
    notes = _shared_notes(commands)
    for verbs, sentences in groupby(notes, notes.__getitem__):
        yield _prose(f"The following applies to {_listed(verbs)}. {' '.join(sentences)}")
    shared = [] if "" in commands else _shared_flags(commands.values())
    if shared:
        yield from ("Several subcommands take these options:", _flags(shared))
    for verb, command in commands.items():
        name = f"{noun} {verb}".strip()
        if verb:
            yield f"### {name}"
        yield from _command(name, command, anchors | dict.fromkeys(shared, noun), notes, group_queries)
        for flag in command.flags:
            if len(description(flag).split()) >= _LINKED_WORDS_MIN:
                anchors.setdefault(flag, noun if flag in shared else name.replace(" ", "-"))


def _listed(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def _sentences(text: str) -> list[str]:
    return re.split(r"(?<=\.) ", text)


def _shared_notes(commands: dict[str, Command]) -> dict[str, list[str]]:
    """Return the long sentences that many of the commands have, each with the names of those commands."""
    users: dict[str, list[str]] = {}
    for verb, command in commands.items():
        for sentence in _sentences(" ".join(paragraphs(command))):
            if len(sentence.split()) >= _NOTE_WORDS_MIN:
                users.setdefault(sentence, []).append(verb)
    return {sentence: verbs for sentence, verbs in users.items() if len(verbs) >= _SHARED_BY_MIN}


def _shared_flags(commands: Iterable[Command]) -> list[Flag]:
    """Return the flags that many of the commands have, with only the most common meaning of each name."""
    uses = Counter(flag for command in commands for flag in command.flags if flag != FORMAT)
    by_name: dict[str, Flag] = {}
    for flag, count in uses.most_common():
        if count >= _SHARED_BY_MIN:
            by_name.setdefault(flag.name, flag)
    return list(by_name.values())


def _command(
    name: str, command: Command, anchors: dict[Flag, str], notes: Container[str], group_queries: bool
) -> Iterator[str]:
    """Yield a command's paragraphs, without the `notes` and query options that its group has.

    The flags in `anchors` become links to the sections that describe them.
    """
    yield _prose(command.summary.removesuffix(".") + ".")
    if name in _AGENT_PROGRAMS:
        yield "Takes the flags of the [agent configuration](configuration.md)."
    elif command.program_help is not None:
        yield _code(command.program_help().strip())
    elif command.usage.removesuffix(" [options]") != name:
        yield f"Usage: `rostra {command.usage}`"
    for paragraph in paragraphs(command):
        if text := " ".join(sentence for sentence in _sentences(paragraph) if sentence not in notes):
            yield _code(text) if "\n" in text else _prose(text)
    if own := [flag for flag in command.flags if flag not in anchors]:
        yield _flags(own)
    links = [f"[`-{flag.name}`](#{anchors[flag]})" for flag in in_order(command.flags) if flag in anchors]
    if command.http_flags == "server" and not group_queries:
        links.append(_QUERY)
    if links:
        yield f"Also: {', '.join(links)}."
    example = "\n".join(example_lines(command))
    if "\n" in example:
        yield _code(example)
    elif not _repeats_usage(example, name, command):
        yield f"Example: `{example}`"


def _repeats_usage(example: str, name: str, command: Command) -> bool:
    """Return whether an example only fills in the usage line, or only names one of the listed options."""
    if re.search(r"[<>|]", example):
        return False
    words = example.removeprefix(f"rostra {name}").split()
    if len(words) == 1 and not command.program:
        return True
    return all(word.partition("=")[0] in command.usage for word in words if word.startswith("-"))


def _flags(flags: Sequence[Flag]) -> str:
    """Return a list with one item for all flags that have the same description."""
    names: dict[str, list[str]] = {}
    for flag in in_order(flags):
        names.setdefault(_escaped(description(flag)), []).append(f"`{synopsis(flag)}`")
    return "\n".join(f"- {', '.join(group)}: {text}" for text, group in names.items())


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
