"""The format and limits of the report in which an agent lists the problems of its proxies, and of the leader's list."""

from __future__ import annotations

from typing import NamedTuple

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


class Problem(NamedTuple):
    """A problem of a proxy that an operator has to fix. Its `effect` decides whether `rostra doctor` fails."""

    text: str
    effect: str = WARNING


def checked(rows: object) -> tuple[Row, ...]:
    """Validate and return the rows of an agent's report. Raises BadRequest."""
    if type(rows) is not tuple or len(rows) > OF_NODE_MAX or not all(map(_is_row, rows)):
        raise BadRequest(f"a report has at most {OF_NODE_MAX} rows of four texts of {TEXT_CHARS_MAX} characters")
    return rows


def _is_row(row: object) -> bool:
    return type(row) is tuple and len(row) == 4 and all(type(s) is str and len(s) <= TEXT_CHARS_MAX for s in row)
