"""The paths that applications interpret in so many ways that intentions cannot compare them with a rule.

The expressions are in RE2's syntax, and apply to a path after Envoy has normalized it. Envoy gets them from
`agent/proxies/xds/authorization/rbac.py`, and `permission.py` evaluates them with the functions here.
"""

import re

SLASH = r"(?:[/\\]|%2[fF]|%5[cC])"
DOT = r"(?:\.|%2[eE])"
CUT = r"(?:(?:[;#]|%3[bBfF]|%23|%00)\C*)?"
#: Paths that some applications traverse upwards or decode twice, so that they can mean any path.
ANY_PATH = (
    rf"\C*{SLASH}{DOT}{DOT}(?:{SLASH}\C*|{CUT})|\C*%(?:25[[:xdigit:]]{{2}}|(?:25)?[[:xdigit:]]?%[346])\C*|[^/]\C*"
)
#: Paths that have other readings, or needless percent-escapes. No `PathRegex` allows them.
ODD = r"\C*(?:[;#\\]|//|/\./|%(?:00|2[13-9a-fA-F]|3[0-9abdfABDF]|[46][[:xdigit:]]|[57][0-9acefACEF]))\C*|\C*/\."
#: The paths that a `PathRegex` denies as soon as they begin with its literal prefix.
ODD_OR_ENCODED = rf"{ODD}|\C*%\C*"


def is_among(expression: str, path: str) -> bool:
    """Return whether one of this module's expressions matches the whole path."""
    in_python = expression.replace(r"\C", ".").replace("[[:xdigit:]]", "[0-9a-fA-F]")
    return re.fullmatch(in_python, path, re.DOTALL) is not None
