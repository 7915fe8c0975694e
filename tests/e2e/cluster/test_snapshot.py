"""All servers and their disks are lost. A snapshot and the configuration bring back the keys, the catalog, the mesh."""

import shutil
import signal
from pathlib import Path

import pytest

from tests.support.mesh.two_services import Mesh, register
from tests.support.processes import ROSTRA, Agent, EchoServer, Processes, eventually

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


def trust_domain(agent: Agent) -> str:
    """A new cluster makes its CA a moment after it has a leader."""
    return str(eventually("it has a CA", lambda: agent.api.get("/v1/connect/ca/roots").json()["TrustDomain"]))


def index(agent: Agent) -> int:
    return int(agent.api.get("/v1/kv/a").headers["X-Consul-Index"])


def loses_its_servers(agent: Agent, mesh: Mesh, server: Agent, processes: Processes) -> None:
    """The new one has another identity, and nothing but the configuration of the old one."""
    assert server.data_dir is not None
    server.process.kill_tree()
    shutil.rmtree(server.data_dir)
    assert mesh.greeted()  # nobody needs a server for that
    processes.restart(server)
    eventually("a new cluster", server.is_registered, 15)
    eventually("the agent has found it", lambda: agent.api.get("/v1/kv/a").status == 404, 20)


def test_snapshot_restores_a_lost_cluster(processes: Processes) -> None:
    secret = f"-encrypt={processes.rostra('keygen').out.strip()}"
    server = processes.server("s1", secret)
    join = (f"-retry-join={server.host}:{server.ports.serf}", "-retry-interval=1s")
    agent = processes.agent("c1", secret, *join, data_dir=processes.directory / "c1")
    eventually("the agent is ready", agent.is_registered, 15)
    echo = EchoServer(agent.host, "api")
    mesh = register(agent, echo)
    mesh.intend("allow")
    eventually("web reaches api", mesh.greeted, 20)

    agent.said("kv", "put", "a", "1")
    where = processes.directory / "snapshots"
    where.mkdir()
    saving = processes.start([*ROSTRA, "snapshot", "agent", f"-local-path={where}", f"-http-addr={agent.api.address}"])
    (file,) = eventually("a snapshot", lambda: list(where.glob("rostra-*.snap")))
    assert saving.stop(signal.SIGTERM) == 0
    assert file.stat().st_mode & 0o777 == 0o600
    domain = trust_domain(agent)
    for i in range(20):
        agent.api.write_key("a", f"lost {i}")
    seen = index(agent)

    loses_its_servers(agent, mesh, server, processes)
    assert trust_domain(server) != domain
    shown = server.said("snapshot", "restore", "-preview", str(file))
    assert "kv: 1 added\n  + a\n" in shown
    assert "intentions: 1 added\n  + web/api\n" in shown
    assert server.said("snapshot", "restore", str(file)) == "Restored snapshot\n"

    assert agent.said("kv", "get", "a") == "1\n"
    assert trust_domain(agent) == domain
    assert index(agent) > seen  # for whoever watches since before the loss
    eventually("web reaches api", mesh.greeted, 20)
    server.api.done("/v1/agent/service/register", {"Name": "new"})  # its node has another id than in the snapshot
    eventually("the server's agent registers", lambda: server.api.passing("new"))
    echo.close()


def test_dev_agent_restores_another_dev_agents_snapshot(processes: Processes, tmp_path: Path) -> None:
    """Without `encrypt` nobody could open the CA of the first one: it is not in the snapshot."""
    first = processes.dev("dev")
    second = processes.dev("dev")
    first.said("kv", "put", "a", "1")
    file = str(tmp_path / "a.snap")
    assert trust_domain(first) != trust_domain(second)
    assert "does not include the CAs" in first.rostra("snapshot", "save", file).err
    domain = trust_domain(second)
    second.said("snapshot", "restore", file)
    assert second.said("kv", "get", "a") == "1\n"
    assert trust_domain(second) == domain
    large = tmp_path / "large"
    large.write_bytes(bytes(50 << 20))
    refused = second.rostra("snapshot", "restore", "-stale", str(large))  # before the agent has taken all of it
    assert refused.err.endswith("500 (stale not allowed for restore)\n")
