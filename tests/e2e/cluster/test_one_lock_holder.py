"""However a holder loses its lock, its program has stopped before the next holder's starts.

Each host is a network namespace. The programs ignore SIGTERM, and the kernel tells whether two of them overlap.
"""

import base64
import json
import os
import shutil
import signal
import time
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from tests.support.isolation import inside, own_network
from tests.support.network import NETWORK, Network, between
from tests.support.processes import ROSTRA, Api, Process, Processes, eventually, run, send
from tests.support.real_consul import CONSUL
from tests.support.slow_sync import SlowSync, compiled

pytestmark = [pytest.mark.slow, pytest.mark.e2e, pytest.mark.netns, pytest.mark.long, pytest.mark.timeout(300)]

*SERVERS, CLIENT = HOSTS = [f"r{os.getpid()}{name}" for name in ("s1", "s2", "s3", "c1")]
SERVER = SERVERS[0]
ALONE = "the only holder"
OVERLAP = "a second holder"
PROGRAM = """
    trap "" TERM
    exec 9>"{witness}"
    if flock --nonblock 9; then echo {alone}; else echo {overlap}; fi
    exec sleep 600
"""
HUNG_MS = 60_000
RAISED = {"session_failure_timeout": "25s"}


class Hosts:
    def __init__(self, network: Network, processes: Processes) -> None:
        self.network = network
        self._processes = processes
        self._secret = base64.b64encode(os.urandom(32)).decode()
        self.apis: dict[str, Api] = {}

    def start(self, host: str, env: dict[str, str] | None = None, **settings: Any) -> None:
        address = self.network.addresses[host]
        directory = self._processes.directory / host
        config = {"node_name": host, "bind_addr": address, "client_addr": "0.0.0.0", "data_dir": str(directory)}
        file = directory.with_suffix(".json")
        file.write_text(json.dumps(config | {"encrypt": self._secret, "retry_interval": "1s"} | settings))
        self._processes.start([*inside(host), *ROSTRA, "agent", f"-config-file={file}"], env=env)
        self.apis[host] = Api(address, 8500)

    def start_cluster(self, servers: list[str], disks: dict[str, SlowSync] | None = None, **of_client: Any) -> None:
        joins = [self.network.addresses[server] for server in servers]
        for server in servers:
            env = disks[server].env if disks else None
            self.start(server, env, server=True, bootstrap_expect=len(servers), retry_join=joins)
        self.start(CLIENT, retry_join=joins, **of_client)
        eventually("all have joined", lambda: all(api.check_status(h) == "passing" for h, api in self.apis.items()), 40)
        if len(servers) > 1:
            health = "/v1/operator/autopilot/health"
            eventually("all servers vote", lambda: self.apis[SERVER].get(health).json()["FailureTolerance"], 40)

    def leader_and_follower(self) -> tuple[str, str]:
        address = self.apis[SERVER].get("/v1/status/leader").json().partition(":")[0]
        leader = next(server for server in SERVERS if self.network.addresses[server] == address)
        return leader, next(server for server in SERVERS if server != leader)

    def stats(self, host: str) -> Any:
        return self.apis[host].get("/v1/agent/self").json()["Stats"]

    def lock(self, host: str, *flags: str) -> Process:
        program = PROGRAM.format(witness=self._processes.directory / "witness", alone=ALONE, overlap=OVERLAP)
        return self._processes.start([*inside(host), *([CONSUL] if CONSUL else ROSTRA), "lock", *flags, "job", program])

    def hold(self, host: str) -> None:
        """Start the first holder of the lock in dc1, and wait until its agent has watched the lock for a second."""
        holder = self.lock(host, "-datacenter=dc1")
        eventually("the first program runs", lambda: ALONE in holder.log, 30)
        path = "/v1/kv/job/.lock?dc=dc1"
        index = self.apis[host].get(path).json()[0]["ModifyIndex"]
        assert self.apis[host].get(f"{path}&index={index}&wait=1s").status == 200

    def cut_off(self, host: str) -> None:
        """Drop the packets between a host and all others. The test still reaches it."""
        self.network.block(between([host], [other for other in HOSTS if other != host]))

    def destroy_session(self, server: str) -> None:
        api = self.apis[server]
        api.done(f"/v1/session/destroy/{api.get('/v1/kv/job/.lock').json()[0]['Session']}")

    def assert_next_holder_is_alone(self, host: str) -> None:
        contender = self.lock(host)
        eventually("the second program runs", lambda: ALONE in contender.log or OVERLAP in contender.log, 90)
        assert OVERLAP not in contender.log


@pytest.fixture
def network() -> Iterator[Network]:
    if os.geteuid() or not all(map(shutil.which, ("ip", "nft"))) or run(["unshare", "-n", "true"]).status:
        pytest.skip("needs root, network namespaces and nft")
    with own_network(), closing(Network(HOSTS)) as made:
        run(["ip", "addr", "add", f"{NETWORK}1/24", "dev", "br0"])
        yield made


@pytest.fixture
def hosts(network: Network, processes: Processes) -> Hosts:
    return Hosts(network, processes)


@pytest.mark.parametrize("settings", [{}, RAISED], ids=["default", "raised timeout"])
def test_destroyed_session_of_a_holder_that_is_cut_off(hosts: Hosts, settings: dict[str, str]) -> None:
    hosts.start_cluster([SERVER], **settings)
    hosts.hold(CLIENT)

    hosts.cut_off(CLIENT)
    hosts.destroy_session(SERVER)

    hosts.assert_next_holder_is_alone(SERVER)


def test_pruned_node_of_a_holder_that_is_cut_off(hosts: Hosts) -> None:
    hosts.start_cluster([SERVER], **RAISED)
    hosts.hold(CLIENT)

    hosts.cut_off(CLIENT)
    eventually("the node has failed", lambda: hosts.apis[SERVER].check_status(CLIENT) == "critical", 20)
    hosts.apis[SERVER].done(f"/v1/agent/force-leave/{CLIENT}?prune")

    hosts.assert_next_holder_is_alone(SERVER)


def test_restore_of_a_snapshot_in_which_the_lock_is_free(hosts: Hosts) -> None:
    hosts.start_cluster([SERVER])
    snapshot = hosts.apis[SERVER].get("/v1/snapshot").body
    hosts.hold(CLIENT)

    hosts.apis[SERVER].done("/v1/snapshot", snapshot)

    hosts.assert_next_holder_is_alone(SERVER)


def test_restore_while_the_holders_node_has_failed(hosts: Hosts) -> None:
    hosts.start_cluster([SERVER], **RAISED)
    hosts.hold(CLIENT)
    api = hosts.apis[SERVER]
    snapshot = api.get("/v1/snapshot").body

    hosts.cut_off(CLIENT)
    eventually("the node has failed", lambda: api.check_status(CLIENT) == "critical", 20)
    api.done("/v1/snapshot", snapshot)

    hosts.assert_next_holder_is_alone(SERVER)


def test_holder_that_reaches_only_a_server_with_a_hung_disk(hosts: Hosts, processes: Processes) -> None:
    library = compiled(processes.directory) or pytest.skip("needs a C compiler")
    disks = {server: SlowSync(library, processes.directory / f"{server}.disk") for server in SERVERS}
    hosts.start_cluster(SERVERS, disks)
    leader, sick = hosts.leader_and_follower()
    hosts.network.block(between([CLIENT], [server for server in SERVERS if server != sick]))
    eventually("the client uses that server", lambda: hosts.stats(CLIENT)["agent"]["connected_to"] == sick, 30)
    hosts.hold(CLIENT)

    disks[sick].slow(HUNG_MS)
    try:
        for key in "abcd":  # more than the leader sends without an acknowledgement
            assert hosts.apis[leader].write_key(f"large/{key}", "x" * 300_000)
        hosts.destroy_session(leader)

        hosts.assert_next_holder_is_alone(leader)
    finally:
        disks[sick].normal()


def test_holder_whose_own_server_thaws_in_a_partition(hosts: Hosts) -> None:
    hosts.start_cluster(SERVERS)
    leader, host = hosts.leader_and_follower()
    pid = int(hosts.stats(host)["core"]["pid"])
    hosts.hold(host)
    send(pid, signal.SIGSTOP)
    try:
        eventually("the agent has left it", lambda: hosts.apis[host].write_key("moved", "yes"), 30)
        hosts.cut_off(host)
        hosts.destroy_session(leader)
        time.sleep(7)  # the thaw must come shortly before the lease expires
    finally:
        send(pid, signal.SIGCONT)

    hosts.assert_next_holder_is_alone(leader)


def test_holder_in_another_datacenter_whose_link_is_cut(hosts: Hosts) -> None:
    near, far, _ = SERVERS
    site = {"server": True, "bootstrap_expect": 1, "node_name": "twin", "primary_datacenter": "dc1"}
    hosts.start(far, datacenter="dc1", **site)
    hosts.start(near, datacenter="dc2", retry_join_wan=[hosts.network.addresses[far]], retry_interval_wan="1s", **site)
    eventually("the sites are linked", lambda: hosts.apis[near].put("/v1/kv/linked?dc=dc1", b"").status == 200, 40)
    hosts.hold(near)

    hosts.cut_off(near)
    hosts.destroy_session(far)

    hosts.assert_next_holder_is_alone(far)


def test_lost_slot_of_a_semaphore(hosts: Hosts, processes: Processes) -> None:
    hosts.start_cluster([SERVER])
    api = hosts.apis[SERVER]
    slots = " || ".join(f'{{ exec 9>"{processes.directory}/slot{n}"; flock --nonblock 9; }}' for n in range(2))
    program = f'trap "" TERM; if {slots}; then echo {ALONE}; else echo {OVERLAP}; fi; exec sleep 600'
    argv = [*([CONSUL] if CONSUL else ROSTRA), "lock", "-n=2", "pool", program]
    holders = [processes.start([*inside(CLIENT), *argv]) for _ in range(2)]
    eventually("two programs run", lambda: all(ALONE in holder.log for holder in holders), 30)
    session = next(iter(json.loads(api.keys("pool/.lock")["pool/.lock"])["Holders"]))
    contender = processes.start([*inside(SERVER), *argv])
    eventually("the third one contends", lambda: len(api.keys("pool/")) == 4, 30)
    entries = int(hosts.stats(SERVER)["raft"]["last_log_index"])

    api.done(f"/v1/session/destroy/{session}")

    eventually("the third program runs", lambda: ALONE in contender.log or OVERLAP in contender.log, 90)
    assert OVERLAP not in contender.log
    assert int(hosts.stats(SERVER)["raft"]["last_log_index"]) - entries < 200, "the contender's retries are paced"
