"""Plans the move of one host from Consul's agent to Rostra's, for `migrate agent`, `rehearse` and `retire`."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from copy import deepcopy
from typing import TYPE_CHECKING, NamedTuple

from rostra.cli.api import ApiError, Client, Json, path
from rostra.cli.errors import failing
from rostra.cli.migration.host import consul_settings
from rostra.cli.migration.host.consul_agent import Taken, defined_besides, definitions
from rostra.cli.migration.host.consul_host import CONFIG_DIR, ConsulHost
from rostra.cli.migration.host.consul_registrations import Registration, take_registrations
from rostra.cli.migration.migrate_consul_api import setting_for
from rostra.runtime.migration.front import is_consul
from rostra.runtime.migration.front_obstacles import of_proxies, of_settings

if TYPE_CHECKING:
    from rostra.agent.config.as_written import ConfigFiles


class HostPlan(NamedTuple):
    """What to write and register on a host, and what its clients would notice."""

    content: Json  # of the configuration file
    registrations: list[Registration]
    all_in_file: Json  # the content, together with what `registrations` would register
    notes: list[str]
    differences: list[str]
    drops_checks: bool  # whether a take-over would lose a check or a maintenance mode
    node: str  # in Consul
    is_server: bool
    socket: str  # of Rostra's agent, or ""


def plan_host(
    source: Client, consul_paths: Sequence[str], file: str, *, takes_over: bool, keeps_ports: bool = False
) -> HostPlan:
    """Read Consul's agent, and Rostra's configuration beside `file`, which may be "". Change nothing. Raises Failed.

    With `keeps_ports`, Rostra gets all ports of Consul's agent and its sidecars, as in a live migration.
    """
    besides, address = defined_besides(file) if file else ((), "")
    own = _files_beside(file)
    with failing("Error reading the services of Consul's agent"):
        host = ConsulHost(source, consul_paths)
        taken = definitions(host, besides, takes_over=takes_over, keeps_ports=keeps_ports)
        content = taken.definitions | setting_for(source, file)
    notes = list(taken.notes)
    differences = _unread(host, taken)
    content |= consul_settings.carried(host, own, notes, takes_over=takes_over)
    if host.data_dir and not host.paths:
        notes.append(f"{CONFIG_DIR} is missing, so watches and most settings are not copied: give -from-config")
    # Without a file, Rostra's configuration is unknown, and may well have these settings.
    (differences if file else notes).extend(consul_settings.differences(host, own, keeps_ports=keeps_ports))
    all_in_file = deepcopy(content)
    registrations = []
    if takes_over and file:
        registrations = take_registrations(host, content, taken.maintenance)
    elif takes_over and taken.maintenance:
        differences.append("maintenance mode is carried over only with -out")
    elif takes_over and (host.stored_services or host.stored_checks):
        notes.append("without -out, what was registered over HTTP is printed too, and would return at each reload")
    consul_address = host.debug_config.get("AdvertiseAddrLAN")
    if file and consul_address and address != consul_address:  # one template can give them different addresses
        notes.append(
            f'Rostra gives this node the address {address}. To keep Consul\'s, set advertise_addr = "{consul_address}"'
        )
    node = host.debug_config.get("NodeName", "")
    if node and own.values.get("node_name", node) != node:
        notes.append(f"this node is {node} in Consul and {own.values['node_name']} in Rostra, so its DNS name changes")
    socket = f"{own.values.get('data_dir', '')}/agent.sock"
    return HostPlan(
        content,
        registrations,
        all_in_file,
        notes,
        differences,
        drops_checks=bool(taken.unknown or (taken.maintenance and not file)),
        node=node,
        is_server=bool(host.debug_config.get("ServerMode")),
        socket=socket if os.path.exists(socket) else "",
    )


def settings_only(host: ConsulHost, file: str, notes: list[str]) -> Json:
    """Return the content of `file` for an attached host, whose agent follows Consul's services and token by itself."""
    settings = consul_settings.carried(host, _files_beside(file), notes, takes_over=False)
    tokens = settings.get("acl", {}).pop("tokens", {})
    if "dns" in tokens and "dns" in host.tokens:  # Consul's API does not reveal it
        settings["acl"]["tokens"] = {"dns": tokens["dns"]}
    return {"services": [], **settings, **setting_for(host.source, file)}


def live_obstacles(source: Client) -> list[str]:
    """Return the obstacles that stop only a live migration. `plan_host` reports a Consul that cannot be read."""
    with suppress(ApiError):
        settings = source.get(path("agent", "self")).get("DebugConfig") or {}
        if is_consul(settings):
            return [*of_settings(settings), *of_proxies(source.get(path("agent", "services")))]
    return []


def _files_beside(file: str) -> ConfigFiles:
    from rostra.agent.config.as_written import ConfigFiles

    return ConfigFiles([os.path.dirname(os.path.abspath(file))], os.path.abspath(file)) if file else ConfigFiles([])


def _unread(host: ConsulHost, taken: Taken) -> list[str]:
    """Return a difference for each part of Consul's state that could not be read."""
    found = list(host.problems)
    if taken.unknown:
        found.append(
            f"Consul does not report how it runs {', '.join(taken.unknown)}. If a check was added by a reload or has a"
            " secret header, give its file with -from-config. If it is a script that was registered over HTTP, define"
            " its service in another file of Rostra's agent, so that this command skips it"
        )
    readable = host.stored_services.keys() | host.file_services.keys()
    hidden = [one["id"] for one in taken.definitions["services"] if one["id"] not in readable]
    if hidden and host.debug_config.get("ACLsEnabled"):
        found.append(f"Consul does not report the tokens of {', '.join(hidden)}: give their files with -from-config")
    return found
