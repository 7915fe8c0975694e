"""Judge a run as a whole, once its hosts are inspected: what must stop it, and what it leaves to do."""

from __future__ import annotations

import base64
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from typing import Any

from . import preflight
from .fleet import Report, some_of
from .losses import losses
from .model import Inventory

Json = Mapping[str, Any]


class Run:
    """`states` has the variables of each host of the run that has not failed, with the results of its tasks."""

    def __init__(self, inventory: Inventory, fleet: Json, states: Mapping[str, Json]) -> None:
        self._inventory = inventory
        self._fleet = fleet
        self._states = states
        self._inspected = {
            host: (state["rostra_model"], state["rostra_looked"]["host"])
            for host, state in states.items()
            if "host" in state.get("rostra_looked", {})
        }

    def problems(self, previews: Sequence[Json], rules: Sequence[Json]) -> list[str]:
        """Return why no host may be changed.

        `previews` are the results for the fleet's `undefined_content`, and `rules` those of reading the firewall rules
        of the servers outside the run. A cluster that does not respond stops nothing: the write checks again.
        """
        report = Report()
        file_problem = cache(preflight.file_problem)
        for name, (model, host) in self._inspected.items():
            report.add(name, *(file_problem(*needed) for needed in preflight.missing_files(model, host)))
            report.add(name, *losses(model, host))
            report.add(name, _shut_out(model, host, rules))
        for preview in previews:
            report.add(preview["item"]["host"], *preview.get("undefined", ()))
        return report.lines()

    def summary(self, members: Sequence[str], hosts_of_run: Sequence[str]) -> list[str]:
        """Return the last lines of the play `site`. `members` are the names of the cluster's nodes."""
        lines = [*self._deletions(), *self._versions(), *self._outdated_hosts(set(hosts_of_run))]
        if unlisted := sorted(set(members) - set(self._fleet["node_names"].values())):
            lines.append(
                f"These members are not in the inventory: {', '.join(unlisted)}. To remove one, add it again and run"
                " the play rostra.rostra.destroy, or run `rostra operator node revoke NODE` on a server"
            )
        models = [state["rostra_model"] for state in self._states.values()]
        sites = {*self._fleet["sites"], *(model["primary_datacenter"] for model in models if model["has_sites"])}
        if left_out := sorted(sites - {model["site"] for model in models if model["is_server"]}):
            where = f" in {', '.join(left_out)}" if any(left_out) else ""
            lines.append(
                f"The cluster-wide configuration, such as intentions, was not applied{where}:"
                " run with --limit rostra_servers"
            )
        return lines

    def _deletions(self) -> Iterator[str]:
        deleted: Counter[str] = Counter()
        for state in self._states.values():
            deleted.update(state.get("rostra_written_content", {}).get("deleted", {}))
        for model, host in self._inspected.values():
            deleted.update({f"rostra_{kind}": len(ids) for kind, ids in preflight.removed_ids(model, host).items()})
        if counts := [f"{count} of {variable}" for variable, count in sorted(deleted.items()) if count]:
            yield f"This run deletes objects that the inventory no longer lists: {', '.join(counts)}"

    def _versions(self) -> Iterator[str]:
        hosts_by_versions = defaultdict(list)
        for name, (model, host) in self._inspected.items():
            if host.get("active_version") not in (None, "", model["version"]):
                hosts_by_versions[host["active_version"], model["version"]].append(name)
        for (active, wanted), hosts in hosts_by_versions.items():
            count = "1 host still runs" if len(hosts) == 1 else f"{len(hosts)} hosts still run"
            yield f"{count} {active} ({some_of(hosts)}). To activate {wanted}, run the play rostra.rostra.upgrade"

    def _outdated_hosts(self, hosts_of_run: set[str]) -> Iterator[str]:
        """Name the hosts outside the limit that lack an address which is new in this run."""
        new_nodes = defaultdict(list)
        new_servers = defaultdict(list)
        for name, (model, host) in self._inspected.items():
            previous = host.get("configured", {}).get("bind_addr", model["listen_address"])
            if host["certificate"] == "missing" or previous != model["listen_address"]:
                new_nodes[model["site"]].append(name)
                new_servers[model["site"]] += [name] if model["is_server"] else []
        outdated = defaultdict(list)
        for name in self._inventory.hosts if new_nodes else ():
            node = None if name in hosts_of_run else self._inventory.node(name)
            site = node and node.known("site", "")
            has_firewall = node and node.known("firewall", False)
            linked = [host for other, hosts in new_servers.items() if other != site for host in hosts]
            if has_firewall and (refused := new_nodes.get(site, []) + (linked if node.is_server else [])):
                outdated[f"their firewall rules may refuse {some_of(refused)}"].append(name)
            elif node and new_servers.get(site):
                outdated[f"their list of servers may lack {some_of(new_servers[site])}"].append(name)
        for reason, hosts in outdated.items():
            yield f"These hosts are out of date, because {reason}. Run this play with --limit {','.join(hosts)}"


def _shut_out(model: Json, host: Json, rules: Sequence[Json]) -> str:
    """Return why the firewalls of servers outside the run would keep a node from joining, or ""."""
    if host["certificate"] == "valid" and host.get("configured", {}).get("bind_addr") == model["listen_address"]:
        return ""
    refusing = [
        result["item"]["key"]
        for result in rules
        if result["item"]["key"] in model["site_servers"]
        and "content" in result
        and model["bind_address"] not in re.split(r"[\s,]+", base64.b64decode(result["content"]).decode())
    ]
    if not refusing or (len(refusing) < len(model["site_servers"]) and not model["is_server"]):
        return ""
    return (
        f"the firewall rules of {', '.join(refusing)} lack this host's address, so it could not join:"
        " add rostra_servers to --limit, or run without a limit"
    )
