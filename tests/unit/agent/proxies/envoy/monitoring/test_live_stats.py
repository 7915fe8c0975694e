import json
import re
from types import SimpleNamespace

import pytest

from rostra.agent.proxies.envoy.monitoring import live_stats
from rostra.agent.proxies.envoy.monitoring.live_stats import stats_filters
from rostra.agent.proxies.xds.shapes import Compiled, Own, tcp_proxy
from rostra.connect_proxy.snapshot import Address


def sidecar(number):
    """Return a sidecar's resources, its entry in Envoy's list of listeners, and names of its stats."""
    own = Own(f"web-{number}", "domain", "dc1", True, {}, (), f"{number:020x}~")
    compiled = Compiled(own)
    port = 1000 + number
    stat = own.stat("upstream.db.default.default.dc1")
    compiled.listener("db", Address("::1", port), [{"filters": [tcp_proxy(stat, "db")]}])
    listener = {"name": f"{own.scope}db", "local_address": {"socket_address": {"address": "::1", "port_value": port}}}
    stats = [f"listener.[__1]_{port}.total", f"tcp.{stat}.total", f"sds.{own.scope}leaf.version"]
    return compiled, listener, [*stats, f"http.{own.stat('public_listener')}.total"]


def test_each_live_stat_is_in_one_batch_and_a_removed_one_in_none():
    proxies, listeners, stats = zip(*map(sidecar, range(300)))
    filters = list(map(re.compile, stats_filters(proxies[:250], listeners[:250])))

    def batches_with(name):
        return sum(bool(one.search(name)) for one in filters)

    assert {batches_with(name) for names in stats[:250] for name in names} == {1}
    assert {batches_with(name) for names in stats[250:] for name in names} == {0}
    for name in ("server.live", "listener_manager.workers_started", "listener.admin.total", "http.admin.total"):
        assert batches_with(name) == len(filters) > 1


@pytest.mark.parametrize("is_served", [False, True], ids=["new", "of an earlier agent process"])
async def test_a_proxy_without_resources_lifts_the_filter_only_if_envoy_serves_it(is_served, monkeypatch, tmp_path):
    known, known_listener, known_stats = sidecar(1)
    waiting, waiting_listener, waiting_stats = sidecar(2)
    removed_stats = sidecar(3)[2]
    listeners = [known_listener, waiting_listener] if is_served else [known_listener]
    live = known_stats + waiting_stats if is_served else known_stats

    async def ask_admin(directory, path, **query):
        if path == "listeners":
            return json.dumps({"listener_statuses": listeners}).encode()
        return " ".join(name for name in live + removed_stats if re.search(query.get("filter", ""), name)).encode()

    monkeypatch.setattr(live_stats, "ask_admin", ask_admin)
    feed = SimpleNamespace(
        configs=SimpleNamespace(revocations=SimpleNamespace(closed={})),
        all_proxies={
            "web-1": SimpleNamespace(scope=known.own.scope, compiled=known),
            "web-2": SimpleNamespace(scope=waiting.own.scope, compiled=None),
        },
    )
    (page,) = await live_stats.live_stats(tmp_path, feed)
    assert page.decode().split() == (live + removed_stats if is_served else live)
