"""The text that `rostra COMMAND -h` prints: usage, description, examples, the command's own options, HTTP options.

Defaults and allowed values are taken from each `Flag`, so its help text does not have to repeat them.
The CLI reference in the manual is generated with the same functions.
"""

import re
import textwrap
from collections.abc import Sequence

from rostra.cli.command import Command, Flag

_WIDTH = 100
_PLACEHOLDERS = {
    "switch": "",
    "choice": "=<true|false>",
    "whole": "=<uint>",
    "duration": "=<duration>",
    "pairs": "=<key=value>",
}


def help_text(command: Command) -> str:
    """Return the help of a command."""
    examples = ["Examples", "", *(f"  {line}" for line in example_lines(command)), ""] if command.example else []
    if command.program_help:
        about, heading, options = command.program_help().partition("Command Options")
        return "\n".join([about.rstrip(), "", *examples, heading + options]).rstrip() + "\n"
    lines = [f"Usage: rostra {command.usage}", "", f"  {command.summary}", ""]
    for paragraph in paragraphs(command):
        wrapped = paragraph.splitlines() if "\n" in paragraph else _wrapped(paragraph)
        lines += [*(f"  {line}".rstrip() for line in wrapped), ""]
    lines += examples
    if command.flags:
        lines += ["Command Options", "", *_flag_lines(command.flags)]
    if command.http_flags:
        lines += ["HTTP API Options", "", *_flag_lines(command.all_flags[len(command.flags) :])]
    return "\n".join(lines).rstrip() + "\n"


def paragraphs(command: Command) -> list[str]:
    """Return the paragraphs of a command's description.

    Each paragraph is joined into one line, unless it contains indented lines.
    """
    found = re.split(r"\n\n|\s(?=Exit status)", command.text.strip())
    return [text if re.search(r"^ ", text, re.MULTILINE) else " ".join(text.split("\n")) for text in found if text]


def example_lines(command: Command) -> list[str]:
    """Return the lines of a command's examples, including comments."""
    return [line.strip() for line in command.example.strip().splitlines()]


def in_order(flags: Sequence[Flag]) -> list[Flag]:
    """Sort flags by name, with the unsupported ones last."""
    return sorted(flags, key=lambda flag: (bool(flag.refusal), flag.name))


def synopsis(flag: Flag) -> str:
    """Return a flag with the form of its value, such as `-ttl=<duration>`."""
    value = f"=<{'|'.join(filter(None, flag.values))}>" if flag.values else _PLACEHOLDERS.get(flag.kind, "=<string>")
    return f"-{flag.name}{value}"


def description(flag: Flag) -> str:
    """Return a flag's help text.

    The default value and "Can be repeated." are appended if they apply and the text does not already mention them.
    """
    text = flag.help
    if flag.refusal:
        return text
    if flag.kind in ("texts", "pairs") and "repeat" not in text.lower():
        text += " Can be repeated."
    if flag.default and "default" not in text.lower():
        text += f" Default: {_duration(float(flag.default)) if flag.kind == 'duration' else flag.default}."
    return text


def _duration(seconds: float) -> str:
    for unit, size in (("h", 3600), ("m", 60), ("s", 1)):
        if seconds % size == 0:
            return f"{int(seconds // size)}{unit}"
    return f"{seconds * 1000:g}ms"


def _wrapped(text: str) -> list[str]:
    return textwrap.wrap(text, _WIDTH, break_on_hyphens=False, break_long_words=False)


def _flag_lines(flags: Sequence[Flag]) -> list[str]:
    lines = []
    for flag in in_order(flags):
        lines += [f"  {synopsis(flag)}", *(f"     {line}" for line in _wrapped(description(flag))), ""]
    return lines
