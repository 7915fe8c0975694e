"""Golden entries: bytes that are on disks for ever.

A test run never changes them; with ROSTRA_RECORD_GOLDEN=1 it adds those that are missing.
"""

import os
from pathlib import Path

import pytest

from rostra.server.state.commands import COMMAND_VOCABULARY, COMMANDS
from rostra.server.state.engine.entry import UnknownEntry, decode_entry
from rostra.server.state.federation import link
from rostra.server.state.key_value import kv
from rostra.server.state.store import Store
from tests.support.entries import apply, encode_entry
from tests.support.state.samples import CLUSTER, SAMPLES

GOLDEN = Path(__file__).parents[4] / "golden"


def encode(command):
    return encode_entry(
        command,
        cluster_id=CLUSTER,
        client=("client-1", 17, 9),
        at_ms=1_700_000_000_123,
        actor="token:anonymous",
        source="10.0.0.2:8500",
    )


def golden(kind: str) -> bytes:
    path = GOLDEN / f"entry-{kind}.bin"
    if not path.exists() and os.environ.get("ROSTRA_RECORD_GOLDEN"):
        path.write_bytes(encode(SAMPLES[kind]))
    return path.read_bytes()


@pytest.mark.parametrize("kind", [command.kind for command in COMMANDS])
def test_every_command_is_written_as_it_always_was(kind):
    assert encode(SAMPLES[kind]) == golden(kind)


@pytest.mark.parametrize("path", sorted(GOLDEN.glob("entry-*.bin")), ids=lambda path: path.stem)
def test_every_entry_ever_written_can_still_be_read(path):
    entry = decode_entry(path.read_bytes())
    assert entry[:7] == (CLUSTER, "client-1", 17, 9, 1_700_000_000_123, "token:anonymous", "10.0.0.2:8500")
    command = COMMAND_VOCABULARY.decode(entry.kind, entry.args)
    if entry.kind in SAMPLES:
        assert command == SAMPLES[entry.kind]


def test_each_command_kind_applies_and_stores_rows_under_their_keys():
    store = Store()
    store.tables.links.put("dc9", link.LinkRow("dc9", cluster_id=CLUSTER))  # for the samples of imports
    results = {}
    for sequence, (kind, command) in enumerate(SAMPLES.items()):
        data = encode_entry(command, cluster_id=CLUSTER, client=("c", sequence, sequence))
        results[kind] = apply(store, data).result
        for table in store.tables.all:
            assert table.key is None or all(table.key(row) == key for key, row in table.rows.items()), table.name
    assert {kind: result for kind, result in results.items() if result[0] != "ok"} == {}


def test_default_fields_are_omitted():
    entry = decode_entry(encode_entry(kv.SetKey("a", b"1"), cluster_id=CLUSTER))
    assert entry.args == {"key": "a", "value": b"1"}


@pytest.mark.parametrize("size", range(0, 40, 3))
def test_a_damaged_entry_is_unknown(size):
    with pytest.raises(UnknownEntry):
        decode_entry(encode(kv.SetKey("a", b"1"))[:size])
