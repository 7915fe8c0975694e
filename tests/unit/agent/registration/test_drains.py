import time

import pytest

from rostra.agent.registration.drains import DRAINING_MAX
from rostra.agent.registration.local import LocalAgent


async def started(host_s: float = 30, **options) -> LocalAgent:
    local = LocalAgent(node="n", drain_timeout_s=host_s, port_is_busy=lambda address, port: False, **options)
    await local.start()
    return local


async def come_and_go(local: LocalAgent, service_id: str, **config) -> None:
    connect = {"SidecarService": {"Proxy": {"Config": config}}}
    await local.register_service({"ID": service_id, "Name": "web", "Connect": connect}, token="secret")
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


@pytest.mark.parametrize(
    ("host_s", "central", "own", "expected_s"),
    [
        (30, {}, {}, 30),
        (30, {}, {"drain_timeout_ms": 600_000}, 600),
        (0, {}, {"DrainTimeoutMs": "600000"}, 600),
        (30, {}, {"drain_timeout_ms": 0}, 0),
        (30, {"drain_timeout_ms": 90_000}, {}, 90),
        (30, {"drain_timeout_ms": 0}, {}, 0),
        (30, {"drain_timeout_ms": 90_000}, {"drain_timeout_ms": 0}, 0),
        (30, {"drain_timeout_ms": "soon"}, {"drain_timeout_ms": -1}, 30),
    ],
)
async def test_drain_time_is_that_of_the_registration_the_mesh_or_the_host(host_s, central, own, expected_s):
    local = await started(host_s)
    local.drains.merged_config = lambda proxy_id: central
    await come_and_go(local, "web", **own)
    await local.stop()
    assert sum(round(drain.ends_s - drain.began_s) for drain in local.drains.progress.values()) == expected_s


async def test_own_drain_time_outlasts_a_restart_and_quick_redeployments_of_others(tmp_path):
    local = await started(data_dir=tmp_path)
    await come_and_go(local, "notebook", drain_timeout_ms=3_600_000)
    await local.stop()
    local = await started(data_dir=tmp_path)
    for number in range(DRAINING_MAX):
        await come_and_go(local, f"web-{number}")
    await local.stop()
    assert local.drains.progress["notebook-sidecar-proxy"].ends_s > time.monotonic() + 1800
