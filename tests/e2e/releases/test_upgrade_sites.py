"""Upgrades of several sites: linked sites keep replicating, and sites that were separate keep their own policy."""

from __future__ import annotations

import http.client
import itertools
import json
import threading
import uuid
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from typing import Any

import pytest

from rostra.runtime.tls.secret import generate_secret
from rostra.wire.feature_level import LEVEL
from tests.support.mesh.two_services import register
from tests.support.processes import Agent, EchoServer, Ports, ProcessCluster, Processes, eventually, new_host
from tests.support.releases import PREVIOUS_LEVEL_VERSION, release
from tests.support.upgrades.data import call, restart

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

NEW: dict[str, str] = {}
SECRETS = {"dc1": "3c1d5e0a-7b52-4c1e-9d0f-6a8b2e4f7c91", "dc2": "9e47b1c3-52d8-4f60-8a3b-0d6c7f1e2a54"}
ADMIN = SECRETS["dc1"]
PAUSE_S = 0.2


def acl_flag(**tokens: str) -> str:
    assignments = ", ".join(f'{name} = "{secret}"' for name, secret in tokens.items())
    return f'-hcl=acl {{ enabled = true, default_policy = "deny", tokens {{ {assignments} }} }}'


def is_allowed(agent: Agent, token: str = "") -> bool:
    return call(agent, "GET", "connect/intentions/check?source=web&destination=api", token=token)["Allowed"]


def has_new_level(agent: Agent, token: str = "") -> bool:
    return call(agent, "GET", "operator/features", token=token)["Level"] == LEVEL


# -- sites that are linked ---------------------------------------------------------------------------------------------


class Writer:
    """Keeps writing keys, tokens, revocations and intentions at one site, and remembers the acknowledged ones."""

    def __init__(self, site: str, cluster: ProcessCluster) -> None:
        self._site = site
        self._agents = itertools.cycle(list(cluster.agents.values()))
        self._stop = threading.Event()
        self.keys: dict[str, str] = {}
        self.tokens: list[str] = []
        self.revoked: list[str] = []
        self.denied: list[str] = []

    @contextmanager
    def running(self) -> Iterator[None]:
        with ThreadPoolExecutor() as pool:
            writing = pool.submit(self._run)
            try:
                yield
            finally:
                self._stop.set()
            writing.result()

    def _run(self) -> None:
        while not self._stop.wait(PAUSE_S):
            with suppress(AssertionError, OSError, http.client.HTTPException):  # a server is restarting
                self._write_each_kind(next(self._agents), f"{self._site}-{uuid.uuid4()}")

    def _write_each_kind(self, agent: Agent, name: str) -> None:
        agent.api.write_key(f"load/{name}", name)
        self.keys[f"load/{name}"] = name
        for _ in range(2):
            self.tokens.append(call(agent, "PUT", "acl/token", {"Description": name})["AccessorID"])
        oldest = self.tokens.pop(0)  # without an acknowledgement, it may or may not be revoked
        call(agent, "DELETE", f"acl/token/{oldest}")
        self.revoked.append(oldest)
        call(agent, "POST", "connect/intentions", {"SourceName": "web", "DestinationName": name, "Action": "deny"})
        self.denied.append(name)


def has_policy(agent: Agent, *, denied: Sequence[str], revoked: Sequence[str], tokens: Sequence[str] = ()) -> bool:
    """Assert that this server's own copy has these writes."""
    accessors = {token["AccessorID"] for token in call(agent, "GET", "acl/tokens?stale")}
    assert set(tokens) - accessors == set()
    assert set(revoked) & accessors == set()
    assert set(denied) - {row["DestinationName"] for row in call(agent, "GET", "connect/intentions?stale")} == set()
    return True


def wait_for_replicated_writes(writer: Writer, secondary: ProcessCluster) -> None:
    """Wait until a writer has made more writes, and the secondary has them."""
    before = len(writer.denied)
    eventually("the site accepts writes", lambda: len(writer.denied) > before + 1, 30)
    written = {"denied": list(writer.denied), "revoked": list(writer.revoked)}
    for agent in secondary.agents.values():
        eventually(f"{agent.name} has them", partial(has_policy, agent, **written), 30)
        replication = eventually("its replication status", partial(call, agent, "GET", "acl/replication"))
        assert replication["Enabled"] is True
        assert replication["SourceDatacenter"] == "dc1"


@pytest.mark.parametrize(
    ("version", "order"),
    [
        pytest.param("0.3.0.dev0", ("dc2", "dc1"), id="oldest release, secondary first"),
        pytest.param("0.3.0.dev0", ("dc1", "dc2"), id="oldest release, primary first"),
        pytest.param(PREVIOUS_LEVEL_VERSION, ("dc2", "dc1"), id="previous level, secondary first"),
    ],
)
@pytest.mark.long
def test_linked_sites_upgrade_under_load_and_lose_nothing(
    processes: Processes, version: str, order: tuple[str, str]
) -> None:
    old = release(version, processes.directory)

    def start(site: str, *flags: str) -> ProcessCluster:
        servers = [f"{site}-s{number}" for number in (1, 2, 3)]
        cluster = ProcessCluster(
            processes, servers, (), f"-datacenter={site}", '-hcl=primary_datacenter = "dc1"', *flags
        )
        cluster.start(env=old)
        cluster.wait_until_healthy()
        return cluster

    primary = start("dc1", acl_flag(initial_management=ADMIN, default=ADMIN))
    link = eventually("a link token", lambda: call(primary.leader(), "POST", "link/token", {"Name": "dc2"}))
    secondary = start("dc2", acl_flag(default=ADMIN), f'-hcl=link_token = "{link["Token"]}"')
    sites = {"dc1": primary, "dc2": secondary}
    writers = {site: Writer(site, cluster) for site, cluster in sites.items()}

    def wait_for_both_writers() -> None:
        for writer in writers.values():
            wait_for_replicated_writes(writer, secondary)

    def change(cluster: ProcessCluster, name: str, version: Mapping[str, str]) -> None:
        restart(processes, cluster.agents[name], version)
        cluster.wait_until_healthy()
        wait_for_both_writers()

    with ExitStack() as load:
        for writer in writers.values():
            load.enter_context(writer.running())
        wait_for_both_writers()
        for cluster in (sites[site] for site in order):
            first, *others = cluster.server_names
            change(cluster, first, NEW)
            cluster.lead(first)  # old servers apply what a new leader writes
            wait_for_both_writers()
            for name in others:
                change(cluster, name, NEW)
            eventually("the site has the new feature level", partial(has_new_level, cluster.agents[first]))
            wait_for_both_writers()

    for site, writer in writers.items():
        written = {"denied": writer.denied, "revoked": writer.revoked, "tokens": writer.tokens}
        for agent in (*primary.agents.values(), *secondary.agents.values()):
            eventually(f"{agent.name} has the policy written at {site}", partial(has_policy, agent, **written))
        for agent in sites[site].agents.values():
            assert writer.keys.items() <= agent.api.keys("load/").items()
        eventually("the link is healthy", partial(sites[site].leading().said, "link", "status"))
        print(site, json.dumps({kind: len(rows) for kind, rows in (written | {"keys": writer.keys}).items()}))


# -- sites whose release ignored Consul's settings for a secondary datacenter ------------------------------------------


def start_old_sites(processes: Processes, *sites: str, has_acls: bool = False) -> list[Agent]:
    """Start one server of 0.2.0.dev0 for each site. All name dc1 as the primary, and each other as WAN addresses."""
    hosts = {site: new_host() for site in sites}
    ports = Ports.free(hosts[sites[0]])
    shared = ["-server", "-bootstrap", f"-encrypt={generate_secret()}", '-hcl=primary_datacenter = "dc1"']
    if len(sites) > 1:
        addresses = json.dumps([f"{host}:{ports.server}" for host in hosts.values()])
        shared += [f"-hcl=retry_join_wan = {addresses}", '-hcl=retry_interval_wan = "1s"']
    old = release("0.2.0.dev0", processes.directory)
    agents = []
    for site, host in hosts.items():
        acls = [acl_flag(initial_management=SECRETS[site], agent=SECRETS[site])] if has_acls else []
        place = {"host": host, "ports": ports, "data_dir": processes.directory / site}
        agents.append(processes.agent(site, f"-datacenter={site}", *shared, *acls, **place, env=old))
    for agent in agents:
        eventually(
            f"{agent.name} has its feature level", lambda a=agent: read(a, "operator/features")["Level"] == 3, 30
        )
        eventually(f"{agent.name} is registered", partial(read, agent, "catalog/nodes"))
    return agents


def read(agent: Agent, path: str) -> Any:
    return call(agent, "GET", path, token=SECRETS[agent.name])


def upgrade(processes: Processes, *agents: Agent) -> None:
    """Upgrade the sites, and wait until they have linked by themselves."""
    for agent in agents:
        restart(processes, agent, NEW)
    linked = ["active"] * (len(agents) - 1)
    for agent in agents:
        eventually("the new feature level", partial(has_new_level, agent, SECRETS[agent.name]), 30)
        eventually("the link", lambda a=agent: [link["State"] for link in read(a, "links")] == linked, 30)


def test_secured_secondary_keeps_dns_and_the_mesh_and_a_deny_stops_calls(processes: Processes) -> None:
    dc1, dc2 = start_old_sites(processes, "dc1", "dc2", has_acls=True)
    admin = SECRETS["dc2"]
    identities = {"ServiceIdentities": [{"ServiceName": "web"}, {"ServiceName": "api"}]}
    services_token = call(dc2, "PUT", "acl/token", identities, admin)["SecretID"]
    rules = 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'
    call(dc2, "PUT", "acl/policy", {"Name": "dns", "Rules": rules}, admin)
    call(dc2, "PUT", "acl/token/00000000-0000-0000-0000-000000000002", {"Policies": [{"Name": "dns"}]}, admin)
    dc2.said("intention", "create", f"-token={admin}", "*", "api")
    with closing(EchoServer(dc2.host, "api")) as api:
        mesh = register(dc2, api, token=services_token)
        eventually("web reaches api", mesh.greeted, 30)

        upgrade(processes, dc1, dc2)

        eventually("DNS resolves api", lambda: dc2.dig("api.service.consul") == [dc2.host])
        eventually("web still reaches api", mesh.greeted, 30)
        dc2.said("intention", "create", f"-token={admin}", "-deny", "web", "api")
        eventually("the deny stops calls", lambda: not mesh.greeted())
        dc2.said("intention", "delete", f"-token={admin}", "web", "api")
        eventually("only the deny had stopped them", mesh.greeted)

    call(dc2, "PUT", "acl/policy", {"Name": "later"}, admin)
    call(dc2, "PUT", "acl/token", {"Policies": [{"Name": "later"}]}, admin)
    call(dc2, "PUT", "config", {"Kind": "service-defaults", "Name": "later"}, admin)
    assert read(dc1, "config/service-defaults") == []
    assert "later" not in [policy["Name"] for policy in read(dc1, "acl/policies")]
    assert dc2.api.get(f"/v1/acl/tokens?token={SECRETS['dc1']}").status == 403


@pytest.mark.long
def test_empty_secondary_gets_the_intentions_of_the_primary_only_after_link_follow(processes: Processes) -> None:
    dc1, dc2 = start_old_sites(processes, "dc1", "dc2")
    dc1.said("intention", "create", "-deny", "*", "*")

    upgrade(processes, dc1, dc2)

    eventually("the log says how to follow", lambda: "rostra link follow" in dc2.process.log)
    assert is_allowed(dc2)
    dc2.said("intention", "create", "own", "db")
    assert [row["SourceName"] for row in read(dc1, "connect/intentions")] == ["*"]
    assert [row["SourceName"] for row in read(dc2, "connect/intentions")] == ["own"]
    dc2.said("link", "follow", "-force", "dc1")
    eventually("the primary's deny applies", lambda: not is_allowed(dc2), 30)


@pytest.mark.long
def test_secondary_whose_primary_does_not_exist_keeps_making_its_own_changes(processes: Processes) -> None:
    (dc2,) = start_old_sites(processes, "dc2")

    upgrade(processes, dc2)

    for _ in range(2):  # also after its last intention is gone
        dc2.said("intention", "create", "-deny", "web", "api")
        assert not is_allowed(dc2)
        dc2.said("intention", "delete", "web", "api")
    assert call(dc2, "PUT", "config", {"Kind": "service-defaults", "Name": "api"}) is True
