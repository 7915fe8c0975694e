"""Build Raft log entries from commands, apply them, and report their effects."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from rostra.server.state.engine.dedup import Result
from rostra.server.state.engine.effects import Defect, Effect
from rostra.server.state.engine.entry import FORMAT, pack_entry
from rostra.server.state.engine.snapshot import Loader
from rostra.server.state.engine.transaction import Key
from rostra.server.state.engine.watch_keys import directories
from rostra.server.state.store import Invalidations, Store
from rostra.server.state.tables import Tables
from rostra.wire.codec import encode_value


def encode_entry(
    command: Any,
    *,
    cluster_id: str,
    client: tuple[str, int, int] = ("", 0, 0),
    at_ms: int = 0,
    actor: str = "",
    source: str = "",
) -> bytes:
    """The bytes that go into the log for `command`."""
    kind, args = encode_value(command)
    return pack_entry((FORMAT, cluster_id, client, at_ms, actor, source, kind, args))


@dataclass(slots=True)
class Applied:
    """The effect of one entry. `result` is ("ok", value) or ("err", code, message), as sent to the client."""

    index: int  # of the store afterwards: a read at this index sees the effect
    result: Result
    invalidated: tuple[tuple[str, Key | None], ...] = ()
    effects: tuple[Effect, ...] = ()


def apply(store: Store, data: bytes) -> Applied:
    """Apply one entry of the log, in as many parts as it needs."""
    results: list[Result] = []
    touches: list[Invalidations] = []
    effects: list[Effect] = []
    while not results:
        results, invalidated, followed = store.apply_all((data,))
        touches += invalidated
        effects += followed
    for effect in effects:
        if isinstance(effect, Defect) and results[0][0] == "ok":
            raise effect.error  # the result does not show an observer's bug
    return Applied(store.index, results[0], every_touch(touches), tuple(effects))


def every_touch(touches: Sequence[Invalidations]) -> tuple[tuple[str, Key | None], ...]:
    """Return (watch key, row key) for everything that changed, including KV keys and their parent directories."""
    found: dict[tuple[str, Key | None], None] = {}
    for _, invalidated, keys in touches:
        found.update(dict.fromkeys(invalidated))
        for key in keys:
            found["kv:" + key, key] = None
            for directory in directories(key):
                found["kvdir:" + directory, key] = None
    return tuple(found)


def copy_of(store):
    """Return a new store with the same state, loaded from a snapshot."""
    loader = Loader(Tables())
    for chunk in filter(None, store.capture()):
        loader.feed(chunk)
    loader.finish()
    copy = Store()
    copy.adopt(loader)
    return copy
