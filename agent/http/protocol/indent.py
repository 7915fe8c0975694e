"""`?pretty`: indents JSON in pieces, so that a large body does not block the event loop.

The JSON is not parsed; only the white space between its tokens is changed. A parser would hold the GIL for the whole
body, and so block the event loop even from another thread.
"""

import re
from collections.abc import Iterator

#: Tokens of a piece: about a tenth of a millisecond.
TOKENS = 256

_TOKEN = re.compile(rb'"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}\[\],:]|[^\s"{}\[\],:]+', re.DOTALL)
_EMPTY = {ord("{"): b"{}", ord("["): b"[]"}


def indented(body: bytes) -> Iterator[bytes]:
    """Yield `body` in pieces, indented by four spaces and ending in a newline, as Consul writes it."""
    depth = 0
    lines = [b"\n"]  # by depth
    out: list[bytes] = []
    for found in _TOKEN.finditer(body):
        token = found[0]
        first = token[0]
        if first in b"{[":
            if len(token) > 1:
                out.append(_EMPTY[first])
            else:
                depth += 1
                if depth == len(lines):
                    lines.append(b"\n" + b"    " * depth)
                out += (token, lines[depth])
        elif first in b"}]":
            depth -= 1
            out += (lines[depth], token)
        elif token == b",":
            out += (token, lines[depth])
        elif token == b":":
            out.append(b": ")
        else:
            out.append(token)
        if len(out) >= TOKENS:
            yield b"".join(out)
            out.clear()
    out.append(b"\n")
    yield b"".join(out)
