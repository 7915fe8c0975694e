"""A restore keeps the current catalog rows of the nodes that agents register."""

from typing import Any

import pytest

from rostra.server.state.discovery.catalog import Deregister, Nodes, Register
from rostra.server.state.discovery.health import ConnectInstances, ServiceInstances
from rostra.server.state.key_value.kv import GetKey, ListKeys, SetKey
from rostra.server.state.key_value.session import CreateSession, DestroySession
from rostra.server.state.membership.cluster import BindNode, RaiseLevel, ReapTombstones
from rostra.server.state.replay_rules import RESTORE_KEEPS_AGENT_ROWS
from rostra.server.state.transfer.restore import ReplaceState
from tests.support.state.log import FOUNDING, Log
from tests.support.state.restore import dump, replace, stage

NODE_ID = f"{1:08}-0000-0000-0000-{0:012}"


def cluster(level: int = RESTORE_KEEPS_AGENT_ROWS) -> Log:
    log = Log()
    log.do(FOUNDING)
    log.do(RaiseLevel(level))
    return log


def register(log: Log, node: str, service: str, status: str = "passing", node_id: str = "", **fields: Any) -> None:
    checks = ({"id": "serfHealth", "status": "passing"}, {"id": service, "service_id": service, "status": status})
    log.do(Register(node, "10.0.0.1", node_id, service={"name": service, **fields}, checks=checks))


def catalog(log: Log) -> list[Any]:
    return [log.ask(query) for query in (Nodes(), *map(ServiceInstances, ("db", "web")), ConnectInstances("db"))]


def test_changes_of_agents_after_the_snapshot_are_kept(reloaded: Any) -> None:
    log = cluster()
    log.do(BindNode("n1", "key", "client", "10.0.0.1"))
    register(log, "n1", "db", "critical")
    register(log, "n1", "web")
    register(log, "failed", "db")
    register(log, "removed", "db")
    register(log, "before-rename", "db", node_id=NODE_ID)
    chunks = dump(log.store)
    register(log, "n1", "db")
    register(log, "n1", "db-proxy", kind="connect-proxy", port=1, proxy={"destination_service_name": "db"})
    register(log, "renamed", "db", node_id=NODE_ID)
    log.do(Deregister("n1", "web"))
    log.do(Deregister("removed"))
    log.do(Register("failed", skip_node_update=True, checks=({"id": "serfHealth", "status": "critical"},)))
    before = catalog(log)

    index = replace(log, chunks)

    assert catalog(log) == before
    assert log.index_of(ServiceInstances("db")) == log.index_of(ServiceInstances("web")) == index
    loaded = Log(reloaded(log.store))
    for each in (log, loaded):
        each.do(ReapTombstones("services", index + 1))
    assert loaded.store.hash() == log.store.hash() == log.replayed().hash()


def test_external_nodes_are_restored() -> None:
    log = cluster()
    log.do(Register("old", "10.0.0.2", service={"name": "db"}))
    chunks = dump(log.store)
    log.do(Deregister("old"))
    log.do(Register("new", "10.0.0.3", service={"name": "db"}))
    replace(log, chunks)
    assert list(log.ask(ServiceInstances("db"))) == [("old", "db")]


def test_snapshot_of_another_cluster_brings_the_nodes_that_have_not_joined_yet() -> None:
    other = cluster()
    register(other, "N1", "web")
    register(other, "n2", "web")
    log = cluster()
    register(log, "n1", "db")
    chunks = dump(other.store)
    stage(log, chunks)
    log.do(ReplaceState("u1", len(chunks), index=10_000))
    assert list(log.ask(ServiceInstances("web"))) == [("n2", "web")]
    assert list(log.ask(ServiceInstances("db"))) == [("N1", "db")]


@pytest.mark.parametrize("behavior", ["release", "delete"])
def test_restored_session_ends_if_its_check_has_failed_or_is_gone(reloaded: Any, behavior: str) -> None:
    log = cluster()
    for name in ("passing", "failed", "gone"):
        register(log, "n1", name)
        log.do(CreateSession(name, "n1", node_checks=("serfHealth",), service_checks=(name,), behavior=behavior))
        log.do(SetKey(f"locks/{name}", b"", acquire=name))
    chunks = dump(log.store)
    register(log, "n1", "failed", "critical")
    log.do(Deregister("n1", "gone"))

    replace(log, chunks)

    assert list(log.store.tables.sessions.rows) == ["passing"]
    assert [key for key, row in log.ask(ListKeys("locks/")).items() if row.session] == ["locks/passing"]
    assert bool(log.ask(GetKey("locks/gone"))) == (behavior == "release")
    assert reloaded(log.store).tables.kv_directories == log.store.tables.kv_directories


def test_check_that_follows_a_session_agrees_with_the_restored_sessions() -> None:
    log = cluster()
    register(log, "n1", "db")
    for name in ("earlier", "later"):
        check = {"id": name, "type": "session", "status": "critical", "definition": {"SessionName": name}}
        log.do(Register("n1", skip_node_update=True, checks=(check,)))
    log.do(CreateSession("s1", "n1", name="earlier", node_checks=()))
    chunks = dump(log.store)
    log.do(DestroySession("s1"))
    log.do(CreateSession("s2", "n1", name="later", node_checks=()))
    replace(log, chunks)
    checks = log.store.tables.checks.rows
    assert checks["n1", "earlier"].status == "passing"
    assert checks["n1", "later"].status == "critical"


def test_lower_feature_level_restores_all_rows_as_older_servers_do() -> None:
    log = cluster(RESTORE_KEEPS_AGENT_ROWS - 1)
    register(log, "n1", "db", "critical")
    before = catalog(log)
    chunks = dump(log.store)
    register(log, "n1", "db")
    replace(log, chunks)
    assert catalog(log) == before
