"""Saved snapshots of a store, as an agent makes them."""

from collections.abc import Sequence
from typing import Any

from rostra.runtime.tls.secret import Secret
from rostra.server.backup.dump import sealed
from rostra.server.state.engine.snapshot import dump
from rostra.server.state.store import Store
from rostra.wire.archive import ArchiveWriter, Origin
from rostra.wire.feature_level import LEVEL


def snapshot_of(store: Store, secrets: Sequence[Secret] = (), **changed: Any) -> bytes:
    """`changed`: other fields of its `Origin`."""
    found = next(found for found in dump(store) if found is not None)
    state = b"".join(sealed(found, secrets).chunks())
    about: dict[str, Any] = {
        "at_index": found.index,
        "term": 1,
        "size": len(state),
        "saved_at_ms": 1_700_000_000_000,
        "level": LEVEL,
        "version": "test",
        "datacenter": "dc1",
        "cluster_id": store.cluster_id,
    }
    writer = ArchiveWriter(Origin(**(about | changed)))
    return writer.begin() + writer.add(state) + writer.end()
