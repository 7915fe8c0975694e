"""Carries over the settings of a Consul agent that its clients notice, and names those that the operator must set."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from rostra.cli.api import Json
from rostra.cli.migration.host.consul_host import ConsulHost, agent_tokens, revealed

if TYPE_CHECKING:
    from rostra.agent.config.as_written import ConfigFiles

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


def carried(host: ConsulHost, own: ConfigFiles, notes: list[str], *, takes_over: bool) -> Json:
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


def differences(host: ConsulHost, own: ConfigFiles, *, keeps_ports: bool) -> Iterator[str]:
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
