"""The filter that names each problem once, with the hosts that have it."""

from __future__ import annotations

DOCUMENTATION = r"""
name: rostra_report
short_description: Name each problem once, with the hosts that have it
version_added: 0.5.0
description:
  - Internal to the role C(rostra). A mistake in a variable of a thousand hosts gives one line.
author:
  - The authors of Rostra (@rostra)
options:
  _input:
    description: Pairs of a host's name and its problems.
    type: list
    required: true
"""

EXAMPLES = r"""
lines: "{{ [['web-1', ['no disk']], ['web-2', ['no disk']]] | rostra.rostra.rostra_report }}"
"""

RETURN = r"""
_value:
  description: One line for each problem.
  type: list
"""

from collections import defaultdict
from collections.abc import Iterable

NAMED_HOSTS_MAX = 5


def report(pairs: Iterable[tuple[str, Iterable[str]]]) -> list[str]:
    hosts_with = defaultdict(dict)
    for host, problems in pairs:
        for problem in problems:
            hosts_with[problem][host] = None
    lines = []
    for problem, hosts in hosts_with.items():
        others = f" and {len(hosts) - NAMED_HOSTS_MAX} more" if len(hosts) > NAMED_HOSTS_MAX else ""
        lines.append(f"{', '.join(list(hosts)[:NAMED_HOSTS_MAX])}{others}: {problem}")
    return lines


class FilterModule:
    """The filters of this file, as Ansible loads them."""

    def filters(self) -> dict[str, object]:
        return {"rostra_report": report}
