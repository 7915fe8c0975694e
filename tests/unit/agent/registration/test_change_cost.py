"""A change of one service or check does the same work however many others the agent has.

Work is the number of lines of our code that run, in the agent and in the state machine, until the catalog agrees.
"""

import asyncio
import gc
import sys
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.interface import Delta
from rostra.agent.proxies.envoy.instances import Envoys
from rostra.agent.proxies.snapshots.leaf import Leaves
from rostra.agent.proxies.snapshots.proxy_configs import ProxyConfigs
from rostra.agent.proxies.supervision.sidecars import Sidecars
from rostra.agent.registration import local as local_module
from rostra.agent.registration.anti_entropy import AntiEntropy
from rostra.agent.registration.local import LocalAgent
from rostra.agent.registration.sync_plan import NodeIdentity
from rostra.server.state.discovery.catalog import Deregister, Register
from rostra.wire.errors import Denied
from tests.support.entries import apply, encode_entry
from tests.support.store_servers import CLUSTER, StoreServers

FEW = 5
MANY = 100
SOURCE = local_module.__file__.removesuffix("agent/registration/local.py")
TTL = {"TTL": "1h"}
CLOCK = SimpleNamespace(now=0.0, monotonic=lambda: CLOCK.now)
#: Tasks that wake by the real clock, whether anything changes or not.
TIMERS = ("watch janitor", "full sync")
UNSUPERVISED = {"Config": {"supervise": False}}


class Servers(StoreServers):
    """Watches that evaluate only the rows that a command touched, as those of a real server do."""

    def __init__(self):
        self.queues = []
        super().__init__()

    def apply(self, command):
        if (getattr(command, "service", None) or {}).get("name", "").startswith("refused"):
            raise Denied("no")
        applied = apply(self.store, encode_entry(command, cluster_id=CLUSTER, at_ms=1))
        for callback in self._callbacks:
            callback(applied.index, None)
        for watch_keys, queue in self.queues:
            if keys := [key for watch_key, key in applied.invalidated if watch_key in watch_keys]:
                queue.put_nowait(keys)

    async def watch(self, query, *, token=""):
        answer = self._answer(query)
        queue = asyncio.Queue()
        self.queues.append((self.store.evaluate(query).watch_keys, queue))
        yield Delta(answer.index, True, True, answer.watch_keys, answer.rows, [])
        while True:
            rows = {key: query.row(self.store.view(), key) for key in await queue.get()}
            changed = [(key, tuple(row)) for key, row in rows.items() if row is not None]
            yield Delta(self.store.index, False, True, (), changed, [key for key in rows if rows[key] is None])


class NoProcesses:
    def follow(self, wanted):
        pass

    async def stop(self):
        pass


class Host:
    def __init__(self):
        self.servers = Servers()
        self.results = results = Results(self.servers)
        self.local = local = LocalAgent(node="n", results=results, port_is_busy=lambda address, port: False)
        self.sync = AntiEntropy(local, self.servers, results, NodeIdentity("n", "", "127.0.0.1", "dc1"), retry_s=1e9)
        self.leaves = Leaves(self.servers, results, datacenter="dc1")
        self.configs = ProxyConfigs(local, self.leaves, results, datacenter="dc1", bind_address="127.0.0.1")
        self.envoys = Envoys(local, self.configs)
        self.sidecars = Sidecars(self.envoys, NoProcesses(), "http://127.0.0.1:8500")

    async def settle(self):
        await self.sync.settled(within_s=60)
        for passes_s in (0, 1000):  # the watches report the writes, then those writes expire
            CLOCK.now += passes_s
            self.sync._wake.set()
            for _ in range(50):
                await asyncio.sleep(0)

    def register_remote(self, service_id, status):
        check = {"id": service_id, "service_id": service_id, "status": status}
        self.servers.apply(Register("far", "127.0.0.2", service={"id": service_id, "name": "x"}, checks=(check,)))


def with_sidecar(name, port, proxy):
    proxy = proxy | {"Upstreams": [{"DestinationName": "db", "LocalBindPort": port + 1000}]}
    sidecar = {"Port": port, "Proxy": proxy, "Check": {"AliasService": name}}
    return {"Name": name, "Check": TTL, "Connect": {"SidecarService": sidecar}}


@asynccontextmanager
async def host_with(count):
    host = Host()
    local = host.local
    await local.start()
    await host.sync.start()
    await host.configs.start()
    host.envoys.start()
    host.sidecars.start()
    try:
        for n in range(count):
            await local.register_service(with_sidecar(f"web-{n}", 30000 + n, {}))
            await local.register_service({"Name": f"refused-{n}"})
            local.on_change(lambda: None, service_id=f"web-{n}")  # as a blocking query of that service does
            host.register_remote(f"far-{n}", "passing")
        await local.register_service({"Name": "plain", "Check": TTL})
        await local.register_check({"Name": "far", "ServiceID": "plain", "AliasNode": "far", "AliasService": "far-0"})
        await local.register_service({"Name": "busy"})
        for n in range(count):
            await local.register_check({"Name": f"of-busy-{n}", "ServiceID": "busy", **TTL})
        await host.settle()
        await host.settle()
        yield host
    finally:
        for part in (host.sidecars, host.envoys, host.configs, host.sync, local):
            await part.stop()
        await host.results.close()


async def lose_service(host):
    host.servers.apply(Deregister("n", service_id="web-3"))


async def change_remote(host):
    host.register_remote("far-0", "critical")


CHANGES = {
    "register": lambda host: host.local.register_service({"Name": "new", "Check": TTL}),
    "register with a sidecar": lambda host: host.local.register_service(with_sidecar("new", 29000, UNSUPERVISED)),
    "register with a supervised sidecar": lambda host: host.local.register_service(with_sidecar("own", 29001, {})),
    "register again": lambda host: host.local.register_service({"Name": "plain", "Tags": ["a"], "Check": TTL}),
    "preview": lambda host: host.local.preview_service({"Name": "plain", "Check": TTL}),
    "deregister with a sidecar": lambda host: host.local.deregister_service("new"),
    "status with an alias": lambda host: host.local.set_ttl_status("service:web-0", "passing", "up"),
    "output": lambda host: host.local.set_ttl_status("service:web-2", "critical", "down"),
    "status among a service's checks": lambda host: host.local.set_ttl_status("of-busy-0", "warning"),
    "register a check": lambda host: host.local.register_check({"Name": "new", "ServiceID": "busy", **TTL}),
    "deregister a check": lambda host: host.local.deregister_check("of-busy-1"),
    "maintenance": lambda host: host.local.service_maintenance("web-0", True),
    "service lost in the catalog": lose_service,
    "alias of another node": change_remote,
}


async def lines_run(change, host):
    count = 0

    def trace(frame, event, arg):
        nonlocal count
        name = frame.f_code.co_filename
        if not name.startswith(SOURCE) or "/tests/" in name or "-packages/" in name:
            return None
        if name.endswith("runtime/observability/log.py"):  # its rate limits go by the real clock
            return None
        if event == "call" and (task := asyncio.current_task()) and task.get_name().endswith(TIMERS):
            return None
        count += 1
        return trace

    before = sys.gettrace()
    collects = gc.isenabled()
    gc.disable()  # a collection may finalize the coroutines of earlier tests
    sys.settrace(trace)
    try:
        await change(host)
        await host.settle()
    finally:
        sys.settrace(before)
        if collects:
            gc.enable()
    return count


@pytest.mark.slow
async def test_work_of_a_change_does_not_grow_with_the_number_of_services(monkeypatch):
    # Real time must not decide which lines run.
    monkeypatch.setattr("rostra.agent.registration.anti_entropy.time", CLOCK)
    monkeypatch.setattr("rostra.agent.registration.catalog_view.time", CLOCK)
    monkeypatch.setattr("rostra.agent.registration.catalog_view.WATCH_LAG_S", 600.0)
    work = {}
    for count in (FEW, MANY):
        async with host_with(count) as host:
            work[count] = {name: await lines_run(change, host) for name, change in CHANGES.items()}
    assert min(work[FEW].values()) > 50
    # A scan runs at least one line for each of the additional services.
    grown = {name: (few, work[MANY][name]) for name, few in work[FEW].items() if work[MANY][name] > few + MANY * 0.8}
    assert not grown
