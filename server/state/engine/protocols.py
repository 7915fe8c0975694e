"""The `Command` and `Query` protocols, the interfaces of writes to and reads of the replicated state.

They are generic, so that a caller knows the type of a command's result or of a query's rows. Commands and queries are
frozen `Struct`s that match these protocols without inheriting from them. Their fields are encoded by name, both in
RPCs and in the Raft log (`wire/codec.py`).
"""

from collections.abc import Hashable, Iterable
from typing import Any, ClassVar, Protocol

from rostra.acl.authorizer import Authorizer
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.transaction import Key, Tables, Tx, View


class Command[Result](Protocol):
    """A write to the replicated state.

    It may also have a `before_log` method, which the leader calls before appending it to the Raft log: see `Leader`.
    A class variable `own_server` restricts it to a server's own host: see `wire/own_server.py`.
    """

    kind: ClassVar[str]

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        """Return True if the caller has the permissions that this command needs."""

    def apply(self, tx: Tx) -> Result:
        """Change the state deterministically and return the result. Raising RostraError rolls the changes back.

        The result may be sent to the caller as msgpack, which turns named tuples into plain ones. So declare a row that
        is returned as a `WireRow`.
        """


class Query[R](Hashable, Protocol):
    """A read of the replicated state, answered as rows by key. An agent receives each row as a `WireRow`.

    An invalidation names the key of a changed row. A query whose rows have other keys converts it in a method
    `row_key`, or names its single row in `only_key`. A method `for_reader` can substitute a cheaper query for one
    reader's permissions. A method `sees_all` says that a reader may see every row, and learn every key that an
    invalidation can name. `evaluation.py` applies all four.
    """

    kind: ClassVar[str]

    def allowed(self, can: Authorizer, tables: Lookups) -> bool:
        """Return True if the caller may run this query at all."""

    def keys(self, view: View) -> Iterable[Key]:
        """Record in `view` the watch keys that the result depends on, and return the result's keys in order.

        Neither this call nor any single key may cost work that grows with a table. Return a short list of your own, or
        a cursor (`cursors.py`), because commands run while the keys are consumed. Keys without a row are allowed: leave
        filtering to `row`, since a filter here could pass over a whole table to find one key. This method must not be
        a generator function, which would record the watch keys too late.
        """

    def row(self, view: View, key: Any, /) -> R | None:
        """Return the current row for `key`, or None if it is not part of the result. The key type varies by query."""

    def visible(self, can: Authorizer, key: Any, row: Any, /) -> bool:
        """Return True if the caller may see this row."""
