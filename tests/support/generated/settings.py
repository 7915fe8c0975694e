"""Draws settings from the product's table, for the simulation of the whole cluster and the torture test.

A new switch, number or duration takes part by itself. Any other setting needs `VALUES`, or a reason in `EXCLUDED`.
"""

import random
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from rostra.agent.config import SETTINGS, Config

#: The values of settings that cannot be derived from their defaults, by key.
VALUES: dict[str, tuple[Any, ...]] = {
    "acl.down_policy": ("deny", "async-cache"),
    "acl.token_secrets": ("sealed",),
    "advertise_reconnect_timeout": ("10s", "60s"),
    "alt_domain": ("example",),
    "autopilot.min_quorum": (3,),
    "consul_api": ("1.22",),
    "default_intention_policy": ("allow", "deny"),
    "dns_config.recursor_strategy": ("random",),
    "dns_config.service_ttl": ({"*": "5s"},),
    "http_config.response_headers": ({"X-Site": "test"},),
    "limits.request_limits.mode": ("permissive", "enforcing"),
    "limits.request_limits.read_rate": (10, 100),
    "limits.request_limits.write_rate": (10, 100),
    "limits.rpc_rate": (10, 100),
    "log_level": ("debug",),
    "node_meta": ({"rack": "r1"},),
    "offline_start.key_prefixes": ([""], ["register/"]),
    "reconnect_timeout": ("8h",),
    "session_failure_timeout": ("20s", "60s"),
    "telemetry.metrics_prefix": ("rostra",),
    "telemetry.prefix_filter": (["-consul.raft"],),
}
#: Regular expressions for the keys that are never drawn, each with the reason.
EXCLUDED = {
    r"-.*|server|bootstrap.*|read_replica|node_(name|id)|(primary_)?datacenter|data_dir|encrypt|.*_token|.*join.*"
    r"|acl\.(enabled|default_policy|tokens\..*)|(connect|peering)\.enabled|primary_gateways"
    r"|connect\.enable_mesh_gateway_wan_federation": "it decides the cluster's shape or credentials",
    r"ports\..*|.*_addr(_.*)?|addresses\..*|tagged_addresses|serf_lan|.*_cidrs|domain|unix_sockets\..*"
    r"|dns_config\.trusted_networks|http_config\.(block_endpoints|allow_write_http_from)"
    r"|check_targets": "the workloads would no longer reach the agent",
    r"tls\..*|auto_encrypt\..*|enable_agent_tls_for_checks|.*_dirs?|pid_file|log_file|.*syslog.*|recursors"
    r"|telemetry\.(.*_address|dogstatsd_.*)|connect\.ca_.*|config_entries\..*": "it needs files or other servers",
    r"proxy\.tcp_engine": "it chooses a proxy, and the torture test runs both",
    r"disable_remote_exec": "it starts a child process",
    r"retry_max": "it makes an agent give up, which no promise covers",
    r"max_feature_level": "a held level has weaker promises, which the tests of upgrades check",
}
_FACTORS = (0.5, 2, 6)
_AUTOMATIC_ACTIONS = (Path(__file__).parents[3] / "docs/reference/automatic-actions.md").read_text()


def drawable() -> dict[str, tuple[Any, ...]]:
    """Return the values that can be drawn, by key. A setting without any has an empty tuple."""
    defaults = Config()
    return {
        setting.name: VALUES.get(setting.name) or _derived(getattr(defaults, name), setting.kind.expects)
        for name, setting in SETTINGS.items()
        if not excluded_because(setting.name)
    }


def excluded_because(key: str) -> str:
    return next((reason for pattern, reason in EXCLUDED.items() if re.fullmatch(pattern, key)), "")


def draw(rng: random.Random) -> tuple[str, Any]:
    """Return a key and a value. The product may still refuse the value, or its combination with others."""
    table = {key: values for key, values in drawable().items() if values}
    governing = [key for key in table if _governs_automatic_action(key)]
    key = rng.choice(rng.choice((list(table), list(table), governing)))
    return key, rng.choice(table[key])


def nested(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return settings with dotted keys as the blocks of a configuration file."""
    blocks: dict[str, Any] = {}
    for key, value in settings.items():
        *names, last = key.split(".")
        block = blocks
        for name in names:
            block = block.setdefault(name, {})
        block[last] = value
    return blocks


def _governs_automatic_action(key: str) -> bool:
    """Return whether the table of automatic actions names this setting. Those decide how failures are handled."""
    return f"`{key}`" in _AUTOMATIC_ACTIONS


def _derived(default: object, expects: str) -> tuple[Any, ...]:
    if expects == "true or false":
        return (True, False) if default is None else (not default,)
    if type(default) is float and "duration" in expects:
        return tuple(f"{(default or 5) * factor:.1f}s" for factor in _FACTORS)
    if type(default) is int:
        return tuple(int((default or 2) * factor) for factor in _FACTORS)
    return ()
