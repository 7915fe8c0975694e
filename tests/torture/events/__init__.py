"""The kinds of event. Each declares its reach, acts, proves that it took effect, and then undoes what it did."""

# Importing a module registers its kinds.
from tests.torture.events import disks, entries, facilities, membership, network, operations, processes, sabotage  # noqa: F401
from tests.torture.events.injection import KINDS

__all__ = ["KINDS"]
