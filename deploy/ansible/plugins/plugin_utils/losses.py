"""Find what a play would remove from a host only because a variable is undefined."""

from __future__ import annotations

from collections.abc import Iterator

from ..module_utils.agent_config import SETTINGS_OF_VARIABLES, setting_names
from .preflight import Json, removed_ids
from .variables import PREFIX, undefined_error


def losses(model: Json, host: Json) -> Iterator[str]:
    """Yield an error for each undefined variable because of which the play would remove something from the host."""
    previous = host.get("configured", {})
    overrides = model["config"]
    removed = removed_ids(model, host)
    built_in = {"mesh_gateway": "mesh-gateway", "https_port": "rostra-agent"}
    lost_settings = set(previous.get("settings", ())) - set(setting_names(overrides))
    lost_addons = set() if host["has_version"] else set(host["active_addons"])
    lost = {
        "services": removed["services"] - set(built_in.values()) if "services" not in overrides else (),
        "checks": removed["checks"] if "checks" not in overrides else (),
        **{name: removed["services"] & {service} for name, service in built_in.items()},
        "config": lost_settings - SETTINGS_OF_VARIABLES,
        "offline_key_prefixes": lost_settings & {"offline_start.key_prefixes"},
        "max_feature_level": lost_settings & {"max_feature_level"},
        "firewall": ["the firewall rules"] if host.get("has_rules") else (),
        "envoy": ["Envoy"] if "envoy" in lost_addons and not model["envoy_package"] else (),
        "clouds": [f"the SDK of {cloud}" for cloud in lost_addons - {"envoy"}],
    }
    for name in (name for name in model["undefined"] if lost[name]):
        yield undefined_error(PREFIX + name, f"remove {', '.join(sorted(lost[name]))} from the host")
