"""A rollback or an undo brings back no earlier version of a semaphore in use."""

import pytest

from rostra.server.state.history.commands import BeginHistory, EnableHistory
from rostra.server.state.history.rollback import RollbackKey, RollbackTree
from rostra.server.state.history.undo import LOCKED, UndoWrite, plan_undo
from rostra.server.state.key_value.kv import SetKey
from rostra.server.state.key_value.lock import OpenLocks
from rostra.server.state.key_value.session import CreateSession, DestroySession
from rostra.wire.errors import Conflict
from tests.support.state.log import Log

SEMAPHORE = "pool/.lock"
FREE = b'{"Limit": 1, "Holders": {}}'
TAKEN = b'{"Limit": 1, "Holders": {"a": true}}'


@pytest.mark.parametrize("is_lost", [False, True], ids=["held", "closed"])
def test_rollback_and_undo_leave_a_semaphore_in_use(log: Log, is_lost: bool) -> None:
    log.register("n1")
    log.do(BeginHistory())
    log.do(EnableHistory(SEMAPHORE))
    log.do(CreateSession("a", "n1", node_checks=()))
    log.do(SetKey("pool/a", b"", acquire="a"))
    log.do(SetKey(SEMAPHORE, FREE))
    free = log.store.index
    log.do(SetKey(SEMAPHORE, TAKEN))
    taken = log.store.index
    if is_lost:
        log.do(DestroySession("a"))

    for rollback in (RollbackKey, RollbackTree):
        with pytest.raises(Conflict, match="is a semaphore in use"):
            log.do(rollback(SEMAPHORE, free))
    assert [why for _, why in plan_undo(log.store.tables, taken).conflicts] == [LOCKED]
    with pytest.raises(Conflict):
        log.do(UndoWrite(taken, log.store.index))
    assert log.store.tables.kv.rows[SEMAPHORE].value == TAKEN

    log.apply(DestroySession("a"))
    log.do(OpenLocks((("pool/a", log.store.tables.closed_locks.rows["pool/a"].modify_index),)))
    assert not plan_undo(log.store.tables, taken).conflicts
    log.do(RollbackKey(SEMAPHORE, free))
    assert log.store.tables.kv.rows[SEMAPHORE].value == FREE
