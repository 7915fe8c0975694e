"""Passes the effects of applied commands to the parts that observe them, so that each part fails alone."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from msgspec import Struct

from rostra.runtime.concurrency.tasks import retry
from rostra.runtime.observability import conditions
from rostra.server.node.forwarding import Spawn
from rostra.server.state.engine.effects import Effects, SnapshotAdopted
from rostra.wire.errors import NoLeader

Observe = Callable[[Effects], None]


class _Observer(Struct):
    part: str
    observe: Observe
    fail_closed: Observe | None
    is_behind: bool = False  # it has missed effects


class Observers:
    """The observers of one server."""

    def __init__(self, spawn: Spawn) -> None:
        self._spawn = spawn
        self._observers: list[_Observer] = []

    def add(self, part: str, observe: Observe, *, fail_closed: Observe | None = None) -> None:
        """Call `observe` with the effects of each command, before the next command begins.

        It must test for them with `may_include`, so that it also reacts when a snapshot has replaced the commands.

        If it raises, it gets `SnapshotAdopted`, with backoff, until it succeeds: that effect makes it read the state
        again. An observer that enforces a permission or a revocation cannot wait for that. Its `fail_closed` is called
        at once, and must end whatever the missed effects may have forbidden. If that raises too, the server stops.
        """
        self._observers.append(_Observer(part, observe, fail_closed))

    def publish(self, effects: Effects) -> None:
        for observer in self._observers:
            try:
                observer.observe(effects)
            except Exception as error:
                conditions.report_defect(observer.part, error)
                if observer.fail_closed is not None:
                    observer.fail_closed(effects)
                if not observer.is_behind:
                    observer.is_behind = True
                    with suppress(NoLeader):  # this server is stopping
                        self._spawn(retry(observer.part, partial(self._catch_up, observer)))

    async def _catch_up(self, observer: _Observer) -> None:
        observer.observe([SnapshotAdopted()])
        observer.is_behind = False
