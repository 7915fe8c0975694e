"""Chooses the `consul_api` setting for `rostra migrate`, from the version of the source Consul cluster.

The setting selects the Consul version whose API behaviour a Rostra agent follows.
"""

import os

from rostra.cli.api import ApiError, Client, path
from rostra.runtime.consul_version import CURRENT, consul_api_for, default_consul_api


def closest_to(agent: Client) -> str | None:
    """Return the `consul_api` value closest to the agent's version, or None if the token may not read the version."""
    try:
        return consul_api_for(str(agent.get(path("agent", "self")).get("Config", {}).get("Version", "")))
    except ApiError as e:
        if e.code not in (403, 404):
            raise
        return None


def setting_for(source: Client, file: str) -> dict[str, str]:
    """Return the `consul_api` setting that `migrate agent` adds to `file`.

    The result is empty if the default value fits, or if another file in the same directory has the setting.
    """
    value = closest_to(source)
    is_needed = value == CURRENT or value != default_consul_api()
    return {"consul_api": value} if value and is_needed and not (file and _is_set_beside(file)) else {}


def _is_set_beside(file: str) -> bool:
    from rostra.agent.config.loading import Loading

    loading = Loading()
    own = os.path.abspath(file)
    for other in loading.config_paths([("config-dir", os.path.dirname(own))]):
        if other != own:
            loading.read_file(other, "")
    return "consul_api" in loading.given


def advice(source: Client, target: Client) -> list[str]:
    """Return a hint for the operator if the target agent's `consul_api` does not match the source's Consul version."""
    wanted = closest_to(source)
    present = closest_to(target)
    if None in (wanted, present) or wanted == present:
        return []
    return [(f'To respond like this Consul version, agents need consul_api = "{wanted}"; this agent has "{present}".')]
