"""Spell the literal text of a config entry in the ways in which requests send it.

A client percent-encodes non-ASCII characters, spaces and some punctuation, with hexadecimal digits in either case, or
sends their UTF-8 bytes. The expressions here work in both of RE2's modes: see `mesh/expressions.py`.
"""

import re
from urllib.parse import unquote

from rostra.mesh.expressions import with_literals
from rostra.mesh.fields import Json
from rostra.wire.values.pattern import TOKEN

#: The characters that RFC 3986 does not allow in a path or query, and that clients therefore encode.
_ENCODED = re.compile(r'[^\x00-\x7f]|[ "<>^`{|}]')
_ESCAPE = re.compile("%[0-9a-fA-F]{2}")
_PIECE = re.compile("(?:%[0-9a-fA-F]{2})+|.", re.DOTALL)


def has_several(text: str) -> bool:
    """Return whether requests can spell this path or query parameter in several ways."""
    return len(uniform(text)) > 1


def uniform(text: str) -> list[str]:
    """Return `text` as written, and encoded with upper-case and with lower-case digits, without duplicates."""
    encoded = _ENCODED.sub(lambda char: _escaped(char[0]), text)
    upper = _ESCAPE.sub(lambda escape: escape[0].upper(), encoded)
    lower = _ESCAPE.sub(lambda escape: escape[0].lower(), encoded)
    return [*dict.fromkeys((text, upper, lower))]


def of_path(path: str, *, ignores_case: bool = False) -> str:
    """Return a regular expression for the spellings of a literal path."""

    def of(char: str, is_escaped: bool) -> str:
        cases = (char, char.lower(), char.upper()) if ignores_case else (char,)
        ways = [_of_literal(one, is_escaped) for one in dict.fromkeys(cases) if len(one) == 1]
        return ways[0] if len(ways) == 1 else f"(?:{'|'.join(ways)})"

    return "".join(of(char, is_escaped) for char, is_escaped in _characters(path))


def of_parameter(value: str) -> str:
    """Return a regular expression for the spellings of a query parameter's value, in which `+` is a space."""

    def of(char: str, is_escaped: bool) -> str:
        if char == " ":
            return "(?:[ +]|%20)"
        return _of_literal(char, is_escaped) if is_escaped or char.isalnum() else of_character(char)

    return "".join(of(char, is_escaped) for char, is_escaped in _characters(value))


def with_parameter(test: Json) -> str:
    """Return a regular expression for the paths with a query in which an application may find this `QueryParam`.

    Any character may be percent-encoded, and any occurrence of the name counts. An encoded value is taken for a match
    of a `Regex`, which cannot be compared with it.
    """

    def encoded(text: str) -> str:
        return "".join("(?:[ +]|%20)" if char == " " else of_character(char) for char, _ in _characters(text))

    def unanchored(token: re.Match[str]) -> str:
        if token["quoted"] is not None:
            return rf"\Q{token['quoted']}\E"
        return "(?:)" if token[0] in ("^", "$", r"\A", r"\z") else token[0]

    if "Regex" in test:
        value = rf"(?:=(?:{TOKEN.sub(unanchored, test['Regex'])})|=[^&]*[%+][^&]*)"
    elif "Present" in test:
        value = "(?:=[^&]*)?"
    else:
        value = "=" + encoded(test["Exact"]) if test["Exact"] else "=?"
    return rf"[^?]*\?(?:\C*&)?{encoded(test['Name'])}{value}(?:&\C*)?"


def in_expression(expression: str) -> str:
    """Return a user's expression for a path or query, in which non-ASCII characters also match their escapes."""
    return with_literals(expression, of_character)


def of_character(char: str, *, may_mix: bool = False) -> str:
    """Return a regular expression for a character, raw or percent-encoded. A surrogate stands for an undecodable byte.

    With `may_mix`, each of its bytes may be spelled in either way. In UTF-8 mode, that also matches some other text.
    """
    data = char.encode(errors="surrogateescape")
    ways = [rf"\x{{{data[0]:x}}}"] if char.isascii() else [char] * (len(data) > 1)
    if may_mix and not char.isascii():
        ways.append("".join(rf"(?:\x{byte:x}|(?i:%{byte:x}))" for byte in data))
    else:
        ways.append(f"(?i:{_escaped(char)})")
    return f"(?:{'|'.join(ways)})"


def _characters(text: str) -> list[tuple[str, bool]]:
    """Return each decoded character of `text`, and whether it is percent-encoded there."""
    pieces = _PIECE.findall(text)
    return [(char, len(piece) > 1) for piece in pieces for char in unquote(piece, errors="surrogateescape")]


def _of_literal(char: str, is_escaped: bool) -> str:
    if _ENCODED.match(char):
        return of_character(char)
    return f"(?i:{_escaped(char)})" if is_escaped else re.escape(char)


def _escaped(char: str) -> str:
    return "".join(f"%{byte:02x}" for byte in char.encode(errors="surrogateescape"))
