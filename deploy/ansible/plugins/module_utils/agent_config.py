"""Compose a host's rostra.json from the inventory and from the settings that the host keeps.

Some settings are defaults only for new hosts, because an upgrade must not put keys on disk, change the reads that
applications get, or remove nodes. Any other host keeps its values, or their absence.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from .shapes import as_list, field

#: {key: its block} of the switches whose values a host keeps.
KEPT_SWITCHES = {"mesh": "offline_start", "http": "offline_start", "replace_forwarded_headers": "proxy"}
_ON_FOR_NEW_HOSTS = ("mesh", "http")
#: The settings that the plays write without rostra_config.
SETTINGS_OF_VARIABLES = frozenset(
    {
        *("node_name", "datacenter", "primary_datacenter", "data_dir", "server", "retry_join", "reconnect_timeout"),
        *("bind_addr", "client_addr", "advertise_addr_wan", "addresses.https", "ports.http", "ports.dns"),
        *("ports.https", "acl.enabled", "acl.default_policy", "acl.enable_token_persistence", "consul_api"),
        *("services", "checks", "max_feature_level", "offline_start.key_prefixes"),
        *(f"{block}.{key}" for key, block in KEPT_SWITCHES.items()),
    }
)
NEW_SITE_RECONNECT_TIMEOUT = "168h"
#: {key in `ports`: the setting with its default address}
_LISTENERS = {
    **dict.fromkeys(("http", "https", "dns", "grpc", "grpc_tls"), "client_addr"),
    **dict.fromkeys(("serf_lan", "server"), "bind_addr"),
}


def kept_settings(config_dir: Path, data_dir: Path) -> dict[str, Any]:
    """Return the values that the host keeps. None stands for an absent one. A new host lacks `reconnect_timeout`."""
    config = {}
    try:
        config = json.loads((config_dir / "rostra.json").read_bytes())
    except FileNotFoundError:
        if not (data_dir / "node-id").exists():
            return {**dict.fromkeys(KEPT_SWITCHES), **dict.fromkeys(_ON_FOR_NEW_HOSTS, True)}
    except ValueError:
        pass
    kept = {key: _at(config, block, key) for key, block in KEPT_SWITCHES.items()}
    return {**kept, **{name: _at(config, name) for name in ("reconnect_timeout", "retry_join")}}


def compose(wanted: Mapping[str, Any], kept: Mapping[str, Any], held_level: int) -> str:
    """Return the file's text. `wanted` is the role's variable `rostra_agent_config`."""
    config = wanted["settings"]
    for key, block in KEPT_SWITCHES.items():
        chosen = wanted["switches"].get(key)
        value = kept[key] if chosen is None else chosen
        if value is not None:
            config = merged(config, {block: {key: value}})
    if wanted["key_prefixes"]:
        config = merged(config, {"offline_start": {"key_prefixes": wanted["key_prefixes"]}})
    # A new server copies the timeout, or its absence, from the existing servers.
    timeouts = [one["reconnect_timeout"] for one in (kept, *wanted["kept_by_servers"]) if "reconnect_timeout" in one]
    timeout = timeouts[0] if timeouts else NEW_SITE_RECONNECT_TIMEOUT
    if config["server"] and timeout:
        config = {**config, "reconnect_timeout": timeout}
    if wanted.get("guessed_servers") and kept.get("retry_join"):  # a guess does not replace an address that works
        known = [address for address in config["retry_join"] if address not in wanted["guessed_servers"]]
        config = {**config, "retry_join": list(dict.fromkeys([*as_list(kept["retry_join"]), *known]))}
    if held_level:
        config = {**config, "max_feature_level": held_level}
    return json.dumps(merged(config, wanted["overrides"]), indent=4, sort_keys=True) + "\n"


def definition_ids(config: Mapping[str, Any]) -> dict[str, list[str]]:
    """Return the IDs of a configuration's `services` and `checks`."""
    return {
        kind: [
            str(field(one, "id") or field(one, "check_id") or field(one, "name"))
            for one in as_list(config.get(kind))
            if isinstance(one, dict)
        ]
        for kind in ("services", "checks")
    }


def setting_names(config: Mapping[str, Any]) -> list[str]:
    """Return the name of each setting. That of a setting in a block is `block.key`."""
    return [
        name
        for key, value in config.items()
        for name in ([f"{key}.{inner}" for inner in value] if isinstance(value, Mapping) else [key])
    ]


def listeners(config: Mapping[str, Any]) -> list[list[Any]]:
    """Return the name, address and port of each listener that a configuration sets. An address may be a template."""
    found = []
    for name, key in _LISTENERS.items():
        port = _at(config, "ports", name)
        addresses = config.get(name) if name == "serf_lan" else _at(config, "addresses", name)
        is_used = name != "server" or config.get("server")
        if is_used and isinstance(port, int) and 0 < port <= 65535:
            found += [[name, address, port] for address in str(addresses or config.get(key)).split()]
    return found


def merged(base: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    result = dict(base)
    for key, value in changes.items():
        are_blocks = isinstance(value, Mapping) and isinstance(base.get(key), Mapping)
        result[key] = merged(base[key], value) if are_blocks else value
    return result


def _at(value: Any, *keys: str) -> Any:
    with suppress(KeyError, TypeError):
        for key in keys:
            value = value[key]
        return value
    return None
