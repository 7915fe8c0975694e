"""Finds the stored configuration entries and policies with a protection that cannot work."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Any

from rostra.cli.api import Client, path
from rostra.cli.commands.shared.running_agent import own_agent
from rostra.cli.errors import Failed

if TYPE_CHECKING:
    from rostra.agent.config import Config

#: The limit on the findings of one kind that are listed.
LISTED_MAX = 10
POLICIES_MAX = 500


def stored_without_effect(config: Config, token: str = "") -> list[str]:
    """On an upgraded server, name the readable entries and policies that have a protection which cannot work."""
    client, is_earlier = own_agent(config, token) if config.server and not config.dev else (None, False)
    found = []
    if client and not is_earlier:
        for examine in (ineffective_entries, weakened_policies):
            with suppress(Failed):
                found += some(examine(client, config))
    return found


def some(changes: Iterable[str]) -> list[str]:
    """Return the first findings, and say if there are more."""
    listed = list(islice(changes, LISTED_MAX + 1))
    return listed if len(listed) <= LISTED_MAX else [*listed[:LISTED_MAX], "there are more findings of that kind"]


def ineffective_entries(client: Client, config: Config) -> Iterator[str]:
    from rostra.mesh.entries import decode, title
    from rostra.mesh.ineffective import ineffective

    for entry, errors in map(decode, readable_entries(client)):
        for one in ineffective(entry) if not errors else ():
            yield f"{title(entry)} has a protection without effect, which a write can no longer add: {one.reason}"


def readable_entries(client: Client) -> Iterator[dict[str, Any]]:
    from rostra.mesh.entries import KINDS

    for kind in (name for name in KINDS if name != "inline-certificate"):  # it is secret
        yield from client.get(path("config", kind)) or ()


def weakened_policies(client: Client, config: Config) -> Iterator[str]:
    from rostra.acl.lost_restrictions import lost_restrictions
    from rostra.acl.rules import BadRule, read_rules
    from rostra.runtime.parsing.hcl import SyntaxProblem, parse_entries

    policies = client.get(path("acl", "policies"))
    for listed in policies[:POLICIES_MAX]:
        text = client.get(path("acl", "policy", listed["ID"]))["Rules"]
        try:
            lost = lost_restrictions(read_rules(parse_entries(text, "rules").entries))
        except BadRule, SyntaxProblem:
            continue
        if lost:
            yield f"the policy {listed['Name']} must be corrected with its next change, because {lost[0].text}"
    if len(policies) > POLICIES_MAX:
        yield f"only {POLICIES_MAX} policies were examined: run `rostra acl policy lint` on the files of the others"
