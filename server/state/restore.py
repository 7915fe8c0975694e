"""Another state in the place of this one: its chunks go into the log one by one, and one entry makes them count.

So no server can lack a part of it: chunks are rows of the state like all others, in snapshots and for whoever replays
the log. Each server builds the tables while chunks are applied, so that the last entry has only to swap them. What
belongs to the cluster itself stays: who its servers and nodes are, their keys, its writers. So do the parts of which
nothing comes. The index goes on above those of both states: no answer has a lower one afterwards.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

from rostra.server.state.resource import Resource, Table
from rostra.server.state.snapshot import Loader
from rostra.server.state.transaction import OfServers, Tables, Tx
from rostra.wire.errors import BadRequest, Conflict

#: Of chunks with 256 KiB: 1 GiB.
CHUNKS_MAX = 4096
_OTHER = "another state was sent meanwhile, or this one too slowly: nothing was replaced"


@dataclass(frozen=True, slots=True)
class StageState(OfServers):
    """Chunk `number` of a state that is to come, see `snapshot.py`. Number 0 takes the place of what was staged."""

    kind: ClassVar[str] = "state.stage"
    since: ClassVar[int] = 3
    upload: str
    number: int
    chunk: bytes

    def apply(self, tx: Tx) -> bool:
        """False when the chunk cannot be read: nothing is staged any more. Raises Conflict, BadRequest."""
        tables = tx.tables
        if self.number == 0:
            _drop_staged(tx)
            tables.coming = Loader(type(tables)())
        elif len(tables.staged.rows) != self.number or (self.upload, self.number - 1) not in tables.staged.rows:
            raise Conflict(_OTHER)
        elif self.number >= CHUNKS_MAX:
            raise BadRequest(f"a state has more than {CHUNKS_MAX} chunks")
        try:
            tables.coming.feed(self.chunk)
        except (ValueError, TypeError, LookupError):
            _drop_staged(tx)
            return False
        tx.put(tables.staged, (self.upload, self.number), self.chunk)
        return True


@dataclass(frozen=True, slots=True)
class ReplaceState(OfServers):
    """Put what was staged in the place of this state: all chunks are there, says the server that sent them.

    `index`: at least this one is that of the state afterwards.
    """

    kind: ClassVar[str] = "state.replace"
    since: ClassVar[int] = 3
    upload: str
    chunks: int
    index: int = 0

    def apply(self, tx: Tx) -> int:
        """The state's index from now on. Raises Conflict."""
        tables = tx.tables
        if len(tables.staged.rows) != self.chunks or (self.upload, self.chunks - 1) not in tables.staged.rows:
            raise Conflict(_OTHER)
        loaded: Loader = tables.coming
        _drop_staged(tx)
        index, new = max(tx.index, loaded.index + 1, self.index), loaded.tables
        take_over(new, tables)
        new.replaced.put("", index)
        tx.become(new, index)
        return index


@dataclass(frozen=True, slots=True)
class DropStagedState(OfServers):
    """Forget what was staged under this name: nobody will send the rest."""

    kind: ClassVar[str] = "state.unstage"
    since: ClassVar[int] = 3
    upload: str

    def apply(self, tx: Tx) -> bool:
        """True when something was forgotten."""
        if (self.upload, 0) not in tx.tables.staged.rows:
            return False
        _drop_staged(tx)
        return True


def take_over(new: Tables, old: Tables) -> None:
    """Bring into `new` what stays of `old`, which is of no use then.

    That is what belongs to the cluster itself, and each part of which `new` has nothing: it was left out, or the state
    is from before there was such a thing. A node that is in both keeps its id, which its agent registers it under.
    """
    there = {table.part for table in new.all if table.rows}
    for old_table, new_table in zip(old.all, new.all):
        new_table.take_over(old_table, wholly=new_table.part not in ("", *there))
    name_of = new.node_by_id.get
    for name, node in old.nodes.rows.items():
        if node.id and name_of(node.id) != name:
            row = new.nodes.get(new.node_name(name))
            if row is not None:
                new.nodes.put(row.name, row._replace(id=node.id))


def _drop_staged(tx: Tx) -> None:
    tables = tx.tables
    tables.coming = None
    for key in list(tables.staged.rows):
        tx.delete(tables.staged, key)


class ReplacementResource(Resource, commands=(StageState, ReplaceState, DropStagedState)):
    """What is staged, and where the state was replaced: the floor of all answers."""

    def declare(self) -> None:
        self.staged: Table[tuple[str, int], bytes] = Table("staged", load=self._load_staged, stays=True)
        self.coming: Any = None  # a `Loader`: what the staged chunks make; no snapshot has it
        self.replaced: Table[str, int] = Table("replaced", stays=True)  # one row

    def _load_staged(self, rows: Any) -> None:
        for (upload, number), chunk in rows:
            self.staged.put((upload, number), chunk)
            if number == 0:
                self.coming = Loader(type(self)())  # type: ignore[arg-type]
            self.coming.feed(chunk)
