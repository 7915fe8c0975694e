"""Check scheduling. Sleeps are simulated, and intervals are long enough to make real time irrelevant."""

import asyncio

import pytest

from rostra.agent.checks import periodic
from rostra.agent.checks.check import CRITICAL, PASSING, Result
from rostra.agent.checks.spec import SIDECAR_LISTENING, CheckSpec

UNIT_S = 1000.0


@pytest.mark.parametrize(
    ("name", "expected"), [(SIDECAR_LISTENING, [0, 1, 41, 42, 44, 84]), ("web", [0, 1, 41, 81, 121, 161])]
)
async def test_only_sidecar_port_is_retried_quickly_after_success(
    name: str, expected: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    results = [CRITICAL, PASSING, CRITICAL, CRITICAL, PASSING]
    runs = []

    async def sleep(seconds: float) -> None:
        runs.append(round(seconds / UNIT_S))
        if not results:
            raise EOFError

    async def probe(spec: CheckSpec) -> Result:
        return Result(results.pop(0), "")

    spec = CheckSpec(id="a", name=name, type="tcp", interval_s=40 * UNIT_S)
    with monkeypatch.context() as patch, pytest.raises(EOFError):  # noqa: PT012
        patch.setattr(periodic, "FIRST_PAUSE_S", UNIT_S)
        patch.setattr(asyncio, "sleep", sleep)
        await periodic.run_periodically(
            spec, probe, observe=lambda result: None, is_critical=lambda: True, settles_s=0, random=lambda: 0
        )
    assert runs == expected
