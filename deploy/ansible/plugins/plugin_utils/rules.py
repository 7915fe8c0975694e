"""The rules that one host's variables must satisfy."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from . import spelling
from .model import Node, is_ip_address
from .variables import OF_OTHER_ROLES, Invalid, convert

#: The plays take these directories over as a whole, so each must have this in its path.
OWN_PATH = "rostra"
_SITE_VARIABLES = ("datacenter", "datacenters", "primary_datacenter", "outbound_only_datacenters")


def checked_model(node: Node) -> dict[str, Any]:
    """Return the host's `rostra_model`, with its `problems` by the plays that they stop, and its `unknown` names."""
    model = node.as_result()
    invalid = model["invalid"]
    of_sites = [invalid[name] for name in _SITE_VARIABLES if name in invalid]
    of_installation = [text for name, text in invalid.items() if "block" not in name]
    for rule in (_one_site, _several_sites, _same_in_all_sites):
        with suppress(Invalid):  # it is reported already
            of_sites += rule(node)
    for rule in (_servers, _version, _addresses, _directories, _others):
        with suppress(Invalid):
            of_installation += rule(node)
    of_block = [text for name, text in invalid.items() if "block" in name or name == "data_dir"]
    if not of_block and not model["blocked_pairs"]:
        of_block = ["name the caller with -e rostra_block_source=SERVICE"]
    problems = {"sites": of_sites, "installation": of_sites + of_installation, "block": of_block}
    return {**model, "problems": problems, "unknown": spelling.unknown_names(node.variables.raw)}


def _one_site(node: Node) -> Iterator[str]:
    inventory = node.inventory
    if node.has_sites or (not node.is_server and node.host not in inventory.agents):
        return
    own = inventory.listed(node.host).datacenter
    names = list(dict.fromkeys([*inventory.servers_by_site, own]))
    if len(names) > 1:
        yield f"the hosts belong to several datacenters ({', '.join(names)}): list them in rostra_datacenters"


def _several_sites(node: Node) -> Iterator[str]:
    if not node.has_sites:
        return
    sites = node.datacenters
    own = node.inventory.listed(node.host)
    if "rostra_datacenter" not in own.variables.raw or own.datacenter != node.datacenter or own.datacenter not in sites:
        yield f"rostra_datacenter must be set in the inventory, to one of {', '.join(sites)}"
    elif node.operator_host and node.site_servers and node.operator_host not in node.site_servers:
        yield (
            f"rostra_operator_host: {node.operator_host} is not a server of {node.datacenter};"
            " set it in the variables of its own site, or use --limit"
        )
    for name in (name for name in sites if name not in node.servers_by_site):
        yield (
            f"rostra_datacenters: no host of rostra_servers has the rostra_datacenter {name};"
            " to select a site, use --limit instead of -e rostra_datacenter"
        )
    primary = node.primary_datacenter
    if primary not in sites:
        yield f"rostra_primary_datacenter: {primary} is not in rostra_datacenters"
    elif primary in node.outbound_only_datacenters:
        yield f"rostra_outbound_only_datacenters: the primary, {primary}, must accept connections from the other sites"
    for name in (name for name in node.outbound_only_datacenters if name not in sites):
        yield f"rostra_outbound_only_datacenters: {name} is not in rostra_datacenters"
    for name in (name for name in ("datacenter", "primary_datacenter") if name in node.config):
        yield f"rostra_config: remove {name}, and set rostra_{name}"


def _same_in_all_sites(node: Node) -> Iterator[str]:
    inventory = node.inventory
    if not node.has_sites or not inventory.servers:
        return
    first = inventory.listed(inventory.servers[0])
    for name in ("datacenters", "primary_datacenter", "outbound_only_datacenters", "data_dir", "token_file"):
        if getattr(inventory.listed(node.host), name) != getattr(first, name):
            yield f"rostra_{name} differs from that of {first.host}: set it once, for all sites"


def _servers(node: Node) -> Iterator[str]:
    count = len(node.site_servers)
    if not node.inventory.servers:
        yield "the inventory has no group rostra_servers: put one, three or five hosts into it"
    elif count and count % 2 == 0:
        yield (
            f"rostra_servers has {count} hosts{node.site and ' in '}{node.site}: use an odd number,"
            " because an even number tolerates no more failures than one server fewer"
        )


def _version(node: Node) -> Iterator[str]:
    if not node.package and not node.wheelhouse:
        yield (
            "rostra_wheelhouse is not set: build the archive with make wheelhouse, and give its path"
            " (or rostra_package, make deb)"
        )
    elif not node.version:
        yield f"rostra_version is not set, and the file name {node.wheelhouse} contains no version"
    elif re.search(r"/|^([.]*|current|proven|wheels)$", node.version):
        yield f"rostra_version: {node.version} cannot be the name of a version's directory: use one such as 1.2.3"


def _addresses(node: Node) -> Iterator[str]:
    if not {"127.0.0.1", "0.0.0.0"} & set(node.client_address.split()):
        yield (
            f"rostra_client_address: {node.client_address} must include 127.0.0.1,"
            " which the CLI and the host's resolver use"
        )
    if not is_ip_address(node.bind_address):
        yield f"rostra_bind_address: {node.bind_address} is not an IP address; set ansible_host or rostra_bind_address"


def _directories(node: Node) -> Iterator[str]:
    paths = {name: getattr(node, name) for name in ("install_dir", "config_dir", "data_dir", "backup_dir")}
    for name, path in {**paths, "token_file": os.path.dirname(node.token_file)}.items():
        if OWN_PATH not in path:
            yield (
                f"rostra_{name}: the plays would restrict access to {path} and destroy would delete it,"
                f" so use a dedicated directory, such as {path}/rostra"
            )
    places = (node.user, node.group, node.config_dir, node.data_dir)
    if node.package and places != ("rostra", "rostra", "/etc/rostra.d", "/var/lib/rostra"):
        yield (
            "rostra_user, rostra_group, rostra_config_dir and rostra_data_dir are fixed by the package: do not set them"
        )


def _others(node: Node) -> Iterator[str]:
    for name in (
        name for name in ("services", "checks") if node.known(name, None) and name in node.known("config", ())
    ):
        yield f"rostra_config would replace rostra_{name}: move its {name} into rostra_{name}"
    if not 0 <= node.known("batch_percent", 0) <= 100:
        yield "rostra_batch_percent must be between 0 and 100"
    try:
        node.variables.converted("rostra_operator_host")
        for name, spec in OF_OTHER_ROLES.items():
            is_used = node.dns_state if name.startswith("rostra_dns") else node.monitoring
            value = node.variables.get(name) if is_used else None
            if convert(name, value, spec) != value and not isinstance(value, int):
                yield f"{name} must be {' or '.join(filter(None, spec.get('choices', ['text'])))}"
    except Invalid as error:
        yield str(error)
