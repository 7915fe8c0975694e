"""The conditions that the mesh adds to the rule of `serving.py`."""

from collections.abc import Callable
from typing import NamedTuple

from rostra.wire.conventions.serving import serves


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
