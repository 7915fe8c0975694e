"""A hung disk delays no deny, token or registration for longer than a grace period, and gets them all afterwards."""

import asyncio
import os
import random
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from rostra.acl.host_deny import HostDeny
from rostra.agent.checks import script
from rostra.agent.checks.spec import CheckSpec
from rostra.agent.cluster.access.tokens import Tokens
from rostra.agent.proxies.snapshots.host_denies import HostDenies
from rostra.agent.registration import local_files
from rostra.agent.registration.local import LocalAgent
from rostra.runtime.observability import conditions
from rostra.runtime.storage import background_writer
from rostra.wire.errors import Conflict, NotFound
from tests.support.waiting import eventually

HANG_S = 30


@pytest.fixture
def disk_works(monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    """Each sync waits while this event is not set."""
    works = threading.Event()
    works.set()
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda _fd: works.wait(2 * HANG_S))
    monkeypatch.setattr(background_writer, "DISK_GRACE_S", 0.2)
    monkeypatch.setattr(local_files, "RETRY_S", 0.05)
    conditions.reset()
    yield works
    works.set()


def is_reported() -> bool:
    return any("the disk does not respond" in one.problem for one in conditions.current())


async def loaded_denies(directory: Path) -> HostDenies:
    denies = HostDenies(lambda: None)
    await denies.load(directory)
    return denies


@pytest.mark.parametrize("seed", range(3))
async def test_denies_apply_and_removals_do_not(tmp_path: Path, disk_works: threading.Event, seed: int) -> None:
    chance = random.Random(seed)
    denies = await loaded_denies(tmp_path)
    expected = {HostDeny("caller0", "db")}
    await denies.set(*expected, True)
    disk_works.clear()
    async with asyncio.timeout(HANG_S):
        for _ in range(12):
            deny = HostDeny(f"caller{chance.randrange(6)}", "db")
            is_wanted = chance.random() < 0.6
            expected |= {deny} if is_wanted else set()
            if deny in expected:
                with pytest.raises(Conflict, match="applies now" if is_wanted else "still applies"):
                    await denies.set(deny, is_wanted)
            assert set(denies.current) == expected
    assert is_reported()
    disk_works.set()
    await eventually(lambda: not is_reported())
    assert set((await loaded_denies(tmp_path)).current) == expected


async def test_second_deny_does_not_wait_for_the_first(
    tmp_path: Path, disk_works: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(background_writer, "DISK_GRACE_S", 3600)
    denies = await loaded_denies(tmp_path)
    disk_works.clear()
    changes = asyncio.gather(*(denies.set(HostDeny(source, "db"), True) for source in "ab"))
    await eventually(lambda: len(denies.current) == 2)
    disk_works.set()
    assert await changes == [True, True]
    assert not is_reported()


async def test_tokens_apply(tmp_path: Path, disk_works: threading.Event) -> None:
    tokens = Tokens(tmp_path)
    disk_works.clear()
    async with asyncio.timeout(HANG_S):
        for name, token in (("default", "first"), ("agent", "second"), ("default", "third")):
            await tokens.give(name, token)
            assert tokens.given[name] == token
    assert is_reported()
    disk_works.set()
    await eventually(lambda: not is_reported())
    assert Tokens(tmp_path).given == {"default": "third", "agent": "second"}


@pytest.mark.parametrize("seed", range(3))
async def test_changes_of_services_apply(tmp_path: Path, disk_works: threading.Event, seed: int) -> None:
    chance = random.Random(seed)
    local = LocalAgent(node="n", data_dir=tmp_path)
    await local.start()
    changes = [
        lambda name: local.register_service({"Name": name, "Port": chance.randrange(1, 100)}),
        lambda name: local.register_check({"Name": f"of {name}", "ServiceID": name, "TTL": "1h"}),
        lambda name: local.service_maintenance(name, chance.random() < 0.7),
        local.deregister_service,
    ]
    disk_works.clear()
    async with asyncio.timeout(HANG_S):
        await asyncio.gather(local.register_service({"Name": "web"}), local.deregister_service("web"))
        assert not local.services
        for _ in range(30):
            with suppress(NotFound):
                await chance.choice(changes)(chance.choice("abc"))
    assert local.storage_error == "the disk does not respond"
    assert is_reported()
    disk_works.set()
    await eventually(lambda: not is_reported())
    await local.stop()

    restarted = LocalAgent(node="n", data_dir=tmp_path)
    await restarted.start()
    await restarted.stop()
    assert {one.row[:6] for one in restarted.services.values()} == {one.row[:6] for one in local.services.values()}
    assert restarted.checks.keys() == local.checks.keys()


async def test_check_runs_while_all_shared_threads_wait(disk_works: threading.Event) -> None:
    disk_works.clear()
    loop = asyncio.get_running_loop()
    syncs = [loop.run_in_executor(None, os.fsync, 0) for _ in range(32)]
    try:
        async with asyncio.timeout(HANG_S):
            result = await script.run(CheckSpec("c", "c", "script", args=("true",), timeout_s=HANG_S))
    finally:
        disk_works.set()
    await asyncio.gather(*syncs)
    assert result.status == "passing"
