"""The stored status of a check applies after a restart of the agent, but not after a reboot."""

from __future__ import annotations

import asyncio
import os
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
GAPS = {
    "restart": lambda path: None,
    "upgrade": Path.unlink,
    "absence": lambda path: os.utime(path, (0, 0)),
    "reboot": lambda path: path.write_text(str(uuid.uuid4())),
    "damage": lambda path: path.write_text(""),
}


@asynccontextmanager
async def running(directory: Path) -> AsyncIterator[LocalAgent]:
    local = LocalAgent(node="n", data_dir=directory, random=lambda: 0.0)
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
            await local.register_service({"ID": name, "Name": "web", "Check": check})
        await local.set_ttl_status("service:ttl", "passing")
        await eventually(lambda: passing(local) == set(CHECKS))
    monkeypatch.setattr(CheckRunner, "_probe", lambda *_: asyncio.Future())
    return tmp_path


@pytest.mark.parametrize(
    ("gap", "expected"),
    [("restart", set(CHECKS)), ("upgrade", set(CHECKS)), ("absence", {"ttl"}), ("reboot", set()), ("damage", set())],
)
async def test_stored_status_applies_only_after_a_restart(directory: Path, gap: str, expected: set[str]) -> None:
    GAPS[gap](directory / FILE_NAME)
    for _ in range(2):  # a further restart revives nothing
        async with running(directory) as local:
            assert passing(local) == expected


async def test_outage_does_not_keep_the_status_from_before_a_reboot_in_the_catalog(directory: Path) -> None:
    GAPS["reboot"](directory / FILE_NAME)
    async with running(directory) as local:
        local.contact.attempt_failed()
        assert not any(map(local.recovery.is_in_doubt, local.checks.values()))
        await local.set_ttl_status("service:ttl", "passing")
        await local.set_ttl_status("service:ttl", "critical")
        assert local.recovery.is_in_doubt(local.checks["service:ttl"])


async def test_status_after_a_reboot_survives_the_next_restart(directory: Path) -> None:
    GAPS["reboot"](directory / FILE_NAME)
    async with running(directory) as local:
        await local.set_ttl_status("service:ttl", "passing")
    async with running(directory) as local:
        assert passing(local) == {"ttl"}
