"""Describe the sidecars that refuse all calls, from their checks in the catalog."""

from __future__ import annotations

from collections.abc import Iterable

from rostra.cli.api import Json
from rostra.wire.values.text import first_lines

SHOWN_MAX = 3


def refusals_in(checks: Iterable[Json]) -> list[str]:
    """Return a line for each of the first few such sidecars, with the cause."""
    found = [
        f"{one['ServiceID']} on {one['Node']} refuses all calls: {one['Output'][:300]}"
        for one in checks
        if one["CheckID"] == f"_refusing:{one['ServiceID']}"
    ]
    return first_lines(found, SHOWN_MAX)
