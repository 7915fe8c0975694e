import asyncio
from types import SimpleNamespace

from rostra.agent.proxies.envoy.monitoring import sidecar_health
from tests.support.waiting import eventually


async def test_sidecar_stays_critical_until_a_new_envoy_has_answered(monkeypatch):
    monkeypatch.setattr(sidecar_health, "POLL_S", 0.001)
    checks = {}
    polled = []

    def feed_of(compiled):
        return SimpleNamespace(
            proxies={"p": SimpleNamespace(compiled=compiled, unfit={})},
            session=SimpleNamespace(refused={}),
            is_outdated=False,
            is_current=lambda proxy_id: compiled is not None,
        )

    sidecar = SimpleNamespace(row=SimpleNamespace(kind="connect-proxy"))
    envoys = SimpleNamespace(
        feeds=[feed_of(SimpleNamespace(extensions=(), public_refusal="it is closed"))],
        local=SimpleNamespace(services={"p": sidecar}, report_refusal=checks.__setitem__),
        configs=SimpleNamespace(followed=polled.append, placement_of=lambda proxy_id: {}),
    )
    reporting = asyncio.create_task(sidecar_health.report_refusing_sidecars(envoys))
    try:
        await eventually(lambda: checks["p"])
        envoys.feeds.append(feed_of(None))
        polled.clear()
        await eventually(lambda: len(polled) > 2)
        assert checks["p"] == "it is closed"

        envoys.feeds[-1] = feed_of(SimpleNamespace(extensions=(), public_refusal=""))
        await eventually(lambda: checks["p"] == "")
    finally:
        reporting.cancel()
