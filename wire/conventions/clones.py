"""How agents and servers describe a clone: a second process with a node's key (`server/members/clones.py`)."""

from typing import NamedTuple

#: The part that warns of a clone on the servers and at the original.
PART = "cloned node"
#: The part that fails at the clone.
OWN_PART = "node identity"
#: How long a refusal stays visible. A clone that still runs is refused again before that.
SHOWN_S = 30.0
REMEDY = (
    "On the clone, stop Rostra, empty the data directory, set another node name, and start it with `encrypt` or a new"
    " join token."
)


class Instance(NamedTuple):
    """One process that presents a node's key."""

    id: str = ""  # its random process ID
    address: str = ""  # the address that it advertises
    source: str = ""  # the address that it connects from, if known

    def __str__(self) -> str:
        return self.address if self.source in ("", self.address) else f"{self.address} (from {self.source})"


def describe_clone(name: str, original: str, clone: str) -> str:
    return f"node {name!r} runs at {original}, so its clone at {clone}, which has the same node key, is refused"


def problem_in(refusal: str) -> str:
    """Return a server's refusal of a clone without the remedy at its end."""
    return refusal.removesuffix(f". {REMEDY}")
