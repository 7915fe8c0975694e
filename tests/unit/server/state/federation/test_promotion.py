import pytest

from rostra.server.state.access.acl import BeginAcls, SetPolicy
from rostra.server.state.federation.primary import SetPrimary
from rostra.server.state.federation.promotion import (
    ChangePrimary,
    HandOver,
    ResumeWrites,
    SuspendWrites,
    check_not_handing_over,
)
from rostra.server.state.key_value.kv import SetKey
from rostra.server.state.mesh.config_entry import ChangeEntries
from rostra.server.state.mesh.intention import SetIntention
from rostra.wire.errors import Conflict, NoLeader


@pytest.fixture
def primary(log):
    log.do(BeginAcls("ab" * 32))
    log.do(SetPrimary("dc1", "f", 1))
    return log


@pytest.mark.parametrize(
    "change",
    [
        SetPolicy("id", {"name": "web"}),
        SetIntention("web", "db", "deny"),
        ChangeEntries(({"Kind": "service-defaults", "Name": "web"},)),
    ],
    ids=lambda command: command.kind,
)
def test_primary_steps_down_only_if_the_successor_has_the_last_replicated_change(primary, change):
    primary.do(change)
    changed = primary.store.index
    primary.do(SetKey("not replicated", b""))
    suspension = primary.do(SuspendWrites("dc2", "f", 1))

    assert primary.do(HandOver(suspension, changed - 1)) is False
    with pytest.raises(NoLeader, match="handing the primary role over to dc2"):
        check_not_handing_over(primary.store.tables)

    assert primary.do(HandOver(suspension, changed)) is True
    assert primary.store.tables.primary.rows[""] == ("dc2", "f", 2)
    assert primary.store.tables.handover.rows == {}


def test_handover_needs_writes_to_have_stayed_suspended(primary):
    first = primary.do(SuspendWrites("dc2", "f", 1))
    assert primary.do(ResumeWrites(first)) is True
    assert primary.do(HandOver(first, 1000)) is False
    primary.do(SuspendWrites("dc3", "f", 1))
    assert primary.do(HandOver(first, 1000)) is False
    assert primary.do(ResumeWrites(first)) is False


def test_only_the_primary_of_the_named_epoch_suspends_writes(primary):
    for federation_id, epoch in (("f", 2), ("other", 1)):
        with pytest.raises(Conflict, match="is not the primary"):
            primary.do(SuspendWrites("dc2", federation_id, epoch))


def test_primary_changes_only_from_the_expected_one(log):
    assert log.do(ChangePrimary((), "dc2", "f", 1)) is True
    assert log.do(ChangePrimary((), "dc3", "f", 2)) is False
    assert [log.do(ChangePrimary(("dc2", "f", 1), "dc3", "f", 2)) for _ in range(2)] == [True, True]
