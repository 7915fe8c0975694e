"""Check the hosts of a run against each other and against the rest of the inventory. This runs once."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any

from . import content, spelling
from .model import Inventory, Node, is_ip_address
from .templates import names_used_by
from .variables import PREFIX, Invalid

Json = dict[str, Any]
NAMED_HOSTS_MAX = 5


def some_of(hosts: Iterable[str]) -> str:
    """Name the first few hosts, and count the others."""
    names = list(hosts)
    others = f" and {len(names) - NAMED_HOSTS_MAX} more" if len(names) > NAMED_HOSTS_MAX else ""
    return ", ".join(names[:NAMED_HOSTS_MAX]) + others


class Report:
    """Names each finding once, with the hosts that have it."""

    def __init__(self) -> None:
        self._hosts_with: dict[str, dict[str, None]] = defaultdict(dict)

    def add(self, host: str, *findings: str) -> None:
        for finding in filter(None, findings):
            self._hosts_with[finding][host] = None

    def lines(self) -> list[str]:
        return [f"{some_of(hosts)}: {finding}" for finding, hosts in self._hosts_with.items()]


class Fleet:
    """`models` has the `rostra_model` of each host in the run. `scope` selects the problems that stop the run.

    The scopes are "block", "sites", "installation", and "content" for the play that also writes cluster-wide objects.
    With any other, no problem stops it.
    """

    def __init__(self, inventory: Inventory, models: Mapping[str, Json], scope: str) -> None:
        self.problems = Report()
        self.warnings = Report()
        self._inventory = inventory
        self._models = models
        self._scope = scope
        self._values: dict[tuple[str, int], tuple[Any, Any]] = {}
        self._judged: dict[tuple[int, ...], tuple[Any, list[str], list[str]]] = {}

    def check(self) -> Json:
        """Collect the problems and warnings, and return the tasks' `rostra_fleet`."""
        is_installing = self._scope in ("installation", "content")
        for host, model in self._models.items():
            problems = model["problems"].get("installation" if is_installing else self._scope, [])
            self.problems.add(host, *problems)
            self.warnings.add(host, *(text for text in model["invalid"].values() if text not in problems))
            self.warnings.add(host, *map(spelling.warning, model["unknown"]))
        sites = list(dict.fromkeys(model.get("site", "") for model in self._models.values()))
        fleet = {"sites": sites, "writers": self._writers(), "undefined_content": []}
        if is_installing:
            self._check_conflicts()
            self._check_addresses(sites)
        if self._scope == "content":
            self._check_content(fleet["writers"])
            fleet["undefined_content"] = [] if self.problems.lines() else self._undefined_content(fleet["writers"])
        hosts = self._inventory.hosts if is_installing else self._inventory.servers
        names = {host: name for host in hosts if (name := self._of(host, "node_name"))}
        outside = [host for host in self._inventory.servers if host not in self._models and is_installing]
        rules = {
            host: f"{self._of(host, 'config_dir')}/firewall.nft"
            for host in outside
            if self._of(host, "firewall") and self._of(host, "site") in sites
        }
        return {**fleet, "node_names": names, "addresses": self._addresses(hosts), "unchanged_rules": rules}

    def _of(self, host: str, name: str) -> Any:
        """Return a host's value, or None if it is invalid. A host outside the run may lack the facts for it."""
        return self._models[host].get(name) if host in self._models else self._inventory.node(host).known(name, None)

    def _writers(self) -> dict[str, str]:
        """Return the server of each site whose variables describe the cluster-wide objects: the first in the run."""
        servers = [host for host in self._models if host in self._inventory.servers]
        return {self._of(host, "site") or "": host for host in reversed(servers)}

    def _check_conflicts(self) -> None:
        users = defaultdict(list)
        for host in self._inventory.hosts:
            users["node_name", "", self._of(host, "node_name")].append(host)
            users["bind_address", self._of(host, "site"), self._of(host, "bind_address")].append(host)
        for (name, _site, value), hosts in users.items():
            example = ", such as its full host name" if name == "node_name" else ""
            for host in hosts if value and len(hosts) > 1 else ():
                if host in self._models:
                    self.problems.add(host, f"{PREFIX}{name}: several hosts have {value}; give each its own{example}")

    def _check_addresses(self, sites: list[str]) -> None:
        """Report the hosts outside the run whose address the run needs, but cannot evaluate."""
        walled = {model.get("site") for model in self._models.values() if model.get("firewall")}
        for host in (host for host in self._inventory.hosts if host not in self._models):
            node = self._inventory.node(host)
            try:
                node.bind_address  # noqa: B018
            except Invalid as error:
                remedy = "Include the host in the run, or cache its facts"
                if self._of(host, "site") in walled:
                    self.problems.add(host, f"rostra_firewall needs this host's address, but {error}. {remedy}")
                elif node.is_server and self._of(host, "site") in sites:
                    self.warnings.add(host, f"new nodes get this server's ansible_host, because {error}. {remedy}")

    def _addresses(self, hosts: Iterable[str]) -> dict[str, str]:
        """Return the addresses of each site's nodes. One string costs Ansible less than a long list."""
        sites = defaultdict(list)
        for host in hosts:
            if is_ip_address(address := self._of(host, "bind_address") or ""):
                sites[self._of(host, "site") or ""].append(address)
        return {site: " ".join(dict.fromkeys(addresses)) for site, addresses in sites.items()}

    def _undefined_content(self, writers: Mapping[str, str]) -> list[Json]:
        """Return a query for each site with undefined cluster-wide variables, to find out whether they have objects."""
        queries = []
        for site, host in writers.items():
            is_secondary = bool(self._of(host, "is_follower"))
            wanted = content.wanted_objects(self._inventory.node(host).variables, is_secondary=is_secondary)
            if wanted["undefined"]:
                queries.append({"site": site, "host": host, "content": content.only_undefined(wanted)})
        return queries

    def _check_content(self, writers: Mapping[str, str]) -> None:
        for host in self._inventory.hosts:
            node = self._inventory.node(host)
            site = self._of(host, "site") or ""
            is_concerned = host in self._models or site in writers
            if not is_concerned:
                continue
            if host not in self._models:
                self.warnings.add(host, *map(spelling.warning, spelling.unknown_names(node.variables.raw)))
            values = self._content_of(node)
            for name, value in values.items():
                applied_site = self._of(host, "primary_datacenter") if site and name in content.OF_ALL_SITES else site
                servers = node.known("servers_by_site", {}).get(applied_site)
                if servers:
                    self._compare(node, name, value, self._inventory.node(writers.get(applied_site, servers[0])))

    def _content_of(self, node: Node) -> Json:
        """Return a host's valid cluster-wide variables, and report the others."""
        values = {name: self._value(node, name) for name in content.CLUSTER_WIDE}
        key = tuple(map(id, values.values()))  # most hosts share their values
        valid = {name: value for name, value in values.items() if not isinstance(value, Invalid)}
        if key not in self._judged:
            errors = [str(value) for value in values.values() if isinstance(value, Invalid)]
            self._judged[key] = (values, [*errors, *content.contradictions(valid)], list(content.remarks(valid)))
        _kept_alive, errors, remarks = self._judged[key]
        self.warnings.add(node.host, *remarks)
        (self.problems if node.host in self._models else self.warnings).add(node.host, *errors)
        return valid

    def _value(self, node: Node, name: str) -> Any:
        """Return a cluster-wide variable or its Invalid. A value without templates is converted only once."""
        raw = node.variables.raw.get(PREFIX + name)
        key = (name, id(raw))
        if key in self._values:
            return self._values[key][1]
        try:
            value = getattr(node, name)
        except Invalid as error:
            value = error
        if not names_used_by(raw):
            self._values[key] = (raw, value)
        return value

    def _compare(self, node: Node, name: str, value: Any, writer: Node) -> None:
        applied = self._value(writer, name)
        if value is applied or isinstance(applied, Invalid):
            return
        ignored = content.ignored_items(name, value, applied)
        text = f"{PREFIX}{name} is cluster-wide, so the play uses the value of {writer.host}, and would ignore"
        remedy = "Set the variable once, in the group all" if name in content.OF_ALL_SITES else "Set it once per site"
        is_usual_writer = writer.known("site_servers", [])[:1] == [node.host]
        if any(content.holds_deny(name, item) for item in ignored):
            self.problems.add(node.host, f"{text} a deny of this host. {remedy}")
        elif ignored and name in content.PRUNED and is_usual_writer:
            self.problems.add(node.host, f"{text} that of this host, whose objects it would delete. {remedy}")
        elif ignored:
            self.warnings.add(node.host, f"{text} that of this host. {remedy}")
