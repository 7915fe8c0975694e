"""The filter that groups the hosts' requests by their server."""

from __future__ import annotations

DOCUMENTATION = r"""
name: rostra_requests
short_description: Group the requests of hosts by their server
version_added: 0.7.0
description:
  - Internal to the role C(rostra). Jinja's C(groupby) cannot compare letter case alike in versions 3.0 and 3.1.
author:
  - The authors of Rostra (@rostra)
options:
  _input:
    description: The requests, each with its C(server).
    type: list
    elements: dict
    required: true
"""

EXAMPLES = r"""
calls: "{{ [{'server': 's1', 'name': 'web-1'}] | rostra.rostra.rostra_requests }}"
"""

RETURN = r"""
_value:
  description: Pairs of a server and its requests.
  type: list
"""

from collections.abc import Iterable, Mapping
from typing import Any


def by_server(requests: Iterable[Mapping[str, Any]]) -> list[list[Any]]:
    groups: dict[str, list[Any]] = {}
    for request in requests:
        groups.setdefault(request["server"], []).append(request)
    return [[server, group] for server, group in groups.items()]


class FilterModule:
    """The filters of this file, as Ansible loads them."""

    def filters(self) -> dict[str, object]:
        return {"rostra_requests": by_server}
