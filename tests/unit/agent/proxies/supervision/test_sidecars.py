import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from rostra.agent.cluster.caching.cache import Results
from rostra.agent.proxies.envoy.instances import Envoys
from rostra.agent.proxies.snapshots.leaf import Leaves
from rostra.agent.proxies.snapshots.proxy_configs import ProxyConfigs
from rostra.agent.proxies.supervision.sidecars import Sidecars
from rostra.agent.proxies.supervision.supervisor import ProxyProcesses
from rostra.agent.registration.local import LocalAgent
from tests.support.store_servers import StoreServers
from tests.support.waiting import eventually

# A proxy that notes how it was started and lives as long as its lifeline; `stubborn` ignores SIGTERM.
PROXY = """
import os, signal, sys
args = dict(zip(sys.argv[2::2], sys.argv[3::2]))
if os.path.exists(sys.argv[1] + "/stubborn"):
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
with open(sys.argv[1] + "/starts", "a") as f:
    f.write(args["-proxy-id"] + " " + args["-http-addr"] + "\\n")
if os.path.exists(sys.argv[1] + "/fail"):
    sys.exit(3)
os.read(int(args["-lifeline-fd"]), 1)
"""


class World:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.local = LocalAgent(node="n", port_is_busy=lambda address, port: False)
        servers = StoreServers()
        self.results = Results(servers)
        leaves = Leaves(servers, self.results, datacenter="dc1")
        self.configs = ProxyConfigs(self.local, leaves, self.results, datacenter="dc1", bind_address="127.0.0.1")
        self.envoys = Envoys(self.local, self.configs)
        command = (sys.executable, "-I", "-S", "-c", PROXY, str(directory))
        self.processes = ProxyProcesses(command, first_delay_s=0.02, most_delay_s=0.05)
        self.sidecars = Sidecars(self.envoys, self.processes, "http://127.0.0.1:8500")

    def pids(self) -> dict[str, int]:
        children = {name: getattr(one.serving, "child", None) for name, one in self.processes._builtin.items()}
        return {name: child.pid for name, child in children.items() if child and not child.has_ended}

    def starts(self) -> list[str]:
        path = self.directory / "starts"
        return path.read_text().splitlines() if path.exists() else []

    async def register(self, name: str = "web", **config: Any) -> None:
        sidecar = {"Proxy": {"Config": config}}
        await self.local.register_service({"Name": name, "Port": 80, "Connect": {"SidecarService": sidecar}})


@asynccontextmanager
async def world(directory: Path) -> AsyncIterator[World]:
    w = World(directory)
    await w.local.start()
    await w.configs.start()
    w.envoys.start()
    w.sidecars.start()
    try:
        yield w
    finally:
        for part in (w.sidecars, w.envoys, w.configs, w.local):
            await part.stop()
        await w.results.close()


def alive(pid: int) -> bool:
    return Path(f"/proc/{pid}").exists()


async def test_a_registered_sidecar_gets_a_process_that_knows_its_agent(tmp_path: Path) -> None:
    async with world(tmp_path) as w:
        await w.register()
        await eventually(lambda: w.starts() == ["web-sidecar-proxy http://127.0.0.1:8500"])
        assert set(await eventually(w.pids)) == {"web-sidecar-proxy"}


async def test_user_run_sidecar_is_not_supervised(tmp_path: Path) -> None:
    async with world(tmp_path) as w:
        await w.register("mine", supervise=False)
        proxy = {"Name": "p", "Kind": "connect-proxy", "Port": 1, "Proxy": {"DestinationServiceName": "a"}}
        await w.local.register_service(proxy)
        await w.register("yours")
        await eventually(lambda: w.starts() == ["yours-sidecar-proxy http://127.0.0.1:8500"])


async def test_a_deregistered_sidecar_loses_its_process(tmp_path: Path) -> None:
    async with world(tmp_path) as w:
        await w.register()
        pid = (await eventually(w.pids))["web-sidecar-proxy"]
        await w.local.deregister_service("web")
        await eventually(lambda: not alive(pid) and not w.pids())


async def test_exited_process_is_restarted(tmp_path: Path) -> None:
    (tmp_path / "fail").touch()
    async with world(tmp_path) as w:
        await w.register()
        await eventually(lambda: len(w.starts()) >= 3)
        (tmp_path / "fail").unlink()
        await eventually(w.pids)


async def test_a_registration_with_another_configuration_keeps_the_process(tmp_path: Path) -> None:
    async with world(tmp_path) as w:
        await w.register()
        pids = await eventually(w.pids)
        await w.register(handshake_timeout_ms=1)
        assert w.pids() == pids


async def test_agent_shutdown_kills_a_process_that_ignores_sigterm(tmp_path: Path) -> None:
    (tmp_path / "stubborn").touch()
    async with world(tmp_path) as w:
        await w.register("a")
        await w.register("b")
        await eventually(lambda: len(w.starts()) == len(w.pids()) == 2)
        pids = list(w.pids().values())
    assert not any(map(alive, pids))
