"""Neither a full disk nor a damaged file keeps or puts an instance in service."""

import asyncio
import errno
import hashlib
import os
from contextlib import asynccontextmanager, contextmanager

import pytest

from rostra.agent.registration import local_files, wal
from rostra.agent.registration.local import LocalAgent
from rostra.runtime.observability import conditions
from rostra.wire.errors import Internal
from tests.support.waiting import eventually

WEB = {"Name": "web", "Check": {"TTL": "1h", "Status": "passing"}}
DRAINS = {
    "node maintenance": lambda local: local.node_maintenance(True),
    "service maintenance": lambda local: local.service_maintenance("web", True),
    "deregistration": lambda local: local.deregister_service("web"),
    "failing TTL": lambda local: local.set_ttl_status("service:web", "critical"),
}


@asynccontextmanager
async def running(directory):
    conditions.reset()
    local = LocalAgent(node="n", data_dir=directory)
    await local.start()
    await local.forget_orphans()
    try:
        yield local
    finally:
        await local.stop()


@contextmanager
def failing_disk(code=errno.ENOSPC):
    def fail(*args, **kwargs):
        raise OSError(code, os.strerror(code))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(wal, "_write_all", fail)
        patch.setattr(wal, "write_durably", fail)
        for name in ("open", "unlink", "rename") if code == errno.EROFS else ():
            patch.setattr(os, name, fail)
        yield


def is_in_service(local):
    return "web" in local.services and all(check.row.status == "passing" for check in local.checks.values())


def file_of(directory, kind, name):
    return directory / kind / f"{hashlib.sha256(name.encode()).hexdigest()}.json"


@pytest.mark.parametrize("drain", DRAINS)
async def test_instance_stays_out_of_service_across_reboots_on_a_full_disk(tmp_path, monkeypatch, drain):
    monkeypatch.setattr(wal.WriteAheadLog, "end", wal.WriteAheadLog.close)  # as in a crash
    async with running(tmp_path) as local:
        await local.register_service(WEB)
        await local.set_ttl_status("service:web", "passing")
    with failing_disk():
        async with running(tmp_path) as local:
            assert is_in_service(local)
            await DRAINS[drain](local)
            assert not is_in_service(local)
        monkeypatch.setattr(wal, "this_boot", lambda: "later")
        for _ in range(2):
            async with running(tmp_path) as local:
                assert not is_in_service(local)


@pytest.mark.parametrize("drain", DRAINS)
async def test_change_is_stored_when_the_disk_is_writable_again(tmp_path, monkeypatch, drain):
    monkeypatch.setattr(local_files, "RETRY_S", 0.01)
    async with running(tmp_path) as local:
        await local.register_service(WEB)
        with failing_disk(errno.EROFS):
            await DRAINS[drain](local)
            assert not is_in_service(local)
            await eventually(conditions.current)
            assert local.storage_error == "Read-only file system"
        await eventually(lambda: not conditions.current())
    async with running(tmp_path) as local:
        assert not is_in_service(local)


async def test_write_that_has_only_just_been_queued_is_not_overdue(tmp_path):
    async with running(tmp_path) as local:
        store = local._store
        store._batch_began -= 3600
        errors = []

        def look_for_hung_disk():
            store._release_if_overdue()
            errors.append(local.storage_error)

        # The callback runs after `save` has queued its write, and before the batch begins.
        asyncio.get_running_loop().call_soon(look_for_hung_disk)
        await store.save("checks", "new", {})

        assert errors == [""]


async def test_retry_does_not_undo_a_later_change(tmp_path):
    async with running(tmp_path) as local:
        await local.register_service(WEB)
        with failing_disk(errno.EROFS):
            await local.node_maintenance(True)
            await local.deregister_service("web")
        await local.node_maintenance(False)
        await local.register_service(WEB)
    async with running(tmp_path) as local:
        assert is_in_service(local)


async def test_partly_stored_registration_does_not_appear_after_a_restart(tmp_path, monkeypatch):
    def write(path, data):
        if path == str(file_of(tmp_path, "services", "web-sidecar-proxy")):
            raise OSError(errno.ENOSPC, "No space left on device")
        wal.write_whole(path, data)

    monkeypatch.setattr(local_files, "write_whole", write)
    async with running(tmp_path) as local:
        with pytest.raises(Internal, match="No space"):
            await local.register_service({**WEB, "Connect": {"SidecarService": {}}})
    async with running(tmp_path) as local:
        assert not local.services


@pytest.mark.parametrize("content", [b"", b"\xff", b"{}", b'{"spec": {"id": 1, "name": 2, "type": 3}}'])
@pytest.mark.parametrize("check_id", ["_node_maintenance", "_service_maintenance:web", "disk"])
async def test_damaged_check_becomes_a_critical_check(tmp_path, check_id, content):
    async with running(tmp_path) as local:
        await local.register_service(WEB)
        await local.register_check({"Name": "disk", "TTL": "1h", "ServiceID": "web"})
        await local.node_maintenance(True)
        await local.service_maintenance("web", True)
    file_of(tmp_path, "checks", check_id).write_bytes(content)

    for warnings in (1, 0):
        async with running(tmp_path) as local:
            assert local.checks[check_id].row.status == "critical"
            assert len(conditions.current()) == warnings


async def test_maintenance_outlasts_the_damaged_file_of_its_service(tmp_path):
    async with running(tmp_path) as local:
        await local.register_service(WEB)
        await local.service_maintenance("web", True)
    file_of(tmp_path, "services", "web").write_text("[]")

    async with running(tmp_path) as local:
        assert not local.services
    async with running(tmp_path) as local:
        await local.register_service(WEB)
        assert not is_in_service(local)
