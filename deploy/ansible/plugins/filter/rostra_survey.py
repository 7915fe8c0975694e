"""The filter that reads all nodes of the inventory once for a run."""

from __future__ import annotations

DOCUMENTATION = r"""
name: rostra_survey
short_description: Read all nodes of the inventory once
version_added: 0.5.0
description:
  - Internal to the role C(rostra). If each host read the variables of all others, a run would take quadratic time.
author:
  - The authors of Rostra (@rostra)
positional: hostvars
options:
  _input:
    description: The names of all hosts in C(rostra_servers) and C(rostra_agents).
    type: list
    required: true
  hostvars:
    description: Ansible's variable of that name.
    type: dict
    required: true
"""

EXAMPLES = r"""
fleet: "{{ groups.rostra_servers | rostra.rostra.rostra_survey(hostvars) }}"
"""

RETURN = r"""
_value:
  description: Each host's C(node_names) and C(conflicts) with others, and each site's C(addresses) for nftables.
  type: dict
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any


def survey(hosts: Iterable[str], hostvars: Mapping[str, Mapping[str, Any]]) -> dict[str, Any]:
    node_names = {}
    by_name = defaultdict(list)
    by_address = defaultdict(list)
    for host in dict.fromkeys(hosts):
        variables = hostvars[host]  # they lack the role's defaults
        node_names[host] = str(variables.get("rostra_node_name", host.split(".")[0]))
        address = variables.get("rostra_bind_address") or variables.get("ansible_host", host)
        site = variables.get("rostra_datacenter", "dc1")
        by_name[node_names[host]].append(host)
        by_address[str(site), str(address)].append(host)
    conflicts = defaultdict(list)
    shared = [(f"rostra_node_name: several hosts have {name}", users) for name, users in by_name.items()]
    shared += [
        (f"rostra_bind_address: several hosts have {address}", users) for (site, address), users in by_address.items()
    ]
    for problem, users in shared:
        for host in users if len(users) > 1 else ():
            conflicts[host].append(problem)
    return {"node_names": node_names, "conflicts": dict(conflicts), "addresses": _addresses(by_address)}


def _addresses(pairs: Iterable[tuple[str, str]]) -> dict[str, dict[str, str]]:
    """Return {site: {"ip" or "ip6": its nodes' addresses, separated by commas}}."""
    sites: dict[str, dict[str, list[str]]] = {}
    for site, address in pairs:
        families = sites.setdefault(site, {"ip": [], "ip6": []})
        if re.fullmatch(r"[0-9A-Fa-f]*[.:][0-9A-Fa-f.:]+", address):
            families["ip6" if ":" in address else "ip"].append(address)
    return {site: {family: ", ".join(found) for family, found in families.items()} for site, families in sites.items()}


class FilterModule:
    """The filters of this file, as Ansible loads them."""

    def filters(self) -> dict[str, object]:
        return {"rostra_survey": survey}
