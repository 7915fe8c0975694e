import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from rostra.agent.cluster.caching.cache import Results
from rostra.agent.proxies.envoy.monitoring import sidecar_health
from rostra.agent.proxies.snapshots.leaf import Leaf, Leaves, renewal_at_ms
from rostra.runtime.clocks.wall_clock import WallClock
from rostra.runtime.concurrency.tasks import Tasks
from rostra.wire.errors import BadRequest, Denied
from tests.support.agent.local_state import agent
from tests.support.store_servers import TRUST_DOMAIN, StoreServers
from tests.support.waiting import eventually


@asynccontextmanager
async def leaves(servers: StoreServers, **options: Any) -> AsyncIterator[Leaves]:
    results = Results(servers)
    held = Leaves(servers, results, datacenter="dc1", **options)
    try:
        yield held
    finally:
        await held.stop()
        await results.close()


def test_a_leaf_is_renewed_between_60_and_90_percent_of_its_life() -> None:
    leaf = Leaf("web", "", "", "", "", 1000, 2000, "", 1)
    assert renewal_at_ms(leaf, 0.0) == 1600
    assert renewal_at_ms(leaf, 0.5) == 1750
    assert renewal_at_ms(leaf, 0.999999) == 1899


async def test_a_leaf_has_the_key_that_was_signed_and_the_identity_of_its_service() -> None:
    async with leaves(StoreServers(has_mesh_ca=True)) as held:
        leaf = await held.get("web")
    certificate = x509.load_pem_x509_certificate(leaf.cert_pem.encode())
    key = load_pem_private_key(leaf.key_pem.encode(), None)
    assert certificate.public_key() == key.public_key()
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert leaf.uri == f"spiffe://{TRUST_DOMAIN}/ns/default/dc/dc1/svc/web"
    assert names.get_values_for_type(x509.UniformResourceIdentifier) == [leaf.uri]


async def test_leaf_is_cached_per_service_and_token() -> None:
    servers = StoreServers(has_mesh_ca=True)
    async with leaves(servers) as held:
        first = await asyncio.gather(*(held.get("web") for _ in range(20)))
        assert set(first) == {await held.get("web")}
        assert servers.signed == 1
        assert await held.get("web", token="other") != first[0]
        assert servers.signed == 2


async def test_a_leaf_is_renewed_while_somebody_follows_it() -> None:
    servers = StoreServers(has_mesh_ca=True)
    set_by_s = 0.0
    wall = WallClock(lambda: time.time() + set_by_s, look_s=0.01)
    async with leaves(servers, wall=wall, random=lambda: 0.0) as held:
        changes: list[None] = []
        stop = held.follow("web", lambda: changes.append(None))
        first = await held.get("web")
        set_by_s = (first.valid_before_ms - first.valid_after_ms) / 1000  # as after a suspension of days
        second = await held.wait("web", first.index, 5.0)
        assert second.index > first.index
        assert second.serial != first.serial
        assert len(changes) == 2
        stop()


async def test_clock_set_back_renews_the_leaf_once() -> None:
    servers = StoreServers(has_mesh_ca=True)
    set_by_s = 0.0
    wall = WallClock(lambda: time.time() + set_by_s, look_s=0.01)
    async with leaves(servers, wall=wall) as held:
        held.follow("web", lambda: None)
        first = await held.get("web")
        set_by_s = -86400.0
        second = await held.wait("web", first.index, 5.0)
        # The servers' clocks were not set: theirs begins later than now, too, and it is not asked for again and again.
        assert await held.wait("web", second.index, 0.1) is second
        assert servers.signed == 2


async def test_leaf_that_arrives_overdue_is_renewed_with_backoff(
    capsys: pytest.CaptureFixture[str],
) -> None:
    servers = StoreServers(has_mesh_ca=True)
    async with leaves(servers, wall=WallClock(lambda: time.time() + 30 * 86400)) as held:
        held.follow("web", lambda: None)
        first = await held.get("web")
        assert await held.wait("web", first.index, 0.2) is first
        assert servers.signed == 1
    assert "the clocks of this host and of the servers differ" in capsys.readouterr().err


@pytest.mark.parametrize("ahead_s", [7200, -30 * 86400])
async def test_invalid_leaf_does_not_replace_a_valid_one(ahead_s: int) -> None:
    servers = StoreServers(has_mesh_ca=True)
    async with leaves(servers) as held:
        first = await held.get("web")
        servers.clock_ahead_s = ahead_s
        held.renew("web")
        await eventually(held.renewal_problems)
        assert await held.get("web") is first
        assert held.problems() == []


async def test_sidecar_is_critical_until_its_leaf_from_the_future_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sidecar_health, "POLL_S", 0.01)
    servers = StoreServers(has_mesh_ca=True)
    servers.clock_ahead_s = 7200
    async with leaves(servers) as held, agent() as local, Tasks("test") as tasks:
        await local.register_service({"Name": "web", "Port": 80, "Connect": {"SidecarService": {}}})
        configs: Any = SimpleNamespace(local=local, leaves=held, token_of=lambda proxy: "")
        tasks.start("report", sidecar_health.report_invalid_leaves(configs))
        held.follow("web", lambda: None)
        check = await eventually(lambda: local.checks.get("_leaf:web-sidecar-proxy"))
        assert check.row.status == "critical"
        assert check.row.service_id == "web-sidecar-proxy"
        servers.clock_ahead_s = 0
        await eventually(lambda: check.row.id not in local.checks)


async def test_unexpected_error_does_not_stop_renewals() -> None:
    servers = StoreServers(has_mesh_ca=True)
    set_by_s = 0.0
    wall = WallClock(lambda: time.time() + set_by_s, look_s=0.01)
    async with leaves(servers, wall=wall) as held:
        held.follow("web", lambda: None)
        first = await held.get("web")
        servers.refuse["connect.sign"] = RuntimeError("can't start new thread")
        asked = len(servers.asked)
        set_by_s = 0.95 * (first.valid_before_ms - first.valid_after_ms) / 1000
        await eventually(lambda: len(servers.asked) > asked)
        servers.refuse.clear()
        set_by_s = 0.0
        assert (await held.wait("web", first.index, 5.0)).index > first.index


async def test_a_new_root_replaces_the_leaf_soon() -> None:
    servers = StoreServers(has_mesh_ca=True)
    async with leaves(servers, root_change_spread_s=0.05) as held:
        held.follow("web", lambda: None)
        first = await held.get("web")
        servers.rotate_root()
        second = await held.wait("web", first.index, 5.0)
        assert second.root_id != first.root_id
        assert second.index > first.index


async def test_wait_returns_the_current_leaf_on_timeout() -> None:
    async with leaves(StoreServers(has_mesh_ca=True)) as held:
        first = await held.get("web")
        assert await held.wait("web", first.index, 0.02) is first


async def test_signing_error_is_raised_and_not_cached() -> None:
    servers = StoreServers(has_mesh_ca=True)
    servers.refuse["connect.sign"] = Denied("service:write on web is needed")
    async with leaves(servers) as held:
        with pytest.raises(Denied, match="service:write"):
            await held.get("web")
        servers.refuse.clear()
        assert (await held.get("web")).service == "web"


async def test_a_failed_renewal_keeps_the_leaf_and_is_tried_again() -> None:
    servers = StoreServers(has_mesh_ca=True)
    async with leaves(servers, root_change_spread_s=0.0) as held:
        held.follow("web", lambda: None)
        first = await held.get("web")
        servers.refuse["connect.sign"] = Denied("not now")
        servers.rotate_root()
        await eventually(lambda: held._root_id != first.root_id)
        assert await held.get("web") is first
        servers.refuse.clear()
        assert (await held.wait("web", first.index, 5.0)).root_id != first.root_id


async def test_a_name_that_no_certificate_can_have_is_refused() -> None:
    async with leaves(StoreServers(has_mesh_ca=True)) as held:
        with pytest.raises(BadRequest, match="cannot have a leaf certificate"):
            await held.get("a/b")
