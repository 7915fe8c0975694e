"""Parses command-line flags as Go does: one or two dashes, `-f=v` or `-f v`, and no flag after an argument.

All programs and the CLI use it, and each checks the flag names and reports errors itself. Every command imports this
module at startup, so it must stay free of slow imports.
"""

from collections.abc import Callable, Iterator

#: How Go reads a boolean, in flags and in the parameters of a request.
BOOLEANS = {
    **dict.fromkeys(("1", "t", "T", "true", "TRUE", "True"), True),
    **dict.fromkeys(("0", "f", "F", "false", "FALSE", "False"), False),
}


def take_flags(words: list[str], is_switch: Callable[[str], bool | None]) -> Iterator[tuple[str, str | None]]:
    """Remove the leading flags from `words`, and yield each as (name, value). A missing value is None.

    `is_switch(name)` returns True for a boolean flag, which needs no value, and None for an unknown flag. An unknown
    flag takes the next word as its value, unless that word starts with a dash.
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
