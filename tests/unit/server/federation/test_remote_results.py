"""The validation of another datacenter's rows, and the files of last known results."""

from dataclasses import astuple
from pathlib import Path
from typing import Any

import msgpack
import pytest

from rostra.server.federation.reads import last_known_files
from rostra.server.federation.reads.last_known_files import MAGIC, ResultFiles
from rostra.server.federation.reads.remote_query import RemoteResult
from rostra.server.federation.reads.remote_rows import DEPTH_MAX, ROW_VALUES_MAX, RowChecker, _checks_of
from rostra.server.federation.requests.inbound import QUERIES
from rostra.server.state.commands import QUERY_VOCABULARY
from rostra.server.state.discovery.catalog import Nodes
from rostra.wire.errors import Internal
from rostra.wire.rpc import Chunk

LINK = ("dc2", "cluster")
NODE = ("n", "", "10.0.0.1", "dc2", {}, {}, 1, 1, {})


async def check(row: object) -> dict[object, int]:
    return await RowChecker("dc2", Nodes()).sizes(Chunk(0, 1, (), (("n", row),), ()))


def nested(depth: int) -> Any:
    return (nested(depth - 1),) if depth else ()


def test_every_query_that_may_cross_a_link_has_a_row_check() -> None:
    for kind in QUERIES:
        assert all(map(callable, _checks_of(QUERY_VOCABULARY._specs[kind].cls)))


@pytest.mark.parametrize("row", [NODE, NODE[:4], (*NODE, {"of a newer version": (1, None)})])
async def test_rows_of_other_versions_are_accepted(row: object) -> None:
    assert (await check(row))["n"] > 0


@pytest.mark.parametrize(
    "row",
    [
        None,
        NODE[:3],
        (b"n", *NODE[1:]),
        (*NODE[:4], {"wan": 1}),
        (*NODE[:4], {b"wan": ""}),
        (*NODE[:6], True),
        (*NODE, msgpack.ExtType(1, b"")),
        (*NODE, nested(DEPTH_MAX + 2)),
        (*NODE, (0,) * ROW_VALUES_MAX),
    ],
    ids=range(9),
)
async def test_malformed_row_is_refused(row: object) -> None:
    with pytest.raises(Internal, match=r"datacenter dc2 sent a malformed result for catalog\.nodes"):
        await check(row)


@pytest.fixture(autouse=True)
def _server_directory(tmp_path: Path) -> None:
    (tmp_path / "server").mkdir()


def test_damaged_file_counts_as_missing(tmp_path: Path) -> None:
    files = ResultFiles(tmp_path)
    result = RemoteResult({("n", str(n)): NODE for n in range(250)}, 7, True, 9, 5, True)
    files.write(LINK, "key", result)
    (path,) = tmp_path.glob("server/last-known/*/*")
    assert astuple(files.read(LINK, "key")) == astuple(result)
    assert path.stat().st_mode & 0o777 == 0o600
    assert files.read(("dc2", "another cluster"), "key") is None
    data = path.read_bytes()
    path.with_name("renamed").write_bytes(data)
    assert files.read(LINK, "renamed") is None
    for damaged in (b"", data[:-1], data[:-1] + b"x", data.replace(MAGIC, MAGIC[:-1] + b"\x02")):
        path.write_bytes(damaged)
        assert files.read(LINK, "key") is None


def test_oldest_files_are_deleted_at_the_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(last_known_files, "FILES_MAX", 2)
    for key in "abc":
        ResultFiles(tmp_path).write(LINK, key, RemoteResult({}, 1, False, 0, 0, False))  # as after restarts
    assert sorted(path.name for path in tmp_path.glob("server/last-known/*/*")) == ["b", "c"]
