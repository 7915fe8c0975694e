"""Stored statuses after a restart or a reboot. A check without a result deregisters nothing."""

import asyncio
import os
import random
import time
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from rostra.agent.checks.check import Result
from rostra.agent.registration.check_runner import CheckRunner
from rostra.agent.registration.last_run import FILE_NAME
from rostra.agent.registration.local import LocalAgent
from tests.support.waiting import eventually

CHECKS = {
    "probed": {"TCP": "127.0.0.1:1", "Interval": "1h"},
    "initially passing": {"TCP": "127.0.0.1:1", "Interval": "1h", "Status": "passing"},
    "ttl": {"TTL": "1h"},
    "alias": {"AliasService": "probed"},
    "remote alias": {"AliasNode": "other", "Status": "passing"},
}
REAPED = {"DeregisterCriticalServiceAfter": "1m"}
GAPS = {
    "restart": lambda path: None,
    "upgrade": Path.unlink,
    "absence": lambda path: os.utime(path, (0, 0)),
    "reboot": lambda path: path.write_text(str(uuid.uuid4())),
    "damage": lambda path: path.write_text(""),
}


@asynccontextmanager
async def running(directory: Path, *, later_s: float = 0.0) -> AsyncIterator[LocalAgent]:
    local = LocalAgent(node="n", data_dir=directory, random=lambda: 0.0, wall=lambda: time.time() + later_s)
    await local.start()
    await local.forget_orphans()
    try:
        yield local
    finally:
        await local.stop()


def passing(local: LocalAgent) -> set[str]:
    return {check.row.service_id for check in local.checks.values() if check.row.status == "passing"}


@pytest.fixture
async def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The data of an agent whose checks all passed. From now on, probes do not finish."""
    result: asyncio.Future[Result] = asyncio.Future()
    result.set_result(Result("passing", ""))
    monkeypatch.setattr(CheckRunner, "_probe", lambda *_: result)
    async with running(tmp_path) as local:
        for name, check in CHECKS.items():
            await local.register_service({"ID": name, "Name": "web", "Check": check | REAPED})
        await local.set_ttl_status("service:ttl", "passing")
        await eventually(lambda: passing(local) == set(CHECKS))
    monkeypatch.setattr(CheckRunner, "_probe", lambda *_: asyncio.Future())
    return tmp_path


@pytest.mark.parametrize(
    ("gap", "expected"),
    [("restart", set(CHECKS)), ("upgrade", set(CHECKS)), *((gap, {"ttl"}) for gap in ("absence", "reboot", "damage"))],
)
async def test_only_a_ttl_status_outlasts_more_than_a_restart(directory: Path, gap: str, expected: set[str]) -> None:
    GAPS[gap](directory / FILE_NAME)
    for _ in range(2):  # a further restart revives nothing
        async with running(directory) as local:
            assert passing(local) == expected


async def test_outage_does_not_keep_the_status_from_before_a_reboot_in_the_catalog(directory: Path) -> None:
    GAPS["reboot"](directory / FILE_NAME)
    async with running(directory, later_s=7200) as local:
        local.contact.attempt_failed()
        await eventually(lambda: not passing(local))
        assert not any(map(local.recovery.is_in_doubt, local.checks.values()))
        await local.set_ttl_status("service:ttl", "passing")
        await local.set_ttl_status("service:ttl", "critical")
        assert local.recovery.is_in_doubt(local.checks["service:ttl"])


async def test_status_after_a_reboot_survives_the_next_restart(directory: Path) -> None:
    GAPS["reboot"](directory / FILE_NAME)
    async with running(directory) as local:
        await local.set_ttl_status("service:ttl", "critical")
    async with running(directory) as local:
        assert passing(local) == set()


async def survivors(local: LocalAgent) -> set[str]:
    """Return the services that remain after the checks have kept their results for two minutes."""
    for check in local.checks.values():
        if check.critical_since is not None:
            check.critical_since -= 120
    await local.reap_critical()
    return set(local.services)


@pytest.mark.parametrize("gap", GAPS)
async def test_check_without_a_result_deregisters_nothing(directory: Path, gap: str) -> None:
    async with running(directory) as local:
        await local.register_service({"ID": "new", "Name": "web", "Check": {"TTL": "24h"} | REAPED})
        assert await survivors(local) == {*CHECKS, "new"}
    GAPS[gap](directory / FILE_NAME)
    for _ in range(2):
        async with running(directory) as local:
            assert await survivors(local) == {*CHECKS, "new"}


async def test_ttl_that_ended_during_a_reboot_is_a_failure(directory: Path) -> None:
    GAPS["reboot"](directory / FILE_NAME)
    async with running(directory, later_s=7200) as local:
        await eventually(lambda: not passing(local))
        assert await survivors(local) == set(CHECKS) - {"ttl"}


async def test_first_failed_probe_starts_the_time_of_its_aliases_too(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    result: asyncio.Future[Result] = asyncio.Future()
    monkeypatch.setattr(CheckRunner, "_probe", lambda *_: result)
    GAPS["reboot"](directory / FILE_NAME)
    async with running(directory) as local:
        result.set_result(Result("critical", "refused"))
        await eventually(lambda: local.checks["service:probed"].row.output == "refused")
        assert local.checks["service:alias"].critical_since is not None


@pytest.mark.parametrize("seed", range(10))
async def test_only_a_reported_failure_deregisters(tmp_path: Path, seed: int) -> None:
    """Each service has a TTL check, and another service that is its alias."""
    chance = random.Random(seed)
    statuses = {f"job{number}": chance.choice(["", "passing", "warning", "critical"]) for number in range(6)}
    async with running(tmp_path) as local:
        for name, status in statuses.items():
            await local.register_service({"Name": name, "Check": {"TTL": "24h"} | REAPED})
            await local.register_service({"Name": f"{name}-alias", "Check": {"AliasService": name} | REAPED})
            if status:
                await local.set_ttl_status(f"service:{name}", status)
    for _ in range(chance.randrange(3)):
        chance.choice([*GAPS.values()])(tmp_path / FILE_NAME)
        async with running(tmp_path) as local:
            await local.register_service({"Name": "job0", "Check": {"TTL": "25h"} | REAPED})
    async with running(tmp_path) as local:
        kept = [name for name, status in statuses.items() if status != "critical"]
        assert await survivors(local) == {*kept, *(f"{name}-alias" for name in kept)}
