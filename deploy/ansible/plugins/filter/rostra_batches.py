"""The filter that divides hosts into the batches of a rolling play."""

from __future__ import annotations

DOCUMENTATION = r"""
name: rostra_batches
short_description: Divide hosts into batches that keep every service available
version_added: 0.5.0
description:
  - Internal to the role C(rostra). A batch has at most half of the nodes of a service, or its only one.
author:
  - The authors of Rostra (@rostra)
positional: percent
options:
  _input:
    description: Pairs of a host's name and its services, each with the number of nodes that have it.
    type: list
    required: true
  percent:
    description: The largest share of the hosts in one batch.
    type: int
    required: true
"""

EXAMPLES = r"""
batches: "{{ [['web-1', {'web': 2}], ['web-2', {'web': 2}]] | rostra.rostra.rostra_batches(100) }}"
"""

RETURN = r"""
_value:
  description: The hosts of each batch.
  type: list
"""

from collections import Counter
from collections.abc import Iterable, Mapping


def batches(pairs: Iterable[tuple[str, Mapping[str, int]]], percent: int) -> list[list[str]]:
    services_of = {host: dict(services) for host, services in pairs}
    size = max(1, len(services_of) * percent // 100)
    planned: list[tuple[list[str], Counter[str]]] = []
    for host, services in services_of.items():
        for hosts, taken in planned:
            if len(hosts) < size and all(
                taken[service] < nodes // 2 or nodes == 1 for service, nodes in services.items()
            ):
                break
        else:
            hosts = []
            taken = Counter()
            planned.append((hosts, taken))
        hosts.append(host)
        taken.update(services.keys())
    return [hosts for hosts, taken in planned]


class FilterModule:
    """The filters of this file, as Ansible loads them."""

    def filters(self) -> dict[str, object]:
        return {"rostra_batches": batches}
