"""The model of the inventory: each host's variables in their types, and the values that follow from them.

A `Node` has an attribute for each variable, without the prefix. It raises Invalid only if the value is needed, so a
play that does not use a variable runs despite an error in it. `Node.as_result` is the tasks' `rostra_model`.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cache, cached_property
from pathlib import PurePath
from typing import Any

from ..module_utils.agent_config import listeners, merged
from ..module_utils.shapes import as_list, field, names_in
from . import content
from .variables import COLLECTION, DEFAULTS, EMPTY, OF_OTHER_ROLES, PREFIX, SPECS, Invalid, Variables, convert

Json = dict[str, Any]
LIVE_TOKEN_FILE = "/run/rostra-consul-token"  # noqa: S105
#: Only the server that writes these needs them, and they can be large.
_LARGE = ("intentions", "peer_intentions", "policies", "kv", "exports")
#: The variables in every host's model. Tasks choose the operator host, from the servers that they can reach.
SETTINGS = tuple(name for full in SPECS if (name := full.removeprefix(PREFIX)) not in (*_LARGE, "operator_host"))
#: An empty value of these would be used as it is.
_NEVER_EMPTY = (
    *("node_name", "datacenter", "bind_address", "client_address", "user", "group", "install_dir", "config_dir"),
    *("data_dir", "token_file", "backup_dir", "backup_token_file", "backup_on_calendar", "consul_unit"),
)
#: The defaults that depend on other variables. The role's defaults have them too, for the user's own templates.
_DERIVED_DEFAULTS: dict[str, Callable[[Node], Any]] = {
    "version": lambda node: os.path.basename(node.package) or _version_in(os.path.basename(node.wheelhouse)),
    "primary_datacenter": lambda node: next(iter(node.datacenters), ""),
    "node_name": lambda node: str(node.variables.get("inventory_hostname_short")),
    "bind_address": lambda node: node.ansible_host,
    "mesh_gateway_wan_address": lambda node: node.wan_address,
    "mesh_gateway_wan_port": lambda node: node.mesh_gateway_port,
    "mesh_gateway_dials_out": lambda node: node.datacenter in node.outbound_only_datacenters,
    "install_dir": lambda node: "/var/cache/rostra" if node.package else "/opt/rostra",
    "consul_token_file": lambda node: LIVE_TOKEN_FILE if node.consul_token else "",
    "consul_cluster_addresses": lambda node: [node.consul_address],
    "operator_host": lambda node: "",
}


class Inventory:
    """All nodes, as one host's task sees them.

    `variables_of` returns the variables that a host's own task would have. `listed_variables_of` lacks those of the
    play and of its roles, as `hostvars` does. Only these may assign a host to a site, because all plays must agree.
    """

    def __init__(
        self,
        groups: Mapping[str, Sequence[str]],
        variables_of: Callable[[str], Variables],
        here: str,
        listed_variables_of: Callable[[str], Variables] | None = None,
    ) -> None:
        self.servers = [str(host) for host in groups.get("rostra_servers", ())]
        self.agents = groups.get("rostra_agents", ())
        #: The controller's working directory, from which relative paths start.
        self.here = here
        self.node = cache(lambda host: Node(host, variables_of(host), self))
        self.listed = cache(lambda host: Node(host, (listed_variables_of or variables_of)(host), self))

    @cached_property
    def hosts(self) -> list[str]:
        return list(dict.fromkeys([*self.servers, *map(str, self.agents)]))

    @cached_property
    def servers_by_site(self) -> dict[str, list[str]]:
        sites: dict[str, list[str]] = {}
        for host in self.servers:
            sites.setdefault(self.listed(host).known("datacenter", DEFAULTS["rostra_datacenter"]), []).append(host)
        return sites


class Node:
    """One host. Each cached property is part of the result."""

    def __init__(self, host: str, variables: Variables, inventory: Inventory) -> None:
        self.host = host
        self.variables = variables
        self.inventory = inventory

    def __getattr__(self, name: str) -> Any:
        if PREFIX + name not in SPECS:
            raise AttributeError(name)
        self.__dict__[name] = self._read(name)
        return self.__dict__[name]

    def known(self, name: str, otherwise: Any) -> Any:
        """Return an attribute, or `otherwise` if it is invalid."""
        try:
            return getattr(self, name)
        except Invalid:
            return otherwise

    def as_result(self) -> Json:
        """Return all valid values, and the errors of the others as `invalid`."""
        result: Json = {"invalid": {}}
        for name in (*SETTINGS, "dns_state", "blocked_pairs"):
            try:
                result[name] = getattr(self, name)
            except Invalid as error:
                result["invalid"][name] = str(error)
        for name, attribute in vars(Node).items():
            if isinstance(attribute, cached_property):
                with suppress(Invalid):
                    result[name] = getattr(self, name)
        return result

    def _read(self, name: str) -> Any:
        if name in content.CLUSTER_WIDE:
            return content.read(self.variables, name)
        value = self.variables.converted(PREFIX + name)
        if value is None:
            return _DERIVED_DEFAULTS[name](self) if name in _DERIVED_DEFAULTS else DEFAULTS[PREFIX + name]
        if value == "" and name in _NEVER_EMPTY:
            raise Invalid(f"{PREFIX}{name} is empty: give a value, or remove the variable")
        for number, service in enumerate(value if name == "services" else ()):
            if not field(service, "name") or isinstance(field(service, "name"), (list, dict)):
                raise Invalid(f"rostra_services[{number}] needs one name: write a list of services, each with its name")
        for number, check in enumerate(value if name == "checks" else ()):
            if not any(field(check, key) for key in ("name", "id", "check_id")):
                raise Invalid(f"rostra_checks[{number}] has no name: write a list of checks, each with its name")
        return value

    def on_controller(self, path: str) -> str:
        return os.path.join(self.inventory.here, path)

    @property
    def ansible_host(self) -> str:
        return str(self.variables.get("ansible_host") or self.host)

    @property
    def reachable_address(self) -> str:
        """The node's address for other nodes. Without the facts that it needs, that is Ansible's address."""
        return self.known("bind_address", "") or self.known("ansible_host", self.host)

    @cached_property
    def here(self) -> str:
        return self.inventory.here

    @cached_property
    def undefined(self) -> list[str]:
        """The host's own variables that are empty without saying so. They must remove nothing."""
        names = [name for full in EMPTY if (name := full.removeprefix(PREFIX)) not in content.CLUSTER_WIDE]
        return [name for name in names if not self.known(name, True) and not self.variables.is_emptied(PREFIX + name)]

    @cached_property
    def dns_state(self) -> str:
        """The state of DNS forwarding, or "" to leave it as it is."""
        return convert("rostra_dns_state", self.variables.get("rostra_dns_state") or None, _DNS_STATE) or ""

    @cached_property
    def blocked_pairs(self) -> list[list[str]]:
        """The source and destination of each host deny of the play `block`."""
        sides = []
        for name in ("block_source", "block_destination"):
            try:
                sides.append(names_in(getattr(self, name), is_denied=True) if getattr(self, name) else [])
            except ValueError as error:
                raise Invalid(f"{PREFIX}{name} {error}") from None
        return [[source, destination] for source in sides[0] for destination in sides[1]]

    # Sites. Without rostra_datacenters, the whole inventory is one site.

    @cached_property
    def is_server(self) -> bool:
        return self.host in self.inventory.servers

    @cached_property
    def has_sites(self) -> bool:
        return bool(self.datacenters)

    @cached_property
    def site(self) -> str:
        """The datacenter, or "" if the inventory has only one."""
        return self.datacenter if self.has_sites else ""

    @cached_property
    def is_follower(self) -> bool:
        return self.has_sites and self.datacenter != self.primary_datacenter

    @cached_property
    def servers_by_site(self) -> dict[str, list[str]]:
        return self.inventory.servers_by_site if self.has_sites else {"": self.inventory.servers}

    @cached_property
    def site_servers(self) -> list[str]:
        return self.servers_by_site.get(self.site, [])

    @cached_property
    def primary_servers(self) -> list[str]:
        return self.servers_by_site.get(self.primary_datacenter, []) if self.has_sites else self.site_servers

    @cached_property
    def linked_addresses(self) -> list[str]:
        """The addresses from which the servers of other sites connect to this host."""
        if not self.is_server or self.datacenter in self.outbound_only_datacenters:
            return []
        others = [self.inventory.node(host) for host in self.inventory.servers if host not in self.site_servers]
        addresses = (other.known("wan_address", "") or other.reachable_address for other in others)
        return [address for address in dict.fromkeys(addresses) if is_ip_address(address)]

    @cached_property
    def link_order(self) -> list[str]:
        """The sites to which this site opens a link: those before it that accept connections. The primary is first."""
        accepting = [site for site in self.datacenters if site not in self.outbound_only_datacenters]
        order = list(dict.fromkeys([self.primary_datacenter, *accepting, self.datacenter]))
        return order[: order.index(self.datacenter)]

    # The installation.

    @cached_property
    def is_packaged(self) -> bool:
        return bool(self.package)

    @cached_property
    def program(self) -> str:
        return "/usr/bin/rostra" if self.is_packaged else f"{self.install_dir}/current/bin/rostra"

    @cached_property
    def own_python(self) -> str:
        return "/usr/lib/rostra/bin/python" if self.is_packaged else f"{self.install_dir}/current/bin/python"

    @cached_property
    def addons(self) -> list[str]:
        """The add-ons that come with this version. Envoy's Debian package has a version of its own."""
        return [*(["envoy"] if self.envoy and not self.is_packaged else []), *dict.fromkeys(self.clouds)]

    @cached_property
    def cloud_packages(self) -> list[str]:
        """The Debian packages of the cloud SDKs, which `make deb` puts beside the main one."""
        directory, name = os.path.split(self.package)
        suffix = name.removeprefix("rostra")
        return [os.path.join(directory, f"rostra-{cloud}{suffix}") for cloud in self.addons if self.is_packaged]

    @cached_property
    def installation(self) -> Json:
        """The description of the installation for the modules."""
        names = ("is_packaged", "consul_command", "user", "group", "install_dir", "config_dir", "data_dir", "program")
        return {
            **{name: getattr(self, name) for name in names},
            "version": self.version or "none",
            "addons": self.addons,
            "python": self.own_python,
            "needrestart": _NEEDRESTART,  # the package has the same file
        }

    @cached_property
    def units(self) -> list[str]:
        return ["rostra-server.service", "rostra.service"] if self.is_server else ["rostra.service"]

    @cached_property
    def unit_files(self) -> list[str]:
        """The units that the plays write. The package has the same."""
        return [] if self.is_packaged else [*self.units, "rostra-proxies.service"]

    @cached_property
    def rewritten(self) -> list[str]:
        """The files that an upgrade rewrites besides the program, and restores if it fails."""
        return [f"{self.config_dir}/rostra.json", *(f"/etc/systemd/system/{unit}" for unit in self.unit_files)]

    @cached_property
    def traces(self) -> list[str]:
        """All that the plays leave on a host, except units, backups, the user and its group."""
        directories = [self.install_dir, self.config_dir, self.data_dir, f"{self.data_dir}.before-recovery"]
        timer = "/var/lib/systemd/timers/stamp-rostra-backup.timer"
        return [
            "/usr/local/bin/rostra",
            "/usr/bin/rostra",
            *directories,
            self.backup_token_file,
            self.token_file,
            timer,
        ]

    @cached_property
    def has_backups_among_traces(self) -> bool:
        return any(PurePath(self.backup_dir).is_relative_to(path) for path in self.traces)

    # The agent's configuration.

    @property
    def all_services(self) -> list[Json]:
        services = list(self.services)
        if self.https_port:
            services.append({"name": "rostra-agent", "port": self.https_port})
        if self.mesh_gateway:
            wan = {"address": self.mesh_gateway_wan_address or self.bind_address, "port": self.mesh_gateway_wan_port}
            gateway = {"kind": "mesh-gateway", "name": "mesh-gateway", "port": self.mesh_gateway_port}
            meta = {"meta": {"dial-out": "true"}} if self.mesh_gateway_dials_out else {}
            services.append({**gateway, **meta, "tagged_addresses": {"wan": wan}})
        return services

    @cached_property
    def service_names(self) -> list[str]:
        gateway = ["mesh-gateway"] if self.mesh_gateway else []
        https = ["rostra-agent"] if self.https_port else []
        return [str(field(service, "name")) for service in self.services] + https + gateway

    @cached_property
    def permitted_services(self) -> list[str]:
        """The services that the agent may register. A terminating gateway needs the leaves of those behind it."""
        linked = [
            str(field(service, "Name"))
            for entry in self.config_entries
            if field(entry, "Kind") == "terminating-gateway" and str(field(entry, "Name")) in self.service_names
            for service in as_list(field(entry, "Services"))
            if isinstance(service, dict)
        ]
        return self.service_names + [name for name in linked if name != "*"]

    @cached_property
    def listen_address(self) -> str:
        return str(self.config.get("bind_addr", self.known("bind_address", "")))

    @cached_property
    def listeners(self) -> list[list[Any]]:
        wanted = self.known("agent_config", None)
        return listeners(merged(wanted["settings"], wanted["overrides"])) if wanted else []

    @cached_property
    def agent_config(self) -> Json:
        """The input from which `module_utils/agent_config.py` composes rostra.json."""
        optional = {
            "consul_api": self.consul_api,
            "advertise_addr_wan": self.wan_address,
            "primary_datacenter": self.primary_datacenter if self.has_sites else "",
        }
        settings = {
            "node_name": self.node_name,
            "datacenter": self.datacenter,
            "data_dir": self.data_dir,
            "bind_addr": self.bind_address,
            "client_addr": self.client_address,
            "server": self.is_server,
            "retry_join": [self.inventory.node(host).reachable_address for host in self.site_servers],
            "ports": {"http": self.http_port, "dns": self.dns_port, "https": self.https_port or -1},
            "addresses": {"https": self.bind_address},
            "acl": {"enabled": True, "default_policy": "deny", "enable_token_persistence": True},
            "services": self.all_services,
            "checks": self.checks,
            **{name: value for name, value in optional.items() if value},
        }
        servers = map(self.inventory.node, self.site_servers)
        return {
            "settings": settings,
            "guessed_servers": [one.reachable_address for one in servers if not one.known("bind_address", "")],
            "switches": {"mesh": self.offline_mesh, "http": self.offline_http},
            "key_prefixes": self.offline_key_prefixes,
            "overrides": self.config,
        }

    # The arguments of `rostra migrate`.

    @cached_property
    def consul_access(self) -> list[str]:
        flags = ("token-file", "ca-file", "client-cert", "client-key")
        return [f"-from-{flag}={getattr(self, 'consul_' + flag.replace('-', '_'))}" for flag in flags]

    @cached_property
    def of_consul_host(self) -> list[str]:
        configs = [f"-from-config={path}" for path in self.consul_config]
        return [
            f"-out={self.config_dir}/from-consul.json",
            f"-from={self.consul_address}",
            *self.consul_access,
            *configs,
        ]

    @cached_property
    def migrate_agent(self) -> list[str]:
        return ["rostra", "migrate", "agent", *self.of_consul_host, *(["-force"] if self.accepts_differences else [])]

    @cached_property
    def migrate_cluster(self) -> list[str]:
        own = [f"-token-file={self.token_file}", f"-record={self.config_dir}/from-consul.record"]
        return ["rostra", "migrate", "cluster", *own, f"-from={self.consul_address}", *self.consul_access]

    @cached_property
    def live_commands(self) -> dict[str, list[str]]:
        """The subcommand of `rostra migrate` that each step of a live migration runs on every host."""
        directory = f"-from-config={(self.consul_config or ['/etc/consul.d'])[-1]}"
        stop = f"-stop=systemctl disable --now {shlex.quote(self.consul_unit)}"
        return {
            "follow": ["attach", *self.of_consul_host],
            "sidecars": ["sidecar"],
            "front": ["front", *self.of_consul_host],
            "grpc": ["grpc"],
            "own-ports": ["own-ports", directory],
            "finalize": ["retire", stop, *self.of_consul_host, *(["-force"] if self.accepts_differences else [])],
            "undo-own-ports": ["own-ports", "-undo", directory],
            "undo-grpc": ["grpc", "-undo"],
            "undo-front": ["front", "-undo"],
            "undo-sidecars": ["sidecar", "-undo"],
            "abandon": ["attach", "-undo"],
        }


def is_ip_address(text: str) -> bool:
    return bool(re.search(r"^([0-9]+[.]){3}[0-9]+$|:", text))


def _version_in(file_name: str) -> str:
    """Return the version, with its revision if the name has one."""
    found = re.search(r"[0-9]+[.][0-9]+[.][0-9]+(?:[.]?[a-z]+[0-9]+)?(?:-[0-9]+(?=-))?", file_name)
    return found[0] if found else ""


_DNS_STATE = OF_OTHER_ROLES["rostra_dns_state"]
_NEEDRESTART = (COLLECTION / "roles/rostra/files/needrestart/rostra.conf").read_text()
