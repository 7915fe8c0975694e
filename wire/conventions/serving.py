"""The rule that says whether an instance serves: for DNS, the health API, prepared queries and the mesh.

A passing instance always serves, and a critical one never does. Only an instance with a warning depends on who asks.
"""

from collections.abc import Iterable

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Literal

type Status = Literal["passing", "warning", "critical"]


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


#: The values of `/v1/health/connect?mesh`, in the order in which a client tries them.
PREFERRED, USABLE = MESH_SELECTIONS = ("preferred", "usable")
