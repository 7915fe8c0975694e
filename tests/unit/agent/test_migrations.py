"""The files of earlier releases are updated once, and stay readable for a rollback."""

from dataclasses import asdict, replace

import orjson
import pytest

from rostra.agent.config import load
from rostra.agent.config.tolerated import record_tolerated
from rostra.agent.definitions.definition import parse_check
from rostra.agent.process.file_upgrades import make_private, migrate
from rostra.agent.registration.local_files import Files, path_of
from rostra.agent.registration.wal import WriteAheadLog, write_whole
from rostra.runtime.storage.data_directory import DataDirectory
from rostra.server.state.engine.rows import ServiceRow
from rostra.wire.errors import BadRequest
from tests.support.agent.local_state import agent, statuses

RESERVED = ["_node_maintenance", "_Service_Maintenance:DB", "_envoy:db-sidecar-proxy", "serfHealth", "SERFHEALTH"]
MAINTENANCE = {"node": "n", "id": "_service_maintenance:db", "status": "critical", "service_id": "db"}
IN_MAINTENANCE = {"_node_maintenance": "critical", "_service_maintenance:db": "critical"}


@pytest.fixture
def directory(tmp_path):
    """A data directory in which only an earlier release has run."""
    DataDirectory.lock(tmp_path / "data", "agent.lock").release()
    return tmp_path / "data"


async def store(directory, *files):
    stored = Files(directory)
    for file in files:
        await stored.save(*file)
    await stored.close()


def spec(check_id):
    check = parse_check({"Name": "x", "ServiceID": "web", "TTL": "1h", "Status": "passing"})
    return asdict(replace(check, id=check_id))


def service(name, *checks):
    return "services", name, {"service": ServiceRow("n", name, name)._asdict(), "checks": checks}


def contents(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.mark.parametrize("check_id", RESERVED)
@pytest.mark.parametrize("is_embedded", [False, True])
async def test_stored_check_with_a_reserved_id_runs_under_another_id(directory, check_id, is_embedded):
    if is_embedded:
        await store(directory, service("web", spec(check_id)))
    else:
        await store(directory, service("web"), ("checks", check_id, {"spec": spec(check_id)}))

    migrate(directory)
    migrated = contents(directory)
    migrate(directory)

    assert contents(directory) == migrated
    async with agent(directory) as local:
        await local.register_service({"Name": "db"})
        await local.node_maintenance(True)
        await local.service_maintenance("db", True)
    async with agent(directory) as local:
        assert statuses(local) == {f"renamed:{check_id}": "passing", **IN_MAINTENANCE}
        await local.deregister_check(f"renamed:{check_id}")
    async with agent(directory) as local:
        assert statuses(local) == IN_MAINTENANCE


@pytest.mark.parametrize(
    ("mark", "services", "is_kept"),
    [({}, [], False), ({}, [service("db")], True), ({"waits_for_service": True}, [], True)],
)
async def test_only_maintenance_that_an_earlier_release_lost_is_dropped(directory, mark, services, is_kept):
    await store(directory, ("checks", MAINTENANCE["id"], {"maintenance": MAINTENANCE, **mark}), *services)

    migrate(directory)

    async with agent(directory) as local:
        await local.register_service({"name": "db"}, from_file=True)
        assert (MAINTENANCE["id"] in statuses(local)) == is_kept


async def test_file_that_only_the_log_has_after_a_power_loss_is_updated(directory):
    path = path_of(directory, "services", "web")
    data = orjson.dumps(service("web", spec("serfHealth"))[2])
    write_whole(path, data)
    recent = WriteAheadLog(directory, boot_id="before")
    recent.note({path: data})
    recent.close()
    write_whole(path, b"")

    migrate(directory)

    async with agent(directory) as local:
        assert statuses(local) == {"renamed:serfHealth": "passing"}


@pytest.mark.parametrize("data", [b"", b"{", b"[]", b'"spec"', b"{}", b'{"spec": 1, "checks": [1]}'])
def test_damaged_files_are_left_for_their_reader(directory, data):
    for kind in ("services", "checks"):
        write_whole(path_of(directory, kind, "web"), data)
    before = contents(directory)

    migrate(directory)

    assert before.items() <= contents(directory).items()


async def test_registrations_are_not_read_again_after_a_start_of_this_release(directory):
    record_tolerated(str(directory), ())
    await store(directory, service("web", spec("serfHealth")))
    before = contents(directory)

    migrate(directory)

    assert before.items() <= contents(directory).items()


async def test_failed_update_names_the_directory_and_loses_no_check(directory):
    await store(directory, service("web"), ("checks", "serfHealth", {"spec": spec("serfHealth")}))
    obstacle = directory / path_of(directory, "checks", "renamed:serfHealth").replace(".json", ".tmp")
    obstacle.mkdir()

    with pytest.raises(BadRequest, match=f"cannot update the registrations .* in {directory}"):
        migrate(directory)

    obstacle.rmdir()
    migrate(directory)
    async with agent(directory) as local:
        assert statuses(local) == {"renamed:serfHealth": "passing"}


@pytest.mark.parametrize(("before", "after"), [(None, "30s"), ("30s", "30s"), ("0s", "0s")])
def test_every_host_drains_and_a_rollback_finds_its_own_default(directory, before, after):
    if before:
        (directory / f"drain-default.{before}").touch()

    migrate(directory)

    assert [path.name for path in directory.glob("drain-default.*")] == [f"drain-default.{after}"]
    assert load(["-server", "-bootstrap", "-bind=127.0.0.1", f"-data-dir={directory}"]).drain_timeout_s == 30


def test_open_files_become_private_but_only_in_the_data_directory(directory):
    (directory / "server").mkdir()
    inside = [directory / name for name in ("node-id", "server/socket", "agent.log", "own.pid")]
    outside = directory.parent / "own.pid"
    for path in (*inside, outside):
        path.touch()
        path.chmod(0o644)

    migrate(directory)
    make_private(directory, directory / "own.pid")
    make_private(directory, outside)

    assert {path.stat().st_mode & 0o777 for path in inside} == {0o600}
    assert outside.stat().st_mode & 0o777 == 0o644
