from __future__ import annotations

import time

from rostra.agent.registration.drains import DRAINING_MAX
from rostra.agent.registration.local import LocalAgent


async def started(**options) -> LocalAgent:
    local = LocalAgent(node="n", drain_timeout_s=30, port_is_busy=lambda address, port: False, **options)
    await local.start()
    return local


async def come_and_go(local: LocalAgent, service_id: str) -> None:
    await local.register_service({"ID": service_id, "Name": "web", "Connect": {"SidecarService": {}}}, token="secret")
    await local.deregister_service(service_id)


async def test_quick_redeployments_exhaust_no_ports_and_end_the_oldest_drain():
    local = await started(sidecar_ports=(21000, 21001))
    for number in range(DRAINING_MAX + 1):
        await come_and_go(local, f"web-{number}")
    await come_and_go(local, "_nomad-task-web")
    await local.stop()
    assert len(local.with_draining) == DRAINING_MAX
    assert list(local.drains.ended) == ["web-0-sidecar-proxy"]
    assert not local.services
    assert not local.checks


async def test_stored_drain_keeps_its_token_and_is_not_prolonged_by_a_clock_step(tmp_path):
    local = await started(data_dir=tmp_path, wall=lambda: 9000.0)
    await come_and_go(local, "web")
    await local.stop()
    local = await started(data_dir=tmp_path, wall=lambda: 1000.0)
    await local.stop()
    assert local.with_draining["web-sidecar-proxy"].token == "secret"
    assert local.drains.progress["web-sidecar-proxy"].ends_s <= time.monotonic() + 30
