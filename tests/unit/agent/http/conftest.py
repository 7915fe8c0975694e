"""Runs each test that uses the `serve` or `api` fixture twice: with the HTTP fast path on, and with it off.

"Off" is the fallback that an agent uses when the installed aiohttp fails the startup test. Tests of features that the
fallback lacks are marked `needs_fast_path`.
"""

from __future__ import annotations

import pytest

from rostra.agent.http import app


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "consul" in metafunc.fixturenames:  # the real Consul is shared, and keeps what the first run wrote
        return
    if "serve" in metafunc.fixturenames and not metafunc.definition.get_closest_marker("needs_fast_path"):
        metafunc.parametrize("fast_path", ["fast_path_on", "fast_path_off"], indirect=True)


@pytest.fixture(autouse=True)
def fast_path(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    async def incompatible(make_connection: object) -> bool:
        return False

    if getattr(request, "param", None) == "fast_path_off":
        monkeypatch.setattr(app, "aiohttp_is_compatible", incompatible)
