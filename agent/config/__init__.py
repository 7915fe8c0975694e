"""Load the agent's configuration from flags, JSON and HCL files into a frozen `Config`, or report all problems.

`agent/settings/table.py` and `ignored.py` list the keys. `loading.py` reads them, `problems.py` collects values and
applies precedence, and `rules.py` validates settings against each other. This package runs early at startup, so it must
import no third-party libraries, directly or indirectly.
"""

from rostra.agent.config.ignored import UNUSED
from rostra.agent.config.loading import load, read_definitions, usage, validate
from rostra.agent.config.problems import ConfigErrors
from rostra.agent.config.rules import host_addresses, pick_address
from rostra.agent.definitions.values import Secret
from rostra.agent.settings.table import SETTINGS, Config

__all__ = [
    "SETTINGS",
    "UNUSED",
    "Config",
    "ConfigErrors",
    "Secret",
    "host_addresses",
    "load",
    "pick_address",
    "read_definitions",
    "usage",
    "validate",
]
