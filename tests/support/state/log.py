"""A store with its log: commands are applied as the bytes that a server would replicate."""

from collections.abc import Iterable
from typing import Any

from rostra.server.state.discovery.catalog import Register
from rostra.server.state.engine.effects import Effect
from rostra.server.state.engine.snapshot import Loader
from rostra.server.state.membership.cluster import Bootstrap
from rostra.server.state.store import Store
from rostra.server.state.tables import Tables
from rostra.wire.errors import from_wire
from tests.support.entries import Applied, apply, encode_entry

CLUSTER = "11111111-2222-3333-4444-555555555555"
FOUNDING = Bootstrap(CLUSTER, (("id-1", "s1", "10.0.0.1", "key-1"),), "dc1", "CA CERT", "CA KEY", 1700000000000)


class Log:
    def __init__(self, store: Store | None = None) -> None:
        self.store = store or Store()
        self.entries: list[bytes] = []
        self.last: Applied

    def apply(
        self, command: Any, client: tuple[str, int, int] = ("", 0, 0), at_ms: int = 0, actor: str = ""
    ) -> Applied:
        data = encode_entry(command, cluster_id=CLUSTER, client=client, at_ms=at_ms, actor=actor)
        self.entries.append(data)
        self.last = apply(self.store, data)
        return self.last

    def do(self, command: Any, **how: Any) -> Any:
        """The result of a command; a refusal is raised, as a client would see it."""
        result = self.apply(command, **how).result
        if result[0] == "err":
            raise from_wire(*result[1:])
        return result[1]

    def ask(self, query: Any) -> dict[Any, Any]:
        return dict(self.store.evaluate(query).rows())

    def index_of(self, query: Any) -> int:
        return self.store.evaluate(query).index

    def effects(self, kind: type[Effect]) -> list[Effect]:
        """Return the last command's effects of this kind."""
        return [effect for effect in self.last.effects if isinstance(effect, kind)]

    def invalidated(self) -> set[str]:
        return {watch_key for watch_key, _ in self.last.invalidated}

    def replayed(self) -> Store:
        store = Store()
        for entry in self.entries:
            apply(store, entry)
        return store

    def register(self, node: str = "n1", service: Any = None, *checks: dict[str, Any], **fields: Any) -> bool:
        if isinstance(service, str):
            service = {"name": service}
        return self.do(Register(node, fields.pop("address", "10.1.0.1"), service=service, checks=checks, **fields))


def loaded(chunks: Iterable[bytes | None]) -> Store:
    """Return the store that another server has after installing a snapshot."""
    loader = Loader(Tables())
    for chunk in chunks:
        if chunk is not None:
            loader.feed(chunk)
    loader.finish()
    store = Store()
    store.adopt(loader)
    return store
