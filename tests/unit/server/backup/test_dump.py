"""A dump is untrusted input: only rows that Rostra could have written enter the Raft log."""

from typing import Any

import pytest

from rostra.runtime.tls.secret import generate_secret, parse_secret
from rostra.server.backup.dump import DumpReader, load_dump, sealed
from rostra.server.ca.issue import create_root
from rostra.server.ca.sealing import seal
from rostra.server.state.engine.snapshot import FORMAT
from rostra.server.state.engine.snapshot import dump as capture_dump
from rostra.server.state.key_value.kv import SetKey
from rostra.server.state.key_value.session import CreateSession
from rostra.server.state.mesh.ca import SetRoot
from rostra.wire.errors import BadRequest, TooLarge
from rostra.wire.feature_level import LEVEL
from rostra.wire.transport.frames import pack
from tests.support.state.log import FOUNDING, Log
from tests.support.state.restore import dump, replace, rows

HEAD = ("state", FORMAT, 9, 0)
END = ("end",)
SECRET = parse_secret(generate_secret())
ANOTHER = parse_secret(generate_secret())
ROOT = ("a", "Root", 1, "k", "td.consul", 0, 1, "CERT", (), True)
CA = ("td.consul", "a")
KEY = ("root:a", seal(SECRET, "root:a", "KEY"))
NODE: Any = ("n1", "", "10.0.0.1", "dc1", {}, {}, 2, 3)


def read(*chunks: Any) -> list[bytes]:
    reader = DumpReader(LEVEL, secrets=[SECRET])
    found = list(reader.feed(b"".join(map(pack, chunks))))
    reader.finish()
    return found


def test_dump_round_trips_in_pieces_of_any_size() -> None:
    log = Log()
    log.do(FOUNDING)
    log.register("n1", {"name": "web", "meta": {"a": "b"}}, {"id": "c1", "output": "x" * 20_000})
    log.do(CreateSession("s1", "n1", node_checks=(), lock_delay_ns=5, ttl="10s", ttl_ms=10_000))
    log.do(SetKey("a", b"\x00" * 100_000, acquire="s1"))
    data = b"".join(dump(log.store))
    reader = DumpReader(LEVEL)
    found = list[bytes]()
    for at in range(0, len(data), 999):
        found += reader.feed(data[at : at + 999])
    reader.finish()
    copy = Log()
    copy.do(FOUNDING)
    replace(copy, found)
    assert rows(copy)[:-2] == rows(log)[:-2]


@pytest.mark.parametrize(
    ("chunks", "why"),
    [
        ((HEAD,), "no end"),
        (("kv", []), "no dump"),
        ((HEAD, END, END), "follows the end"),
        ((("state", FORMAT + 1, 9, 0),), "format"),
        ((("state", FORMAT, 1 << 60, 0),), "format"),
        ((HEAD, ("secrets", [("cluster-ca", "KEY")])), "'cluster-ca' is no key of a root"),
        ((HEAD, ("secrets", [("root:a", b"KEY")])), "a row is two texts"),
        ((HEAD, ("secrets", [("root:a", "KEY")])), "open only with the `encrypt`"),
        ((HEAD, ("secrets", [KEY]), END), "exactly one is the active one"),
        ((HEAD, ("roots", [ROOT]), END), "exactly one is the active one"),
        ((HEAD, ("ca", [CA]), END), "exactly one is the active one"),
        ((HEAD, ("roots", [ROOT]), ("ca", [CA]), END), "the private key of root a is not there"),
        ((HEAD, ("roots", [ROOT]), ("ca", [CA]), ("secrets", [KEY]), END), "the private key of root a is not there"),
        ((HEAD, ("autopilot", [(True, -1)])), "must be between 0 and"),
        ((HEAD, ("staged", [])), "'staged' does not belong"),
        ((HEAD, ("nodes", [NODE]), ("kv", [])), "'kv' does not belong into a dump, or not there"),
        ((HEAD, ("kv", [("a", "text", 0, 0, "", 1, 1)])), "'value' must be bytes"),
        ((HEAD, ("kv", [("a", b"", 0, 0, "", 1, 10)])), "newer than the dump"),
        ((HEAD, ("kv", [("a", b"", 0, 0, "", -1, 1)])), "newer than the dump"),
        ((HEAD, ("kv", [("a", b"", 0, 0, "", 1, 1, "more")])), "more fields than all servers know"),
        ((HEAD, ("kv", [("a",)])), "a row lacks fields"),
        ((HEAD, ("kv", [("a", b"")] * 257)), "more than 256 rows"),
        ((HEAD, ("nodes", [NODE]), ("services", [("n2", "web", "web")])), "node 'n2', which the dump does not have"),
        ((HEAD, ("nodes", [NODE]), ("services", [(NODE[0], "web", "web", "", 70_000)])), "port 70000 is not between"),
        ((HEAD, ("renewals", [("s1", "x")])), "a text and an index"),
        ((HEAD, ("intentions", [("a", "*", "perhaps")])), "Action must be set to 'allow' or 'deny'"),
        ((b"\xc1",), "no dump"),
    ],
)
def test_invalid_dump_is_refused_with_the_reason(chunks: Any, why: str) -> None:
    with pytest.raises(BadRequest, match=why):
        read(*chunks)


def test_nesting_is_limited_as_for_agents() -> None:
    deep: Any = {}
    for _ in range(100):
        deep = {"a": deep}
    with pytest.raises(TooLarge, match="nested"):
        read(HEAD, ("nodes", [NODE]), ("services", [("n1", "web", "web", "", 0, (), {}, {"lan": deep})]))


def saved(log: Log, *secrets: Any) -> bytes:
    found = next(found for found in capture_dump(log.store) if found is not None)
    return b"".join(sealed(found, secrets).chunks())


def with_ca() -> tuple[Log, str]:
    """A state with a root of the mesh, and its private key."""
    log = Log()
    log.do(FOUNDING)
    fields, key = create_root("td.consul", 0, 1)
    log.do(SetRoot(fields, key))
    log.do(SetKey("a", b"1"))
    return log, key


def restored(data: bytes, *secrets: Any, keep: tuple[str, ...] = ()) -> Log:
    """Restore the dump into another cluster."""
    reader = DumpReader(LEVEL, keep, secrets)
    log = Log()
    log.do(FOUNDING)
    chunks = list(reader.feed(data))
    reader.finish()
    replace(log, chunks)
    return log


def test_mesh_key_needs_the_cluster_secret() -> None:
    log, key = with_ca()
    name = next(name for name in log.store.tables.secrets.rows if name.startswith("root:"))
    data = saved(log, SECRET)
    assert key.encode() not in data
    assert b"PRIVATE KEY" not in data
    assert restored(data, ANOTHER, SECRET).store.secret(name) == key  # while the secret is changed
    for secrets in ((), (ANOTHER,)):
        with pytest.raises(BadRequest, match="open only with the `encrypt`"):
            restored(data, *secrets)
    without = restored(data, keep=("ca",)).store
    assert without.tables.kv.rows.keys() == {"a"}
    assert not without.tables.roots.rows
    assert load_dump([data], DumpReader(LEVEL, ())).roots.rows.keys() == {
        name.removeprefix("root:")
    }  # nobody opens anything for it


def test_sealed_key_is_bound_to_its_root() -> None:
    with pytest.raises(BadRequest):
        read(HEAD, ("secrets", [("root:a", seal(SECRET, "root:b", "KEY"))]))


def test_dump_without_cluster_secret_omits_the_mesh_ca() -> None:
    log, _ = with_ca()
    tables = load_dump([saved(log)], DumpReader(LEVEL, ()))
    assert tables.kv.rows
    assert not tables.roots.rows
    assert not tables.ca.rows
    assert not tables.secrets.rows
