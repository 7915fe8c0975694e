"""The regular expressions of config entries, as Envoy compiles them.

Envoys with current security fixes run RE2 in Latin-1 mode, in which a character of the expression stands for one byte.
Older ones run it in UTF-8 mode. An expression must compile in both modes. A literal character outside a class matches
its UTF-8 bytes in both.
"""

import re
from collections.abc import Callable
from functools import lru_cache

from rostra.wire.errors import BadRequest
from rostra.wire.values import pattern
from rostra.wire.values.pattern import latin1_error, whole_pattern

TOKEN = pattern.TOKEN
_NON_ASCII = r"(?:[^\x00-\x7f]|%[89a-fA-F][[:xdigit:]])+"
_ADVICE = "Envoy matches bytes, so write a non-ASCII character itself, and not inside [...]"


@lru_cache(maxsize=1024)
def error_in(expression: str) -> str:
    """Return why Envoy cannot compile an expression, and at which character, or ""."""
    try:
        whole_pattern(expression)
    except BadRequest as error:
        return with_position(expression, error.message)
    if not (reason := latin1_error(expression)):
        return ""
    for token in TOKEN.finditer(expression):
        if _is_unicode_only(token[0]):
            return f"{token[0][:64]} at character {token.start() + 1} is not supported: {_ADVICE}"
    return with_position(expression, reason)


def with_position(expression: str, reason: str) -> str:
    """Return an error message of RE2 with the position of the text that it quotes, if there is one."""
    quoted = reason.removeprefix("error parsing regexp: ").partition(": ")[2]
    opened = []
    for token in TOKEN.finditer(expression):
        if token[0].startswith("("):
            opened.append(token.start())
        elif token[0] == ")" and opened:
            opened.pop()
        elif token[0] == ")" and "unexpected )" in reason:
            return f"{reason}, at character {token.start() + 1}"
    if "missing )" in reason and opened:
        return f"{reason}, at character {opened[-1] + 1}"
    starts = (one.start() for one in re.finditer(r"\\.|.", expression, re.DOTALL))
    start = next((i for i in starts if quoted and expression.startswith(quoted, i)), None)
    return reason if start is None else f"{reason}, at character {start + 1}"


def with_literals(expression: str, spell: Callable[[str], str]) -> str:
    """Return an expression in which `spell` has replaced each literal non-ASCII character outside a class."""

    def replaced(token: re.Match[str]) -> str:
        if token["quoted"] is not None:
            return "".join(re.escape(char) if char.isascii() else spell(char) for char in token["quoted"])
        return spell(token[0]) if len(token[0]) == 1 and not token[0].isascii() else token[0]

    return expression if expression.isascii() else TOKEN.sub(replaced, expression)


def unicode_feature(expression: str) -> str:
    """Return a part of an expression that has its meaning for non-ASCII characters only in UTF-8 mode, or ""."""
    for token in TOKEN.finditer(expression):
        is_class = token[0].startswith("[")
        if (is_class and not token[0].isascii()) or (token["quoted"] is None and re.search(r"\\[pP]", token[0])):
            return token[0]
    flags = re.search(r"\(\?[msU]*i[msU]*[:)]", expression)
    return flags[0] if flags and not expression.isascii() else ""


def widened(expression: str) -> str:
    """Return an expression that Envoy can compile, and that matches all that `expression` could mean. It may be "".

    An unsupported escape or class keeps its ASCII characters, and also matches all others, raw or percent-encoded.
    """

    def replaced(token: re.Match[str]) -> str:
        if not _is_unicode_only(token[0]):
            return token[0]
        if token[0].startswith("("):
            return "("
        matches = whole_pattern(f"{token[0]}|(?i:{token[0]})")
        kept = "".join(rf"\x{code:02x}" for code in range(128) if matches(chr(code)))
        return f"(?:[{kept}]|{_NON_ASCII})" if kept else f"(?:{_NON_ASCII})"

    if not error_in(expression):
        return expression
    try:
        whole_pattern(expression)
        found = TOKEN.sub(replaced, expression)
    except BadRequest:
        return ""
    return "" if error_in(found) else found


def _is_unicode_only(token: str) -> bool:
    """Return whether this token of a valid expression is an error in Latin-1 mode."""
    if token.startswith("(?"):
        return not token.isascii()
    return (token.startswith("[") or re.match(r"\\(?:x\{|[4-7])", token) is not None) and bool(latin1_error(token))
