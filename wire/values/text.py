"""Shorten lists, names and untrusted text."""

from collections.abc import Sequence


def some_of(names: Sequence[str], most: int) -> str:
    """Join the first `most` names, and count the others: `a, b and 3 more`."""
    omitted = len(names) - most
    return ", ".join(names[:most]) + (f" and {omitted} more" if omitted > 0 else "")


def first_lines(lines: Sequence[str], most: int) -> list[str]:
    """Return the first `most` lines, and one that counts the others."""
    omitted = len(lines) - most
    return [*lines[:most], f"and {omitted} more"] if omitted > 0 else list(lines)


def common_prefix(first: str, second: str) -> str:
    """Return the longest prefix of both. That of many sorted names is that of the first and the last."""
    for place, (one, other) in enumerate(zip(first, second, strict=False)):
        if one != other:
            return first[:place]
    return min(first, second)


def printable(text: str, chars_max: int = 400) -> str:
    """Return another site's text in a form that is safe to log and show."""
    return "".join(char if char.isprintable() else " " for char in text[:chars_max])
