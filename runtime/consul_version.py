"""The `consul_api` setting, which selects the Consul version whose API the agent imitates and announces.

The default is "1.8", or "1.22" if the program was started under the name `consul`.
"""

import os
import re
import sys

from rostra import CONSUL_API_VERSION

LEGACY = "1.8"
CURRENT = "1.22"
#: No version suffix is announced, because Nomad takes any suffix that contains "ent" to mean Consul Enterprise.
ANNOUNCED = {LEGACY: CONSUL_API_VERSION, CURRENT: "1.22.0"}
#: The release of Consul that changed most of the responses in which the two values differ.
_CHANGED_IN = (1, 15)


def is_called_consul() -> bool:
    """Return whether this program was started under the name `consul`, through a link or as a copy."""
    return os.path.basename(sys.argv[0]) == "consul"


def default_consul_api() -> str:
    return CURRENT if is_called_consul() else LEGACY


def consul_api_for(version: str) -> str | None:
    """Return the `consul_api` value that best matches this Consul version, or None if `version` cannot be parsed."""
    found = re.match(r"v?([0-9]{1,4})\.([0-9]{1,4})", version)
    if found is None:
        return None
    return CURRENT if (int(found[1]), int(found[2])) >= _CHANGED_IN else LEGACY


def node_meta(consul_api: str, configured: dict[str, str]) -> dict[str, str]:
    """Return the node metadata from the configuration, plus the keys that the imitated Consul version adds by
    itself.
    """
    version = {"consul-version": ANNOUNCED[CURRENT]} if consul_api == CURRENT else {}
    return {"consul-network-segment": "", **version, **configured}
