"""The format and limits of the report in which an agent lists the problems of its proxies, and of the leader's list."""

from __future__ import annotations

import re

from rostra.wire.errors import BadRequest

OF_NODE_MAX = 32
TEXT_CHARS_MAX = 1000
LISTED_MAX = 100

#: The effects of a problem. An agent reports the first three, and the leader finds the others in its state.
REFUSES_ALL = "refuses-all"
REFUSES_SOME = "refuses-some"
WARNING = "warning"
WITHDRAWN = "withdrawn"
SERVER_DOWN = "server-down"

#: The proxy's ID, its service, the effect, and the problem.
Row = tuple[str, str, str, str]

#: The two exceptions describe what would happen to a listener or a JWT that may not exist.
_REFUSAL = re.compile(
    r"(?<!required extension )(?<!other keys )\b(is|are|were) (closed|refused)\b|\bis denied\b|\bfails? closed\b"
    r"|\brefuses (all|new|plain|every)\b|\brequests? gets? 50\d\b|\bhas no configuration\b|\bEnvoy is not running\b"
    r"|\bthe (route refuses|permission denies|permission allows nothing|provider verifies no token)\b"
    r"|\bcannot be reached: "
)


def describes_refusal(problem: str) -> bool:
    """Return whether a problem of `rostra proxy status` says that the proxy refuses traffic.

    The wording decides, because an older agent publishes only the text, in a check. So a new message about a rule or
    listener that fails closed must say that it "is closed", "is denied" or "is refused".
    """
    return bool(_REFUSAL.search(problem))


def checked(rows: object) -> tuple[Row, ...]:
    """Validate and return the rows of an agent's report. Raises BadRequest."""
    if type(rows) is not tuple or len(rows) > OF_NODE_MAX or not all(map(_is_row, rows)):
        raise BadRequest(f"a report has at most {OF_NODE_MAX} rows of four texts of {TEXT_CHARS_MAX} characters")
    return rows


def _is_row(row: object) -> bool:
    return type(row) is tuple and len(row) == 4 and all(type(s) is str and len(s) <= TEXT_CHARS_MAX for s in row)
