"""Send the same exchanges to real servers directly and on every path through the mesh, and compare what both ends see.

If an exchange fails, fix the difference. If that is impossible, add it to `differences.py` and to the manual.
"""

import re
from concurrent.futures import ThreadPoolExecutor
from functools import cache

import pytest

from tests.programs.applications.differences import DIFFERENCES, changes, name_of
from tests.programs.applications.exchanges import EXCHANGES, REPLIES, WEB
from tests.programs.applications.paths import Paths
from tests.programs.applications.permitted import PERMITTED
from tests.programs.applications.servers import SERVERS, needs_servers, start_servers
from tests.programs.isolation import isolated_network
from tests.support.marks import long_except
from tests.support.processes import REPO, processes
from tests.support.traffic import needs_envoy

pytestmark = [pytest.mark.programs, needs_envoy, needs_servers]

CASES = [(server, name) for server in EXCHANGES for name in EXCHANGES[server]]
EXPENSIVE = (
    "WebSocket offer with a body",
    "unread POST",
    "/reply/5-MB",
    "3 MB POST",
    "truncated response",
    "transaction",
)
#: The exchanges that all web servers have in common go only to Node.js, whose application sees the most details.
SHORT_FORM = [
    (server, name) for server, name in CASES if name not in EXPENSIVE and (server == "node" or name not in WEB)
]


@pytest.fixture(scope="module")
def site():
    with isolated_network(), processes() as started:
        yield Paths(started, start_servers(started, SERVERS, REPLIES).values())


@cache
def changes_of(site, server, name):
    """Run an exchange on all paths concurrently."""

    def run(path):
        try:
            return EXCHANGES[server][name](site.at[path][server])
        except Exception as error:
            error.add_note(f"on the path {path}")
            raise

    with ThreadPoolExecutor(len(site.at)) as pool:
        seen = dict(zip(site.at, pool.map(run, site.at)))
    assert seen["direct"].get("status") != "500", "the test's application failed"
    return [change for path in seen for change in changes(seen["direct"], seen[path], name, server, path)]


@pytest.mark.parametrize("case", long_except(CASES, *SHORT_FORM), ids="-".join)
def test_exchange_has_only_listed_differences(site, case):
    unlisted = [change for change in changes_of(site, *case) if not name_of(change)]
    lines = [f"{one.path}: {one.field} is {one.mesh[:200]!r}, but directly {one.direct[:200]!r}" for one in unlisted]
    assert not lines, "\n".join(lines)


@pytest.mark.long
def test_each_listed_difference_still_occurs(site):
    assert not set(DIFFERENCES) - {name_of(change) for case in CASES for change in changes_of(site, *case)}


def test_manual_lists_each_difference_once():
    page = (REPO / "docs/reference/applications.md").read_text()
    assert re.findall(r"(?m)^\| (?!Difference |--- )(.+?) \|", page) == list(PERMITTED | DIFFERENCES)
