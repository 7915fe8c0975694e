"""The `Command` and `Query` protocols, which carry result and row types from a resource to its callers.

Commands and queries are frozen dataclasses that match these protocols without inheriting from them. Their fields are
sent and logged by name (`wire/codec.py`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, ClassVar, Protocol, TypeVar

from rostra.acl.authorizer import Authorizer
from rostra.server.state.transaction import Key, Tables, Tx, View

Result_co = TypeVar("Result_co", covariant=True)
Row_co = TypeVar("Row_co", covariant=True)


class Command(Protocol[Result_co]):
    """A write to the replicated state. It may also have a `before_log` method: see `Leader`."""

    kind: ClassVar[str]

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        """Return True if the caller has the permissions that this command needs."""

    def apply(self, tx: Tx) -> Result_co:
        """Change the state deterministically and return the result. Raising RostraError rolls the changes back.

        The result may reach the caller through msgpack, so its declared type must survive that: `WireRow` for a row.
        """


class Query(Protocol[Row_co]):
    """A read of the replicated state, answered as rows by key. An agent receives each row as a `WireRow`."""

    kind: ClassVar[str]

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        """Return True if the caller may run this query at all."""

    def keys(self, view: View) -> Sequence[Key]:
        """Return the keys of the result in order, and record in `view` the watch keys that the result depends on."""

    def row(self, view: View, key: Any, /) -> Row_co | None:
        """Return the current row for `key`, or None if it is not part of the result. The key type varies by query."""

    def visible(self, can: Authorizer, key: Any, row: Any, /) -> bool:
        """Return True if the caller may see this row."""
