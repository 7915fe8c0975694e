"""The rule that says whether an instance serves: for DNS, the health API, prepared queries and the mesh.

A passing instance always serves, and a critical one never does. Only an instance with a warning depends on who asks.
"""

from collections.abc import Callable, Iterable
from typing import Literal, NamedTuple

Status = Literal["passing", "warning", "critical"]


def worst_status(statuses: Iterable[object]) -> Status:
    """Return an instance's status, given those of its own and its node's checks. An unknown one counts as critical."""
    worst: Status = "passing"
    for status in statuses:
        if status == "warning":
            worst = "warning"
        elif status != "passing":
            return "critical"
    return worst


def serves(status: str, only_passing: bool = False) -> bool:
    """Return whether an instance with this status serves. The mesh adds the conditions of `MeshRule`."""
    return status == "passing" or (status == "warning" and not only_passing)


class MeshRule(NamedTuple):
    """The conditions under which the mesh uses an instance with a warning."""

    #: The agent has `consul_api = "1.22"`: such an instance serves unless its warning weight is 0.
    as_consul: bool = False
    #: Otherwise it serves only in a subset, for a prepared query, or as the last resort.
    accepts_warning: bool = False

    @property
    def lenient(self) -> MeshRule:
        return MeshRule(self.as_consul, True)

    def serves(self, status: str, warning_weight: int, only_passing: bool = False) -> bool:
        accepts_warning = warning_weight > 0 if self.as_consul else self.accepts_warning
        return serves(status, only_passing or not accepts_warning)

    def choose[T](self, select: Callable[[MeshRule], list[T]]) -> list[T]:
        """Return `select(rule)`, the instances of each failover target. If none has any, use the last resort."""
        found = select(self)
        return found if any(found) or self.as_consul else select(self.lenient)


DEFAULT_RULE = MeshRule()
#: The values of `/v1/health/connect?mesh`, in the order in which a client tries them.
PREFERRED, USABLE = MESH_SELECTIONS = ("preferred", "usable")
