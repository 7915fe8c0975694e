"""Collect the stats of this host's proxies, and serve them at each `envoy_prometheus_bind_addr`.

The agent listens on that address instead of the proxy, because one sidecar may consist of two processes (Envoy and the
built-in proxy), and many sidecars may configure the same address. As in Consul, scraping requires no token. Each
address shows only the proxies that configure it. See ADR 28.
"""

import asyncio
import importlib
from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING

from rostra.agent.proxies.envoy.instances import Envoys
from rostra.agent.proxies.envoy.monitoring.live_stats import live_stats
from rostra.agent.registration.proxy_choice import service_of
from rostra.agent.telemetry.envoy_names import Page
from rostra.mesh.proxy_config import PAGE, TAGS
from rostra.runtime.concurrency.tasks import Tasks, shield, wait_at_most
from rostra.wire.errors import RostraError

if TYPE_CHECKING:
    from rostra.agent.telemetry.metrics_port import MetricsPort

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
#: The page is cached for this long, so that untrusted clients cannot flood the proxies.
KEPT_S = 0.5
AGAIN_S = 2.0


async def text_of(envoys: Envoys, proxy_ids: Iterable[str]) -> bytes:
    """Return the metrics of these proxies as Prometheus text.

    An Envoy that was started by hand is skipped, because it serves its metrics itself.
    """
    page = Page()
    adding = asyncio.Lock()
    served = dict[str, set[str]]()
    rows = [row for one in proxy_ids if (row := envoys.proxy(one)) and one not in envoys.feeds.values()]
    for row in rows:
        served.setdefault(envoys.name_of(row.id), set()).add(service_of(row))

    async def of_envoy(name: str) -> None:
        texts = []
        with suppress(RostraError):
            texts = await live_stats(envoys.directory / name, envoys.feed_named(name))
        async with adding:
            await asyncio.to_thread(page.add_envoy, name, texts, sorted(served[name]) if envoys.is_shared(name) else ())

    async def of_builtin(proxy_id: str) -> None:
        if (gateway := envoys.configs.gateways.by_id.get(proxy_id)) and (snapshot := gateway.followed.snapshot):
            reports = [one["numbers"] for one in await gateway.commands.give({"Numbers": True, "End": False}) or ()]
            async with adding:
                await asyncio.to_thread(page.add_gateway, snapshot, reports)
        proxy = envoys.configs.followed(proxy_id)
        if proxy and proxy.served and (envoys.runs_builtin(proxy_id) or not envoys.name_of(proxy_id)):
            reports = [one["numbers"] for one in await proxy.commands.give({"Numbers": True, "End": False}) or ()]
            async with adding:
                await asyncio.to_thread(
                    page.add_builtin, proxy.served.snapshot, proxy.metrics_config.get(TAGS, ()), reports
                )

    await asyncio.gather(*map(of_envoy, filter(None, served)), *(of_builtin(row.id) for row in rows))
    return await asyncio.to_thread(page.text)


async def serve_proxy_metrics(envoys: Envoys) -> None:
    """Serve `/metrics` at each address that a proxy configures, until cancelled. Retry addresses that cannot be
    bound.
    """
    changed = asyncio.Event()
    ports = dict[str, _Page]()
    tellers = envoys.on_change, envoys.configs.on_page
    for teller in tellers:
        teller.append(changed.set)
    try:
        while True:
            changed.clear()
            wanted = _wanted(envoys)
            problems = dict[str, str]()
            for address in ports.keys() - wanted.keys():
                await ports.pop(address).close()
            for address in wanted.keys() - ports.keys():
                try:
                    ports[address] = await _Page(envoys, address).open()
                except OSError as error:
                    problems |= dict.fromkeys(wanted[address], f"{error.strerror}: change {PAGE}")
                    envoys.is_needed.set()  # starts the task that reports problems
            envoys.page_problems = problems
            await wait_at_most(AGAIN_S if problems else None, changed.wait())
    finally:
        for teller in tellers:
            teller.remove(changed.set)
        for port in ports.values():
            await port.close()


def _wanted(envoys: Envoys) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for proxy_id, address in envoys.metrics_addresses().items():
        found.setdefault(address, []).append(proxy_id)
    return found


class _Page:
    """The page of one address. Concurrent and frequent requests share one round of requests to the proxies."""

    def __init__(self, envoys: Envoys, address: str) -> None:
        self._envoys = envoys
        self._address = address
        self._tasks = Tasks("agent.pages")
        self._text: asyncio.Task[bytes] | None = None

    async def open(self) -> _Page:
        module = await asyncio.to_thread(importlib.import_module, "rostra.agent.telemetry.metrics_port")
        self._port: MetricsPort = module.MetricsPort(self._read, CONTENT_TYPE)
        await self._port.open(self._address)
        return self

    async def close(self) -> None:
        self._port.close()
        await self._tasks.stop()

    async def _read(self) -> bytes:
        self._text = self._text or self._tasks.start("ask the proxies", self._gather())
        return await shield(self._text)

    async def _gather(self) -> bytes:
        try:
            return await text_of(self._envoys, _wanted(self._envoys).get(self._address, ()))
        finally:
            asyncio.get_running_loop().call_later(KEPT_S, setattr, self, "_text", None)
