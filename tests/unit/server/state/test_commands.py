import typing

import pytest

from rostra.acl.authorizer import EVERYTHING
from rostra.server.state.access.acl import BootstrapAcls
from rostra.server.state.commands import (
    COMMAND_VOCABULARY,
    COMMANDS,
    EDGE_COMMANDS,
    QUERIES,
    QUERY_VOCABULARY,
)
from rostra.server.state.engine import rows
from rostra.server.state.engine.rows import SessionRow
from rostra.server.state.tables import Tables
from rostra.wire.codec import Vocabulary, encode_value
from rostra.wire.feature_level import newer_fields
from tests.support.authorizers import Nothing
from tests.support.state.samples import sample

EDGE = {
    "config.change",
    "acl.bootstrap",
    "acl.set-policy",
    "acl.delete-policy",
    "acl.set-role",
    "acl.delete-role",
    "acl.set-token",
    "acl.delete-token",
    "acl.set-method",
    "join-token.revoke",
    "node.restore",
    "acl.delete-method",
    "acl.set-binding",
    "acl.delete-binding",
    "kv.set",
    "kv.delete",
    "kv.delete-tree",
    "kv.rollback",
    "kv.rollback-tree",
    "history.enable",
    "history.disable",
    "history.limits",
    "history.purge",
    "catalog.register",
    "catalog.deregister",
    "session.create",
    "session.destroy",
    "intention.set",
    "override.block-token",
    "override.unblock-token",
    "override.deny",
    "override.undeny",
    "intention.delete",
    "peer-intention.set",
    "peer-intention.delete",
    "operator.autopilot",
    "state.raise-index",
    "guard.set",
    "guard.release",
    "event.fire",
    "query.set",
    "query.delete",
    "txn.apply",
}


@pytest.mark.parametrize("cls", [*COMMANDS, *QUERIES], ids=lambda cls: cls.__name__)
def test_commands_and_queries_are_immutable_values_without_a_dict(cls):
    assert cls.__struct_config__.frozen
    assert not hasattr(sample(cls), "__dict__")
    assert cls.__doc__


def test_annotations_that_the_start_skips_are_valid():
    for cls in (*COMMANDS, *QUERIES):
        Vocabulary([cls]).is_flat(cls.kind)  # builds its type checks
    for cls in (*COMMANDS, *(row for row in vars(rows).values() if isinstance(row, type))):
        hints = typing.get_type_hints(cls, include_extras=True)
        assert set(newer_fields(cls)) == {name for name, hint in hints.items() if "Since(" in str(hint)}


@pytest.mark.parametrize("cls", COMMANDS, ids=lambda cls: cls.__name__)
def test_every_command_asks_for_a_permission(cls):
    tables = Tables()
    tables.sessions.put("x", SessionRow("x", "n1"))
    assert sample(cls).allowed(EVERYTHING, tables) is True
    assert sample(cls).allowed(Nothing(), tables) is (cls is BootstrapAcls)  # the first one, which is done once


@pytest.mark.parametrize("cls", [*COMMANDS, *QUERIES], ids=lambda cls: cls.__name__)
def test_everything_crosses_the_wire_unchanged(cls):
    value = sample(cls)
    vocabulary = COMMAND_VOCABULARY if cls in COMMANDS else QUERY_VOCABULARY
    assert vocabulary.decode(*encode_value(value)) == value


@pytest.mark.parametrize("cls", QUERIES, ids=lambda cls: cls.__name__)
def test_queries_are_usable_as_cache_keys(cls):
    assert hash(sample(cls)) == hash(sample(cls))
    assert sample(cls).allowed(EVERYTHING, Tables()) is True
    assert callable(cls.visible)


def test_agents_can_ask_for_these_commands_and_no_others():
    assert {cls.kind for cls in EDGE_COMMANDS} == EDGE


def test_every_query_reads_at_most_sixteen_watch_keys(log):
    for cls in QUERIES:
        assert 1 <= len(log.store.evaluate(sample(cls)).watch_keys) <= 16
