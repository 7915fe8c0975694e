"""Regular expressions from untrusted clients, matched in linear time by RE2, whose syntax Go and Consul use."""

import functools
import re
from collections.abc import Callable
from typing import Any, NamedTuple

from rostra.wire.errors import BadRequest

PATTERN_CHARS_MAX = 4096
#: The limit on Unicode classes such as `\pL`. Each takes 0.1 ms to parse, and compiles to 1,200 steps.
_CLASSES_MAX = 16
#: RE2's memory limit for one expression. With its default of 8 MiB, some take 100 ms to compile.
_MEMORY_BYTES_MAX = 256 << 10
#: The limit on program size times text length, so that a search takes at most 6 ms.
WORK_MAX = 500_000
#: The limits on the program size and groups of an expression whose groups are extracted, which costs ten times as much
#: as matching. `^web-(.*?)-([^-]+)$` has 24 steps and 2 groups. A text of 255 characters takes at most 2 ms.
_STEPS_MAX = 400
_GROUPS_MAX = 16
#: Compiled expressions in the cache. With `_MEMORY_BYTES_MAX`, they take at most 32 MiB, unless they are derived.
_CACHED_MAX = 128
#: How much larger than a client's expression one that is derived from it may be.
_DERIVED_SCALE = 8
#: One token of an expression. No token begins inside a quoted literal, an escape, a class or the name of a group.
TOKEN = re.compile(
    r"\\Q(?P<quoted>.*?)(?:\\E|\Z)|\\[xpP]\{[^}]*\}|\\[0-7]{3}|\\.|\[\^?\]?(?:\\.|\[:\^?\w+:\]|[^\]])*+\]"
    r"|\(\?P?<\w+>|.",
    re.DOTALL,
)


def pattern(text: str) -> Callable[[str], bool]:
    """Compile a regular expression into a function that tests whether it matches anywhere in a string.

    Raises BadRequest if the expression is invalid or too large. The returned function raises BadRequest if the string's
    length times the size of the RE2 program exceeds WORK_MAX. An ordinary expression has about 30 instructions, and
    stays within that limit on any check output.
    """
    return _compiled(text).search


def whole_pattern(text: str) -> Callable[[str], bool]:
    """Compile a regular expression into a function that tests whether it matches a whole string. Raises like
    `pattern`.
    """
    return _compiled(text).fullmatch


def derived_pattern(text: str) -> Callable[[str], bool]:
    """Like `whole_pattern`, for an expression that Rostra has made from a valid one, and that may exceed its limits."""
    try:
        return whole_pattern(text)
    except BadRequest:
        return _compiled(text, _DERIVED_SCALE).fullmatch


def may_match_path(text: str) -> bool:
    """Return False if a regular expression evidently matches no whole string that begins with a slash, nor `*`."""
    import re2

    try:
        first, last = _compiled(text).regexp.possiblematchrange(8)
    except BadRequest, re2.error:  # it is invalid, or RE2 finds no limits
        return True
    return bool(first < b"0" and last >= b"/") or bool(first <= b"*" <= last)


def literal_prefix(expression: str) -> str:
    """Return a literal prefix of all paths that the expression matches, which may be empty."""
    depth = 0
    for token in TOKEN.finditer(expression):
        depth += token[0].startswith("(") - (token[0] == ")")
        if token[0] == "|" and depth <= 0:
            return ""
    # Flags and an empty quotation are no operands, so a repetition after them applies to the character before them.
    plain = re.match(r"\^?((?:[\w/-](?!(?:\(\?[\w-]*\)|\\Q\\E)*[*?{]))*)", expression)
    return plain[1] if plain else ""


def latin1_error(text: str) -> str:
    """Return why RE2 cannot compile the UTF-8 bytes of a regular expression in Latin-1 mode, or ""."""
    import re2

    options = re2.Options()
    options.log_errors = False
    options.encoding = re2.Options.Encoding.LATIN1
    try:
        re2.compile(text.encode(), options)
    except re2.error as e:
        return _message(e)
    re2.purge()
    return ""


def _message(error: Exception) -> str:
    reason = error.args[0]
    return f"error parsing regexp: {reason.decode(errors='replace') if isinstance(reason, bytes) else reason}"


def _bounded(text: str, search: Callable[[str], object], steps: int) -> Callable[[str], bool]:
    chars_max = WORK_MAX // steps

    def fits(given: str) -> bool:
        if len(given) > chars_max:
            raise BadRequest(
                f"the regular expression {text[:64]!r} takes too long in a text of {len(given)} characters:"
                f" write a shorter one, with fewer repetitions"
            )
        return search(given) is not None

    return fits


def groups(text: str) -> Callable[[str], tuple[str, ...]]:
    """Compile a regular expression into a function that returns the first match in a string, followed by its groups.

    The function gives "" for a group that did not participate, and () if nothing matches. Raises BadRequest like
    `pattern`, and also if the expression is too complex for its groups to be extracted quickly.
    """
    compiled = _compiled(text).regexp
    if compiled.programsize > _STEPS_MAX or compiled.groups > _GROUPS_MAX:
        raise BadRequest(f"the regular expression takes too long: at most {_GROUPS_MAX} groups, and few repetitions")

    def groups_in(given: str) -> tuple[str, ...]:
        found = compiled.search(given)
        return () if found is None else (found[0], *(group or "" for group in found.groups()))

    return groups_in


class _Compiled(NamedTuple):
    regexp: Any
    search: Callable[[str], bool]
    fullmatch: Callable[[str], bool]


@functools.lru_cache(maxsize=_CACHED_MAX)
def _compiled(text: str, scale: int = 1) -> _Compiled:
    import re2  # takes some milliseconds, which most agents never need

    if len(text) > PATTERN_CHARS_MAX * scale:
        raise BadRequest(f"a regular expression of more than {PATTERN_CHARS_MAX} characters")
    if text.lower().count("\\p") > _CLASSES_MAX * scale:
        raise BadRequest(f"a regular expression with more than {_CLASSES_MAX} classes like \\pL")
    options = re2.Options()
    options.log_errors = False
    options.max_mem = _MEMORY_BYTES_MAX * scale
    try:
        regexp = re2.compile(text, options)
    except re2.error as e:
        raise BadRequest(_message(e)) from None
    re2.purge()  # its own cache would keep as many expressions again
    steps = regexp.programsize
    return _Compiled(regexp, _bounded(text, regexp.search, steps), _bounded(text, regexp.fullmatch, steps))
