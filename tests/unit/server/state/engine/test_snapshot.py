"""Golden snapshots of the state: what a released version has written, each chunk with its length before it.

A test run never changes one; with ROSTRA_RECORD_GOLDEN=1 it adds one that is missing.
"""

import os
from pathlib import Path

from rostra.server.state.discovery.catalog import Deregister, Register
from rostra.server.state.key_value.kv import DeleteKey, SetKey
from rostra.server.state.key_value.session import CreateSession, DestroySession, RenewSessions
from rostra.server.state.membership.operator import SetAutopilot
from rostra.server.state.mesh.intention import DeleteIntention, SetIntention
from tests.support.entries import apply
from tests.support.state.samples import SAMPLES

GOLDEN = Path(__file__).parents[4] / "golden"
PROXY = {
    "id": "p",
    "name": "web-proxy",
    "kind": "connect-proxy",
    "port": 9,
    "proxy": {"destination_service_name": "Web"},
}
#: Something in every table, and something gone of every kind.
HISTORY = (
    *(SAMPLES[kind] for kind in ("cluster.join-node", "ca.set-root", "ca.next-serial", "ca.config")),
    SetAutopilot(min_quorum=3),
    Register("n1", "10.0.0.1", service={"id": "W-1", "name": "Web", "tags": ("a",), "native": True}),
    Register(
        "n1", "10.0.0.1", service=PROXY, checks=({"id": "C", "service_id": "p"}, {"id": "d", "status": "passing"})
    ),
    Register("n2", "10.0.0.2", service={"name": "gone", "native": True}),
    CreateSession("s1", "n1", node_checks=("d",), ttl="15s", ttl_ms=15_000),
    CreateSession("s2", "n1", node_checks=()),
    RenewSessions(("s1",)),
    SetKey("a/lock", b"1", acquire="s1"),
    SetKey("a/gone", b"1"),
    DeleteKey("a/gone"),
    SetIntention("Web", "DB", "allow"),
    SetIntention("x", "gone", "deny"),
    DeleteIntention("x", "gone"),
    DestroySession("s2"),
    Deregister("n2"),
)


def test_the_state_that_a_released_version_captured_can_be_read(early_log, loaded):
    for sequence, command in enumerate(HISTORY):
        early_log.do(command, client=("c", sequence, sequence))
    path = GOLDEN / "state-1.bin"
    if not path.exists() and os.environ.get("ROSTRA_RECORD_GOLDEN"):
        chunks = [chunk for chunk in early_log.store.capture() if chunk is not None]
        path.write_bytes(b"".join(len(chunk).to_bytes(4, "big") + chunk for chunk in chunks))
    data = path.read_bytes()
    chunks = []
    while data:
        size = 4 + int.from_bytes(data[:4], "big")
        chunks.append(data[4:size])
        data = data[size:]
    store = loaded(chunks)
    assert store.hash() == early_log.store.hash()
    early_log.do(Deregister("n1"))
    assert apply(store, early_log.entries[-1]) == early_log.last
    assert store.hash() == early_log.store.hash()
