"""Finds an object's version at an index or time, or says why the history does not have it."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from rostra.server.state.history.versions import GapRow, ScopeRow, VersionRow, label
from rostra.wire.errors import Conflict
from rostra.wire.reasons import Reason
from rostra.wire.values.durations import format_time


class Point(NamedTuple):
    """A time if `at_ms` is set, and otherwise an index."""

    at_index: int = 0
    at_ms: int = 0

    def is_before(self, index: int, at_ms: int) -> bool:
        return self.at_ms < at_ms if self.at_ms else self.at_index < index

    def is_after(self, index: int, at_ms: int) -> bool:
        return self.at_ms > at_ms if self.at_ms else self.at_index > index


def not_recorded(message: str) -> Conflict:
    return Conflict(message, Reason.NOT_IN_HISTORY)


def not_enabled(key: str) -> Conflict:
    return not_recorded(
        f"history is not enabled for {key[:256]!r}: `rostra history status` lists the enabled prefixes,"
        " and `rostra history enable PREFIX` records later changes."
        " `rostra snapshot restore -prefix=PREFIX FILE` restores keys from a backup"
    )


def changed_since(name: str, index: int) -> Conflict:
    return Conflict(f"{name[:256]!r} was changed again at index {index}, so nothing was rolled back: preview it again")


def version_at(kind: str, versions: Sequence[VersionRow], point: Point) -> VersionRow:
    """Return one of an object's versions, which are ordered oldest first and end with the current one.

    Raises Conflict if that version was pruned or purged.
    """
    row = next((one for one in versions if point.is_before(one.until_index, one.until_ms)), versions[-1])
    if point.is_before(row.since_index, row.since_ms):
        raise _too_early(label(kind, row), row)
    if row.is_purged:
        raise not_recorded(f"version {row.since_index} of {label(kind, row)[:256]!r} was purged")
    return row


def check_reach(name: str, scope: ScopeRow, point: Point) -> None:
    """Raise Conflict unless the scope has every change after the point."""
    if point.is_before(scope.since_index, scope.since_ms):
        raise _too_early(name, scope)


def check_gaps(gaps: Iterable[GapRow], point: Point) -> None:
    """Raise Conflict if the point lies in a gap."""
    for gap in gaps:
        if point.is_after(gap.since_index, gap.since_ms) and point.is_before(gap.until_index, gap.until_ms):
            raise not_recorded(
                f"a snapshot was restored, so there is no history between {_shown(gap.since_index, gap.since_ms)}"
                f" and {_shown(gap.until_index, gap.until_ms)}"
            )


def _too_early(name: str, first: ScopeRow | VersionRow) -> Conflict:
    return not_recorded(
        f"the history of {name[:256]!r} reaches back only to {_shown(first.since_index, first.since_ms)}"
    )


def _shown(index: int, at_ms: int) -> str:
    return f"index {index} ({format_time(at_ms)})"
