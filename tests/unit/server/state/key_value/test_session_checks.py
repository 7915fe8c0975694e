"""Checks of the type `session`, which follow the sessions of one name on their node."""

import pytest

from rostra.server.state.discovery.catalog import Deregister
from rostra.server.state.discovery.health import NodeChecks
from rostra.server.state.key_value.session import CreateSession, DestroySession, Sessions
from rostra.wire.errors import BadRequest


def following(name, **fields):
    return {"id": name, "type": "session", "status": "critical", "definition": {"SessionName": name}} | fields


def create(log, name, *checks, node="n1"):
    log.do(CreateSession(f"id-{name}", node, name, node_checks=checks))


def status(log, check_id, node="n1"):
    row = log.ask(NodeChecks(node))[check_id]
    return row.status, row.output


def test_check_passes_while_its_session_exists(log, reloaded):
    log.register("n1", None, following("a"), following("a", id="other-type", type="ttl"))
    log.register("n2", None, following("a"))
    before = log.index_of(NodeChecks("n1"))
    create(log, "a", "a")  # it may rely on its own check, which is critical until then
    assert status(log, "a") == ("passing", "Session 'id-a' in force")
    assert status(log, "other-type") == status(log, "a", "n2") == ("critical", "")
    assert log.index_of(NodeChecks("n1")) > before
    assert reloaded(log.store).tables.session_checks == log.store.tables.session_checks
    log.do(DestroySession("id-a"))
    assert status(log, "a") == ("critical", "Session 'id-a' is invalid")


def test_another_session_cannot_rely_on_the_critical_check(log):
    log.register("n1", None, following("a"))
    with pytest.raises(BadRequest, match="critical state"):
        create(log, "b", "a")


@pytest.mark.slow
@pytest.mark.parametrize("command", [DestroySession("id-0"), Deregister("n1", check_id="0"), Deregister("n1")])
def test_a_long_chain_of_sessions_ends_together(log, command):
    names = [str(i) for i in range(1100)]
    log.register("n1", None, *map(following, names))
    for previous, name in zip(["0", *names], names):
        create(log, name, previous)
    log.do(command)
    assert log.ask(Sessions()) == {}


def test_checks_do_not_follow_sessions_below_level_4(early_log):
    early_log.register("n1", None, following("a"))
    create(early_log, "a")
    assert status(early_log, "a") == ("critical", "")
