"""Finds the nodes, holds and linked sites that this release would refuse, by asking an agent of an earlier one.

`rostra validate` uses this, and so does the Debian package before it is unpacked. The package's script has a copy of
this module and of `wire/feature_level.py`, so neither may import anything else of Rostra.
"""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from rostra.wire.feature_level import OLDEST_LEVEL, UPGRADE_REMEDY, is_outdated_release

#: The limit on the findings that a message lists.
FINDINGS_MAX = 50
_ALIVE = 1
_FAILED = 4


class Obstacles(NamedTuple):
    """`blocking` is in use and would be refused. `absent` was too old when it was last seen, and blocks nothing."""

    blocking: list[str]
    absent: list[str]
    unread: list[str]

    def error(self) -> str:
        """Return why the upgrade must not begin, or ""."""
        if not self.blocking:
            return ""
        problem = f"this host cannot be upgraded while it runs, because feature level {OLDEST_LEVEL} is required"
        return "\n".join((f"{problem}:", *(f"  {one}" for one in _some(self.blocking)), UPGRADE_REMEDY))

    def warnings(self) -> list[str]:
        found = [f"it will be refused if it returns without an upgrade: {one}" for one in _some(self.absent)]
        if self.unread:
            found.append(
                f"not checked for feature level {OLDEST_LEVEL}: {', '.join(self.unread)}. Repeat this while the cluster"
                " has a leader, with operator:read and node:read in CONSUL_HTTP_TOKEN"
            )
        return found


def find_obstacles(get: Callable[[str], tuple[Any, bool]]) -> Obstacles:
    """Examine the cluster. `get(path)` returns the agent's JSON response or None, and whether ACLs hid any of it."""
    found = Obstacles([], [], [])
    for subject, path, examine in (
        ("this agent", "/v1/agent/version", _of_agent),
        ("the servers", "/v1/operator/features", _of_servers),
        ("the members", "/v1/agent/members", _of_members),
        ("the linked sites", "/v1/links", _of_links),
    ):
        response, is_partial = get(path)
        if response is None or is_partial:
            found.unread.append(subject)
        for finding, is_in_use in examine(response) if response is not None else ():
            (found.blocking if is_in_use else found.absent).append(finding)
    return found


def _of_agent(version: Any) -> Iterator[tuple[str, bool]]:
    if is_outdated_release(version.get("Rostra", "")):
        yield f"the agent of this host runs {version['Rostra']}", True


def _of_servers(features: Any) -> Iterator[tuple[str, bool]]:
    if features["Level"] < OLDEST_LEVEL:
        yield f"the cluster is at feature level {features['Level']}", True
    for server in features["Servers"]:
        if 0 < server.get("MaxLevel", 0) < OLDEST_LEVEL:
            yield f"the server {server['Node']} has max_feature_level = {server['MaxLevel']}", True


def _of_members(members: Any) -> Iterator[tuple[str, bool]]:
    for member in members:
        release = member["Tags"].get("rostra", "")
        if member["Status"] in (_ALIVE, _FAILED) and is_outdated_release(release):
            yield f"the node {member['Name']} runs {release}", member["Status"] == _ALIVE


def _of_links(links: Any) -> Iterator[tuple[str, bool]]:
    """The recorded level of a site without a connection may be out of date."""
    for link in links:
        if 0 < link.get("FeatureLevel", 0) < OLDEST_LEVEL and link["State"] != "terminated":
            is_connected = link["State"] in ("active", "conflict")
            yield f"the linked site {link['Name']} is at feature level {link['FeatureLevel']}", is_connected


def _some(findings: list[str]) -> list[str]:
    more = len(findings) - FINDINGS_MAX
    return [*findings[:FINDINGS_MAX], f"{more} more"] if more > 0 else findings
