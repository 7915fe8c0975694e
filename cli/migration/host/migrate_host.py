"""Plans the move of one host from Consul's agent to Rostra's, for `migrate agent`, `rehearse` and `retire`."""

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from copy import deepcopy
from typing import TYPE_CHECKING, NamedTuple

from rostra.cli.api import ApiError, Client, Json, path
from rostra.cli.errors import failing
from rostra.cli.migration.host.consul_agent import Taken, defined_besides, definitions
from rostra.cli.migration.host.consul_host import CONFIG_DIR, ConsulHost, agent_tokens, revealed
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
    content |= _carried_settings(host, own, notes, takes_over=takes_over)
    if host.data_dir and not host.paths:
        notes.append(f"{CONFIG_DIR} is missing, so watches and most settings are not copied: give -from-config")
    # Without a file, Rostra's configuration is unknown, and may well have these settings.
    (differences if file else notes).extend(_differing_settings(host, own, keeps_ports=keeps_ports))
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
    settings = _carried_settings(host, _files_beside(file), notes, takes_over=False)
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


# -- Consul's settings that its clients notice -------------------------------------------------------------------------

#: Prefixes of the keys that are copied.
_CARRIED = (
    *("node_meta", "tagged_addresses", "advertise_addr_wan", "translate_wan_addrs"),
    *("domain", "alt_domain", "recursors", "dns_config."),
    *("http_config.", "limits.", "default_query_time", "max_query_time", "session_ttl_min", "ui"),
    *("check_update_interval", "check_output_max_size", "discard_check_output", "telemetry."),
    *("acl.down_policy", "acl.enable_key_list_policy", "acl_down_policy", "acl_enable_key_list_policy"),
)
_ANONYMOUS = "anonymous"
_ADDRESSES = ("client_addrs", "http_addrs", "dns_addrs")
#: Settings that read private keys, run programs or decide access. They are only compared.
_COMPARED = (
    "check_tls",
    *("enable_script_checks", "disable_remote_exec", "acl_enabled", "acl_default_policy", "default_intention_policy"),
)
#: Settings that are compared only if Consul has their port open.
_OF_PORT = {"https_verify": "https_port", "grpc_verify": "grpc_tls_port"}
#: Settings that Consul's API reports, even if a flag set them: their field in DebugConfig, and Consul's default.
_REPORTED = {
    "recursors": ("DNSRecursors", None),
    "domain": ("DNSDomain", "consul."),
    "alt_domain": ("DNSAltDomain", ""),
    "dns_config.service_ttl": ("DNSServiceTTL", None),
    "dns_config.node_ttl": ("DNSNodeTTL", "0s"),
    "dns_config.only_passing": ("DNSOnlyPassing", False),
}


def _carried_settings(host: ConsulHost, own: ConfigFiles, notes: list[str], *, takes_over: bool) -> Json:
    """Return Consul's settings and tokens for a configuration file. Rostra's `own` values win, and add to `notes`."""
    found: Json = {f"acl.tokens.{name}": secret for name, secret in _tokens(host, own, notes).items()}
    for key, value in _settings(host).items():
        present = own.as_written.get(key)
        if present is None:
            found[key] = value
            continue
        if isinstance(value, dict) and isinstance(present, dict):
            found[key] = {name: one for name, one in value.items() if name not in present}
            present = {name: present.get(name, one) for name, one in value.items()}
        if present != value:
            notes.append(f"{key} keeps its value from {own.given[key].where}, which differs from Consul's")
    present_watches = list(map(revealed, own.watches))
    watches = [one for one in map(revealed, host.files.watches) if one not in present_watches]
    if watches and takes_over:
        found["watches"] = watches
    elif watches:
        notes.append("watches stay with Consul until its agent is replaced, so that no handler runs twice")
    nested: Json = {}
    for key, value in found.items():
        *parents, last = key.split(".")
        block = nested
        for parent in parents:
            block = block.setdefault(parent, {})
        block[last] = value
    return nested


def _settings(host: ConsulHost) -> Json:
    found = {}
    for key, (field, default) in _REPORTED.items():
        if (value := host.debug_config.get(field)) and value != default:
            found[key] = value
    # DebugConfig is stale after a reload, so the files win.
    found |= {key: value for key, value in host.files.as_written.items() if key.startswith(_CARRIED)}
    if meta := {name: one for name, one in (host.about.get("Meta") or {}).items() if not name.startswith("consul-")}:
        found["node_meta"] = meta
    return found


def _tokens(host: ConsulHost, own: ConfigFiles, notes: list[str]) -> dict[str, str]:
    present = agent_tokens(own, str(own.values.get("data_dir", "")))
    tokens = {name: secret for name, secret in host.tokens.items() if name not in present}
    for name in ("default", "dns"):
        if name in present and present[name] != host.tokens.get(name, host.tokens.get("default", _ANONYMOUS)):
            notes.append(f"Rostra's agent keeps its own {name} token, which differs from Consul's")
    if host.debug_config.get("ACLsEnabled") and not (tokens | present).keys() & {"default", "dns"}:
        tokens["dns"] = _ANONYMOUS  # Rostra would use its agent token, and reveal names that Consul hides
        notes.append("Consul's agent has no default or DNS token, so Rostra's DNS uses the anonymous token too")
    for_files = "config_file_service_registration"
    has_tokenless = any(not one.value.get("token") for one in (*own.services, *own.checks))
    if has_tokenless and for_files not in present and tokens.keys() & {"default", for_files}:
        # Consul's token would otherwise replace the one that Rostra's own definitions are registered with.
        tokens[for_files] = present.get("default") or present.get("agent", "")
    return tokens


def _differing_settings(host: ConsulHost, own: ConfigFiles, *, keeps_ports: bool) -> Iterator[str]:
    """Yield each of Consul's settings that is neither copied nor matched by Rostra's `own` files."""
    from rostra.agent.config.ignored import IGNORED_BY_NAME
    from rostra.agent.settings.table import DEFAULTS, SETTINGS

    theirs: Json = host.files.values
    ours: Json = {**DEFAULTS, **own.values}
    compared = _COMPARED if keeps_ports else _ADDRESSES + _COMPARED
    for name in (*compared, *(name for name, port in _OF_PORT.items() if theirs.get(port, -1) > 0)):
        if name in theirs and theirs[name] != ours[name]:
            where, key = host.files.origins[name]
            yield f"{key} ({where}) is not copied: give {SETTINGS[name].name} that value in Rostra's configuration"
    if theirs.get("https_port", -1) > 0 >= ours["https_port"] and not keeps_ports:
        yield "Consul's agent serves HTTPS: set ports.https and a certificate in Rostra's configuration"
    for name, given in host.files.ignored.items():
        row = IGNORED_BY_NAME[name]
        if row.warns_if is not None and row.warns_if(given.value):
            yield f"{given.key} ({given.where}) is not supported: {row.reason}"
