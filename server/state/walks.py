"""Iterates over tables that may be large. The state may change between two rows."""

from collections.abc import Iterator
from typing import Any

from rostra.server.state.engine.pacing import paced
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.rows import CheckRow, MemberRow
from rostra.server.state.engine.transaction import View
from rostra.server.state.tables import Tables


def all_members(tables: Tables) -> Iterator[MemberRow]:
    yield from paced(list(tables.members.rows.values()))


def ailing_checks(tables: Tables) -> Iterator[CheckRow]:
    for key in paced(list(tables.ailing)):
        if check := tables.checks.rows.get(key):  # it may have been removed during a pause
            yield check


def keys_of(query: Query[object], view: View) -> Iterator[Any]:
    return paced(query.keys(view))
