"""Nodes whose `bind_addr` is not the source address that routing chooses. Each test has its own network namespace."""

import contextlib
import json
import re
import shutil

import pytest

from tests.support.hosts.init import PORTS, Founded, Host
from tests.support.isolation import own_network
from tests.support.network import run
from tests.support.processes import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

#: Routing chooses this source for every loopback address.
ROUTED = "127.0.0.1"
TO_NODES = f"tcp dport {{ {PORTS.server}, {PORTS.serf} }}"
DOCTORS_CONNECTIONS = ("server-ports", "join-addresses", "trust", "admission")


@pytest.fixture(autouse=True)
def network():
    if not shutil.which("ip") or not shutil.which("nft"):
        pytest.skip("needs `ip` and `nft`")
    with contextlib.ExitStack() as stack:
        try:
            stack.enter_context(own_network())
        except OSError as error:
            pytest.skip(str(error))
        run("ip", "link", "set", "lo", "up")
        yield


def add_rule(rule):
    run("nft", "-f", "-", stdin=f"table ip test {{ chain in {{ type filter hook input priority 0; {rule}; }}; }}\n")


def form_cluster(processes, server_config=""):
    """Start a server and a client that joins by a token. Both must become members, and satisfy `doctor`."""
    server = Host.new(processes, "s1")
    client = Host.new(processes, "c1")
    (server.directory / "config" / "networks.hcl").write_text(server_config)
    done = server.init()
    assert done.status == 0, done.err
    cluster = Founded(server, *re.findall(r"^    (\S+)$", done.out, re.MULTILINE)[:2])
    server.start()
    eventually("the server runs", cluster.members, 20)
    done = client.init("-join=-", stdin=cluster.invitation)
    assert done.status == 0, done.err
    client.start()
    eventually("the client reaches the server", lambda: client.finds("s1", "c1"), 20)

    report = json.loads(client.rostra("doctor", f"-config-dir={client.directory}/config", "-format=json").out)
    statuses = {one["Name"]: one["Status"] for one in report["Findings"]}
    assert {statuses[name] for name in DOCTORS_CONNECTIONS} == {"healthy"}


def link_sites(processes, *flags):
    # A refused connection would be tried again from the routed address, so the first site must listen already.
    first = processes.dev("s1", "-datacenter=dc1", *flags, ports=PORTS)
    second = processes.agent("s2", "-dev", "-datacenter=dc2", *flags, f"-retry-join-wan={first.host}", ports=PORTS)
    for agent, other in ((first, "dc2"), (second, "dc1")):
        path = f"/v1/catalog/nodes?dc={other}"
        eventually(f"{other} responds", lambda agent=agent, path=path: agent.api.get(path).json(), 30)


@pytest.mark.parametrize("connect", [pytest.param(form_cluster, marks=pytest.mark.long), link_sites])
def test_no_connection_comes_from_the_routed_address(processes, connect):
    add_rule(f"ip saddr {ROUTED} {TO_NODES} counter drop")
    connect(processes)
    assert "counter packets 0 " in run("nft", "list", "ruleset")


@pytest.mark.long
@pytest.mark.parametrize("connect", [form_cluster, link_sites])
def test_firewall_may_admit_only_the_routed_address(processes, connect):
    add_rule(f"ip saddr != {ROUTED} {TO_NODES} drop")
    connect(processes)


@pytest.mark.long
@pytest.mark.parametrize("of_sites", ["", 'serf_wan_allowed_cidrs = ["127.0.0.0/8"]'], ids=["handshake", "hello"])
def test_allow_list_may_have_only_the_routed_address(processes, of_sites):
    """A server that other sites may call refuses a node only after its hello."""
    form_cluster(processes, f'serf_lan_allowed_cidrs = ["{ROUTED}/32"]\n{of_sites}')


@pytest.mark.long
def test_allow_list_for_sites_may_have_only_the_routed_address(processes):
    link_sites(processes, f"-serf-wan-allowed-cidrs={ROUTED}/32")
