"""Dumps a state, and restores it in place of another."""

from typing import Any

from rostra.server.state.discovery.catalog import Nodes, ServiceNames
from rostra.server.state.discovery.health import ServiceInstances
from rostra.server.state.engine import snapshot
from rostra.server.state.key_value.kv import GetKey, KeyNames, ListKeys
from rostra.server.state.key_value.session import SessionInfo
from rostra.server.state.membership.cluster import Members
from rostra.server.state.mesh.intention import Intentions
from rostra.server.state.store import Store
from rostra.server.state.transfer.restore import ReplaceState, StageState

QUERIES = (
    GetKey("a"),
    GetKey("never"),
    ListKeys(""),
    ListKeys("dir/"),
    KeyNames("d"),
    Nodes(),
    ServiceNames(),
    ServiceInstances("web"),
    ServiceInstances("never"),
    Intentions(),
    Members(),
    SessionInfo("s1"),
)


def dump(store: Store) -> list[bytes]:
    return list(next(found for found in snapshot.dump(store) if found is not None).chunks())


def stage(log: Any, chunks: list[bytes], upload: str = "u1") -> None:
    for number, chunk in enumerate(chunks):
        assert log.do(StageState(upload, number, chunk)) is True


def replace(log: Any, chunks: list[bytes]) -> int:
    stage(log, chunks)
    index: int = log.do(ReplaceState("u1", len(chunks)))
    return index


def rows(log: Any) -> list[Any]:
    return [log.ask(query) for query in QUERIES]
