"""The values of the setting `consul_api`, the version of Consul that each announces, and the default."""

from __future__ import annotations

import os
import re
import sys

from rostra import CONSUL_API_VERSION

LEGACY, CURRENT = "1.8", "1.22"
#: Plain versions: Nomad takes any suffix that contains "ent" for Consul Enterprise.
ANNOUNCED = {LEGACY: CONSUL_API_VERSION, CURRENT: "1.22.0"}
#: The release of Consul that changed most of the responses in which the two values differ.
_CHANGED_IN = (1, 15)


def is_called_consul() -> bool:
    """Return whether this program was started under the name `consul`, through a link or as a copy."""
    return os.path.basename(sys.argv[0]) == "consul"


def default_consul_api() -> str:
    return CURRENT if is_called_consul() else LEGACY


def consul_api_for(version: str) -> str | None:
    """Return the value that is closest to this version of Consul, or None if it is no version."""
    found = re.match(r"v?([0-9]{1,4})\.([0-9]{1,4})", version)
    if found is None:
        return None
    return CURRENT if (int(found[1]), int(found[2])) >= _CHANGED_IN else LEGACY


def node_meta(consul_api: str, configured: dict[str, str]) -> dict[str, str]:
    """Return a node's metadata with the keys that this version of Consul adds."""
    version = {"consul-version": ANNOUNCED[CURRENT]} if consul_api == CURRENT else {}
    return {"consul-network-segment": "", **version, **configured}
