import asyncio
from contextlib import closing
from itertools import count

import pytest

from rostra.agent.proxies.envoy.admin import ask_admin
from rostra.agent.proxies.envoy.supervision import process
from tests.support.mesh_entries import entry
from tests.support.traffic import ONE_THREAD, App, needs_envoy, serve, write
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_envoy]


@pytest.mark.long
async def test_envoy_is_reloaded_when_replaced_listeners_pile_up(processes, monkeypatch):
    monkeypatch.setattr(process, "POLL_S", 0.05)
    agent = processes.server("s1", ONE_THREAD)
    reloaded = asyncio.Event()
    limits = count(1000)

    def edit():
        write(agent, entry("service-defaults", "api", Protocol="http", MaxInboundConnections=next(limits)))

    async def is_reloaded_after_edit():
        await ask_admin(directory, "server_info")  # paces the edits, so that Envoy keeps answering
        edit()
        return reloaded.is_set()

    with closing(App(agent.host, "api")) as app:
        edit()
        serve(agent, "api", app)
        directory = agent.data_dir / "envoy" / "shared"
        watching = asyncio.create_task(process.reload_when_grown(directory, lambda: 8 << 20, reloaded.set))
        try:
            await eventually(is_reloaded_after_edit, 20)
        finally:
            watching.cancel()
