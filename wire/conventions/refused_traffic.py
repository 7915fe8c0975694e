"""The format and limits of the report in which an agent lists the problems of its proxies, and of the leader's list."""

from typing import NamedTuple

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
