"""The permissions that a result requires, so that tokens which have them can share the result.

A query decides what a caller may see only by asking an `Authorizer`. If every check that it made for one token passed,
then it makes the same checks for any other token that passes them too, and returns the same rows.
"""

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from rostra.acl.authorizer import Authorizer

#: One check: the name of a method of `Authorizer`, followed by its argument if it has one.
Permission = tuple[str, ...]

_CHECKS = frozenset(name for name in vars(Authorizer) if not name.startswith("_"))


class RecordingAuthorizer:
    """An `Authorizer` that passes each check on to `can`, and records it."""

    __slots__ = ("_results", "wrapped")

    def __init__(self, can: Authorizer) -> None:
        self.wrapped = can
        self._results: dict[Permission, bool] = {}

    @property
    def required(self) -> tuple[Permission, ...] | None:
        """The checks that were made, each once, or None if any of them failed."""
        return tuple(self._results) if all(self._results.values()) else None

    @property
    def refused(self) -> Permission | None:
        """The first check that failed, or None."""
        return next((permission for permission, result in self._results.items() if not result), None)

    if TYPE_CHECKING:  # the checks are added below

        def __getattr__(self, name: str) -> Callable[..., bool]: ...


def _recording(name: str) -> Callable[..., bool]:
    def check(self: RecordingAuthorizer, *arguments: str) -> bool:
        permission = name, *arguments
        result = self._results.get(permission)
        if result is None:
            result = self._results[permission] = getattr(self.wrapped, name)(*arguments)
        return result

    return check


for _name in _CHECKS:
    setattr(RecordingAuthorizer, _name, _recording(_name))


def has_permissions(can: Authorizer, required: Iterable[Permission]) -> bool:
    """Return True if `can` passes every check. A check that only a newer version knows fails."""
    for permission in required:
        if permission[0] not in _CHECKS or not getattr(can, permission[0])(*permission[1:]):
            return False
    return True
