"""Writes and restores that add versions to the history."""

import random
from typing import Any

from rostra.server.backup.dump import DumpReader
from rostra.server.state.engine.snapshot import dump
from rostra.server.state.key_value.kv import DeleteKey, DeleteTree, SetKey
from rostra.server.state.transfer.restore import ReplaceState, StageState
from tests.support.state.log import Log

KEYS = ("app/a", "app/b", "app/sub/c", "app/sub/d", "app/sub/e", "secret")


def saved(log: Log) -> bytes:
    return b"".join(next(filter(None, dump(log.store))).chunks())


def restore(log: Log, snapshot: bytes, keep: tuple[str, ...] = (), at_ms: int = 0) -> None:
    chunks = list(DumpReader(log.store.tables.level, keep).feed(snapshot))
    for number, chunk in enumerate(chunks):
        assert log.do(StageState("upload", number, chunk))
    log.do(ReplaceState("upload", len(chunks)), at_ms=at_ms)


def some_write(chance: random.Random) -> Any:
    key = chance.choice(KEYS)
    write = SetKey(key, chance.choice([b"", b"1", b"2"]), chance.choice([0, 0, 7]), chance.choice([None] * 9 + [0]))
    return chance.choice([write] * 6 + [DeleteKey(key), DeleteTree(chance.choice(["", "app/sub"]))])


def routing(subset: str) -> list[dict[str, Any]]:
    return [
        {"Kind": "service-defaults", "Name": "web", "Protocol": "http"},
        {"Kind": "service-resolver", "Name": "web", "Subsets": {subset: {"OnlyPassing": True}}},
        {"Kind": "service-splitter", "Name": "web", "Splits": [{"Weight": 100, "ServiceSubset": subset}]},
    ]
