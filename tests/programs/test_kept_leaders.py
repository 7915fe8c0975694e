"""Vault, Patroni and `consul lock` keep their leaders through the ordinary events of a cluster.

Each agent has a network namespace. The leaders use the client's agent, and their standbys that of a server.
"""

import base64
import json
import os
import shutil
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest

from rostra.wire.conventions.lock_timing import LEASE_S, RETRIES_S
from rostra.wire.feature_level import LEVEL
from tests.programs import restarting_unit
from tests.programs.site import PREFIX, needs
from tests.support import patroni
from tests.support.isolation import inside, own_network
from tests.support.network import NETWORK, Network, between
from tests.support.processes import ROSTRA, Api, Process, Processes, eventually, free_port, processes, run
from tests.support.real_consul import CONSUL
from tests.support.releases import release

pytestmark = [
    pytest.mark.programs,
    pytest.mark.long,
    pytest.mark.alone,
    pytest.mark.timeout(600),
    needs("bin/vault"),
    pytest.mark.skipif(
        not (patroni.PATRONI and patroni.POSTGRES and CONSUL and shutil.which("nft")), reason="run `.ci/run install`"
    ),
]

*SERVERS, CLIENT = HOSTS = [f"k{os.getpid()}{name}" for name in ("s1", "s2", "s3", "c1")]
#: The address of the programs, which no partition affects.
OUTSIDE = f"{NETWORK}1"
KEYS = ("vault/core/lock", "service/pg/leader", "job/.lock")
WAIT_S = 60
INTERRUPTION_S = 6


class Cluster:
    """Three servers and a client. They start with release 0.7.0."""

    def __init__(self, network: Network, started: Processes) -> None:
        self.network = network
        self.processes = started
        self.apis = {host: Api(network.addresses[host], 8500) for host in HOSTS}
        self._secret = base64.b64encode(os.urandom(32)).decode()
        self._units = {host: self._start(host) for host in HOSTS}
        self.wait_until_healthy()

    def _start(self, host: str) -> Process:
        directory = self.processes.directory / host
        config = {
            "node_name": host,
            "bind_addr": self.network.addresses[host],
            "client_addr": "0.0.0.0",
            "data_dir": str(directory),
            "encrypt": self._secret,
            "retry_join": [self.network.addresses[server] for server in SERVERS],
            "retry_interval": "1s",
        }
        if host in SERVERS:
            config |= {"server": True, "bootstrap_expect": len(SERVERS)}
        directory.with_suffix(".json").write_text(json.dumps(config))
        directory.with_suffix(".env").write_text(json.dumps(release("0.7.0", self.processes.directory)))
        unit = [sys.executable, "-P", restarting_unit.__file__, directory.with_suffix(".env")]
        return self.processes.start([*inside(host), *unit, *ROSTRA, "agent", f"-config-file={directory}.json"])

    def wait_until_healthy(self) -> None:
        api = self.apis[CLIENT]
        eventually("all nodes pass", lambda: all(api.check_status(host) == "passing" for host in HOSTS), WAIT_S)
        health = "/v1/operator/autopilot/health"
        eventually("all servers vote", lambda: api.get(health).json()["FailureTolerance"], WAIT_S)

    def restart(self, host: str) -> None:
        """Restart an agent with this version."""
        (self.processes.directory / f"{host}.env").write_text("{}")
        unit = self._units[host]
        starts = unit.log.count(restarting_unit.READY)
        unit.send(signal.SIGUSR2)
        eventually("the agent is ready", lambda: unit.log.count(restarting_unit.READY) > starts, WAIT_S)
        self.wait_until_healthy()

    def has_current_level(self) -> bool:
        return any(f"feature level raised: now={LEVEL}" in unit.log for unit in self._units.values())

    def leader(self) -> str:
        address = self.apis[CLIENT].get("/v1/status/leader").json().partition(":")[0]
        return {self.network.addresses[server]: server for server in SERVERS}[address]

    def cut_off(self, host: str) -> None:
        """Drop the packets between a host and all others for a time."""
        pairs = between([host], [other for other in HOSTS if other != host])
        self.network.block(pairs)
        time.sleep(INTERRUPTION_S)
        self.network.unblock(pairs)
        self.wait_until_healthy()

    def holders(self) -> dict[str, tuple[str, int]]:
        rows = (self.apis[CLIENT].get(f"/v1/kv/{key}?consistent").json()[0] for key in KEYS)
        return {row["Key"]: (row["Session"], row["LockIndex"]) for row in rows}


class Programs:
    """Two instances of each program."""

    def __init__(self, cluster: Cluster, stack: ExitStack) -> None:
        self._cluster = cluster
        self._processes = cluster.processes
        self._stack = stack
        self._processes.directory.chmod(0o711)  # PostgreSQL's user has to pass
        self.primary = self._start_patroni("a", CLIENT)
        self.job = self._start_job(CLIENT)
        self.active, self.vault = self._start_vault(CLIENT)
        key = self.active.put("/v1/sys/init", {"secret_shares": 1, "secret_threshold": 1}).json()["keys"][0]
        self.active.done("/v1/sys/unseal", {"key": key})
        eventually("the first instances lead", self.first_ones_lead, WAIT_S, every_s=0.5)
        replica = self._start_patroni("b", SERVERS[0])
        self._start_job(SERVERS[0])
        self._start_vault(SERVERS[0])[0].done("/v1/sys/unseal", {"key": key})
        eventually("the replica runs", lambda: not replica.leads(), WAIT_S, every_s=0.5)

    def _start_patroni(self, name: str, host: str) -> patroni.Node:
        node = patroni.Node(self._processes, name, OUTSIDE, {"host": self._cluster.apis[host].address})
        node.start()
        self._stack.callback(node.signal, signal.SIGKILL)
        return node

    def _start_job(self, host: str) -> Process:
        address = self._cluster.apis[host].address
        return self._start(CONSUL, "lock", f"-http-addr={address}", "job", "echo running; exec sleep 600")

    def _start_vault(self, host: str) -> tuple[Api, Process]:
        api = Api(OUTSIDE, free_port(OUTSIDE))
        cluster_address = f"{OUTSIDE}:{free_port(OUTSIDE)}"
        config = {
            "storage": {"consul": {"address": self._cluster.apis[host].address, "path": "vault/"}},
            "listener": [{"tcp": {"address": api.address, "cluster_address": cluster_address, "tls_disable": True}}],
            "api_addr": f"http://{api.address}",
            "cluster_addr": f"https://{cluster_address}",
            "disable_mlock": True,
        }
        file = self._processes.directory / f"vault-{host}.json"
        file.write_text(json.dumps(config))
        process = self._start(str(PREFIX / "bin/vault"), "server", f"-config={file}")
        eventually("Vault listens", lambda: api.get("/v1/sys/seal-status"), WAIT_S)
        return api, process

    def _start(self, *argv: str) -> Process:
        process = self._processes.start(argv)
        self._stack.callback(process.kill_tree)
        return process

    def first_ones_lead(self) -> bool:
        is_running = "running" in self.job.log and self.job.popen.poll() is None
        return is_running and self.active.get("/v1/sys/health").status == 200 and self.primary.leads()


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    if os.geteuid() or run(["unshare", "-n", "true"]).status:
        pytest.skip("needs root, network namespaces and nft")
    with own_network(), closing(Network(HOSTS)) as network, processes() as started:
        run(["ip", "addr", "add", f"{OUTSIDE}/24", "dev", "br0"])
        yield Cluster(network, started)


def test_leaders_stay_through_an_upgrade_a_restart_an_election_and_an_interruption(cluster: Cluster) -> None:
    with ExitStack() as stack:
        programs = Programs(cluster, stack)
        holders = cluster.holders()

        def assert_leaders_stay(event: str) -> None:
            assert cluster.holders() == holders, event
            assert programs.first_ones_lead(), event
            assert "leadership lost" not in programs.vault.log, event
            assert "demot" not in programs.primary.log.lower(), event

        for host in HOSTS:
            cluster.restart(host)
        eventually("the upgrade is complete", cluster.has_current_level, WAIT_S)
        assert_leaders_stay("the upgrade")

        cluster.restart(CLIENT)
        assert_leaders_stay("a restart")

        first_leader = cluster.leader()
        cluster.cut_off(first_leader)
        assert cluster.leader() != first_leader
        assert_leaders_stay("an election")

        cluster.cut_off(CLIENT)
        time.sleep(LEASE_S + RETRIES_S - INTERRUPTION_S)  # a holder whose lease had expired would stop by then
        assert_leaders_stay("an interruption")
