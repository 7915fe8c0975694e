"""The agent's configuration: flags, JSON and HCL files → one frozen `Config`, or every problem at once.

`agent/settings/table.py` and `ignored.py` are the table. `loading.py` reads, `problems.py` collects and applies
precedence, and `rules.py` checks settings against each other. This package runs before anything heavy is loaded: it
imports the standard library, and modules of ours that import no more than that.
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
