"""The requests that common servers treat as the same one, and that a deny therefore covers. An allow covers none.

Express and ASP.NET route a path whatever its case, and with or without a trailing slash. Nearly all servers run the
handler of GET for HEAD. `permission.py` adds other encodings of a path, and `headers.py` the items of a list.
`agent/proxies/xds/authorization/rbac.py` compiles the same rules for Envoy.
"""

import re
from collections.abc import Sequence

from rostra.wire.values.pattern import TOKEN

#: A path may end where an expression has a slash, and may have a slash where the expression ends.
_SLASH_OPTIONAL = dict.fromkeys(("/", r"\/", "[/]"), "(?:/|$)") | dict.fromkeys(("$", r"\z"), "(?:/?$)")
_NEGATED_CLASS = re.compile(r"\[\^|\[.*(?:\[:\^|\\[PW])|\\P\{|\\p\{\^|\\W", re.DOTALL)


def denied_methods(methods: Sequence[str]) -> tuple[str, ...]:
    """Return the methods that a deny of `methods` covers."""
    return (*methods, "HEAD") if "GET" in methods and "HEAD" not in methods else tuple(methods)


def cases(char: str) -> list[str]:
    """Return the characters that a deny's path accepts in place of `char`."""
    return [one for one in dict.fromkeys((char, char.lower(), char.upper())) if len(one) == 1]


def is_denied_path(path: str, denied: str, *, is_prefix: bool) -> bool:
    """Return whether a deny of the path or prefix `denied` covers `path`. Both must be normalized."""
    path = path.removesuffix("/") + "/"
    if not is_prefix:
        denied = denied.removesuffix("/") + "/"
    has_length = len(path) >= len(denied) if is_prefix else len(path) == len(denied)
    return has_length and all(given in cases(char) for given, char in zip(path, denied))


def denied_expression(expression: str) -> str:
    """Return the regular expression for the paths that a deny with this `PathRegex` covers."""

    def widened(token: re.Match[str]) -> str:
        if token["quoted"] is not None:
            return "".join(_SLASH_OPTIONAL["/"] if char == "/" else re.escape(char) for char in token["quoted"])
        if _NEGATED_CLASS.match(token[0]) and not expression.startswith("(?i)"):
            return f"(?:{token[0]}|(?-i:{token[0]}))"  # ignoring case would make it match less
        return _SLASH_OPTIONAL.get(token[0], token[0])

    return f"(?i:{TOKEN.sub(widened, expression)})/?"
