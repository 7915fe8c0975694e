"""Linked sites keep replicating through an upgrade."""

import http.client
import itertools
import json
import threading
import uuid
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial

import pytest

from rostra.wire.feature_level import LEVEL
from tests.support.processes import Agent, ProcessCluster, Processes, eventually
from tests.support.releases import PREVIOUS_LEVEL_VERSION, release
from tests.support.upgrades.data import call, restart

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

NEW: dict[str, str] = {}
ADMIN = "3c1d5e0a-7b52-4c1e-9d0f-6a8b2e4f7c91"
PAUSE_S = 0.2


def acl_flag(**tokens: str) -> str:
    assignments = ", ".join(f'{name} = "{secret}"' for name, secret in tokens.items())
    return f'-hcl=acl {{ enabled = true, default_policy = "deny", tokens {{ {assignments} }} }}'


def has_new_level(agent: Agent) -> bool:
    return call(agent, "GET", "operator/features")["Level"] == LEVEL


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


@pytest.mark.long
@pytest.mark.parametrize("order", [("dc2", "dc1"), ("dc1", "dc2")], ids=["secondary first", "primary first"])
def test_linked_sites_upgrade_under_load_and_lose_nothing(processes: Processes, order: tuple[str, str]) -> None:
    old = release(PREVIOUS_LEVEL_VERSION, processes.directory)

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
