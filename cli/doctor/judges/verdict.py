"""The result of a test, and the reasons and phrases that several tests share."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from rostra.cli.doctor.facts import (
    Facts,
)

#: Paths named in one finding, so that ten thousand files with a wrong owner are one line.
NAMED_MAX = 3
#: At most this many clients that depend on `consul_api` get a note.
CLIENTS_SHOWN_MAX = 10


class Problem(NamedTuple):
    """A problem that a test found. If `fix` is empty, the test's default fix is shown."""

    found: str
    fix: str = ""


@dataclass(frozen=True)
class NotRun:
    """The reason why a test has no result.

    `is_skipped` is true if the test should have run, which makes the report incomplete. It is false if the test does
    not apply to this host.
    """

    reason: str
    is_skipped: bool = True

    @property
    def needs_servers(self) -> bool:
        """True if an outage of the servers is the reason."""
        return self.reason in _OF_OUTAGE


def not_applicable(reason: str) -> NotRun:
    return NotRun(reason, is_skipped=False)


Verdict = Iterable[Problem] | NotRun

NO_CONFIG = NotRun("the configuration cannot be read")
UNKNOWN_CONFIG = NotRun("it needs the agent's configuration: give -config-dir or -config-file on the agent's host")
NO_AGENT = NotRun("the agent is not running")
NO_IDENTITY = NotRun("this node has no usable identity")
NO_SERVER = NotRun("no server responded")
_OF_OUTAGE = (
    "a server is unreachable",
    NO_SERVER.reason,
    "the cluster has no leader",
    "it depends on server-ports, which failed",
)


def no_api(facts: Facts) -> NotRun:
    return NO_AGENT if facts.agent is None else NotRun("the agent's HTTP API does not respond")


def no_servers(facts: Facts) -> NotRun:
    """Return the reason for not running a test that needs data from the servers, when no server has supplied
    that data.
    """
    if facts.config is not None and facts.config.dev:
        return not_applicable("a development agent has no other servers")
    if facts.no_identity:
        return NO_IDENTITY
    return NO_SERVER if facts.servers else NotRun("this node knows no server to ask")


def format_span(seconds: float) -> str:
    if seconds < 120:
        return f"{seconds:.0f} seconds"
    days = seconds / 86_400
    hours = seconds / 3600
    if days >= 2:
        return f"{days:.0f} days"
    if hours >= 2:
        return f"{hours:.0f} hours"
    return f"{seconds / 60:.0f} minutes"
