"""Parses command-line flags as Go does: one or two dashes, `-f=v` or `-f v`, and no flag after an argument.

All programs and the CLI use it, and each checks the flag names and reports errors itself. Every command imports this
module at startup, so it must stay free of slow imports.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

#: How Go reads a boolean, in flags and in the parameters of a request.
BOOLEANS = {
    **dict.fromkeys(("1", "t", "T", "true", "TRUE", "True"), True),
    **dict.fromkeys(("0", "f", "F", "false", "FALSE", "False"), False),
}


def take_flags(words: list[str], is_switch: Callable[[str], bool | None]) -> Iterator[tuple[str, str | None]]:
    """Remove the leading flags from `words`, and yield each as (name, value). The value is None if it is missing.

    `is_switch(name)` says whether a flag is a boolean, which needs no value. It returns None for an unknown flag, which
    then takes the next word as its value unless that word is a flag.
    """
    while words and words[0].startswith("-") and words[0] != "-":
        word = words.pop(0)
        if word == "--":
            return
        name, equals, text = word.removeprefix("-").removeprefix("-").partition("=")
        switch = is_switch(name)
        if equals:
            yield name, text
        elif switch:
            yield name, "true"
        elif not words or (switch is None and words[0].startswith("-")):
            yield name, None
        else:
            yield name, words.pop(0)
