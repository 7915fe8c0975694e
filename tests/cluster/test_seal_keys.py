"""The mesh CA on real servers: what their disks show of its keys, and who can open them."""

import asyncio
import shutil
import threading
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from rostra.server.ca import seal_keys
from rostra.server.ca.seal_keys import DIRECTORY
from rostra.server.state.mesh.authority import authority_of
from rostra.wire.errors import Denied, RostraError
from tests.support.ca.signing import leaf
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


async def test_keys_are_sealed_on_disk_and_new_server_gets_seal_key(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        assert len({(await leaf(cluster, name))["root_id"] for name in cluster.names}) == 1
        server = cluster.servers["s1"]
        keys = await server.parts.seal_keys.opened(authority_of(server.node.tables).secrets.items())
        written = b""
        for path in filter(Path.is_file, tmp_path.rglob("*")):
            with suppress(FileNotFoundError):  # a thread has just renamed it into its place
                written += path.read_bytes()
        assert len(keys) == 2
        for key in keys.values():
            assert key.splitlines()[1].encode() not in written
        await cluster.grow("s4")
        (file,) = await eventually(lambda: list((tmp_path / "s4" / DIRECTORY).glob("?" * 32)))
        assert file.stat().st_mode & 0o777 == 0o600
        with pytest.raises(Denied):  # not even the agent of a server
            await cluster.call("seal-key.give", {"name": file.name})


@contextmanager
def hung_seal_key_writes(monkeypatch, data_dir):
    responds = threading.Event()
    write = seal_keys._write

    def write_late(directory, key):
        if directory.parent == data_dir:
            responds.wait()
        write(directory, key)

    monkeypatch.setattr(seal_keys, "_write", write_late)
    monkeypatch.setattr(seal_keys, "DISK_GRACE_S", 0.2)
    try:
        yield
    finally:
        responds.set()


async def test_server_with_hung_disk_seals_with_the_other_servers(tmp_path, monkeypatch):
    """Otherwise a restore would wait, and replace the state long after its operator has given up."""
    async with Cluster(tmp_path) as cluster:
        await leaf(cluster, "s1")
        with hung_seal_key_writes(monkeypatch, tmp_path / "s2"):
            seal = await asyncio.wait_for(cluster.servers["s2"].parts.seal_keys.sealer(), 20)
            for server in cluster.servers.values():
                assert await server.parts.seal_keys.opened([("name", seal("name", "secret"))]) == {"name": "secret"}


async def test_only_server_with_hung_disk_refuses_to_seal(tmp_path, monkeypatch):
    async with Cluster(tmp_path, size=1) as cluster:
        await leaf(cluster, "s1")
        with hung_seal_key_writes(monkeypatch, tmp_path / "s1"), pytest.raises(RostraError, match="too few servers"):
            await asyncio.wait_for(cluster.servers["s1"].parts.seal_keys.sealer(), 20)


@pytest.mark.smoke
async def test_log_without_seal_key_cannot_sign_until_rotation(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        first = await leaf(cluster, "s1")
        await cluster.stop("s1")
        shutil.rmtree(tmp_path / "s1" / DIRECTORY)
        server = await cluster.start("s1")
        with pytest.raises(RostraError, match="create a new root: rostra connect ca rotate"):
            await leaf(cluster, "s1")
        assert (await cluster.call("ca.status", {}))["Health"] == "critical"
        await cluster.call("ca.rotate", {"step": "begin", "force": ["s1"]})
        await eventually(lambda: server.node.tables.former_roots.rows)
        assert (await leaf(cluster, "s1"))["root_id"] != first["root_id"]
        with pytest.raises(RostraError, match="cannot sign"):
            await cluster.call("ca.rotate", {"step": "rollback", "force": []})
        saved = [piece async for piece in cluster.session(server).download("snapshot.save", {"mode": "default"})]
        assert f"intermediate:{authority_of(server.node.tables).active.id}".encode() in b"".join(saved)


@pytest.mark.smoke
async def test_the_leader_renews_an_intermediate_in_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        first = await leaf(cluster, "s1")
        node = cluster.servers["s1"].node
        before = authority_of(node.tables).active
        monkeypatch.setattr("rostra.server.ca.rotation.RENEWAL_SHARE", 1.0)
        await eventually(lambda: authority_of(node.tables).active.intermediates_pem != before.intermediates_pem)
        second = await leaf(cluster, "s1")
        assert second["root_id"] == first["root_id"]
        assert before.intermediates_pem[0] not in second["cert_pem"]


async def test_signing_requests_are_queued_and_excess_is_refused(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        await leaf(cluster, "s1")

        async def limit(**fields: float) -> None:
            await cluster.call("ca.configure", {"config": {"Config": fields}, "force": []})

        await limit(CSRMaxPerSecond=20, CSRMaxConcurrent=1)
        began = time.monotonic()
        await asyncio.gather(*(leaf(cluster, "s1") for _ in range(7)))
        assert time.monotonic() - began >= 0.25
        await limit(CSRMaxPerSecond=0.01)
        await leaf(cluster, "s1")
        with pytest.raises(RostraError, match="raise CSRMaxPerSecond"):
            await leaf(cluster, "s1")
