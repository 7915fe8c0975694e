"""One client floods an agent's DNS port: the loop, other clients and the node do not feel it.

What the flooding client gets is its own affair; the short form sends some kinds for one second each, and the long
form sends all kinds for 30 s, several at once.
"""

import socket
import time
from collections.abc import Iterator

import pytest

from tests.support.dns_floods import KINDS, framed, query
from tests.support.floods import MEASURED, Flood, metric, mixtures, until_agent_has_worked, until_no_step_is_long
from tests.support.processes import Agent, Processes, eventually

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

INSTANCES = 100


@pytest.fixture(scope="module")
def agent(module_processes: Processes) -> Agent:
    module_processes.env |= MEASURED
    agent = module_processes.dev("flooded")
    for n in range(INSTANCES):
        service = {"ID": f"web-{n}", "Service": "web", "Address": f"10.0.{n >> 8}.{n & 255}", "Port": 80}
        agent.api.done("/v1/catalog/register", {"Node": "far", "Address": "10.9.9.9", "Service": service})
    eventually("DNS has all", lambda: len(agent.dig("web.service.consul", tcp=True)) == INSTANCES, 10)
    return agent


def _flood(agent: Agent, seconds: float, *kinds: str) -> Flood:
    return Flood("tests.support.dns_floods", kinds, agent.host, str(agent.ports.dns), "web", str(seconds))


def _ask(agent: Agent) -> None:
    """Another client, over HTTP and over TCP, that gets the right answer."""
    assert agent.api.get("/v1/status/leader").status == 200
    with socket.create_connection((agent.host, agent.ports.dns), timeout=10) as connection:
        connection.sendall(framed(query("flooded.node.consul")))
        answer = connection.recv(512)
        assert answer[-4:] == socket.inet_aton(agent.host)


@pytest.fixture
def unhurt(agent: Agent) -> Iterator[None]:
    """Check that the agent is unchanged after a flood."""

    def reads() -> float:
        return metric(agent, "server.counts.reads") + metric(agent, "server.counts.watches_opened")

    before = reads()
    began = time.monotonic()
    yield
    # A flood has thousands of queries. The agent's own work, such as anti-entropy, reads occasionally.
    assert reads() - before <= 3 + (time.monotonic() - began) / 20
    assert agent.api.check_status("flooded") == "passing"
    eventually("UDP answers", lambda: agent.dig("flooded.node.consul") == [agent.host], 15)
    assert "internal error" not in agent.process.log


@pytest.mark.parametrize("kind", ["tcp-same", "tcp-unknown", "udp-unknown", "udp-variants", "connects-same"])
def test_flood_blocks_nobody_and_causes_no_server_reads(kind: str, agent: Agent, unhurt: None) -> None:
    for _ in until_no_step_is_long(agent):
        answered = 0
        while answered <= 3:
            flood = _flood(agent, 1.0, kind)
            while flood.is_on:
                _ask(agent)
                answered += 1
            assert min(flood.done()) > 0


@pytest.mark.long
@pytest.mark.parametrize("kinds", mixtures(KINDS), ids="+".join)
def test_floods_of_30_s_leave_no_trace(kinds: list[str], agent: Agent, unhurt: None) -> None:
    _ask(agent)
    before = metric(agent, "runtime.rss_bytes")
    for _ in until_no_step_is_long(agent):
        waits = []
        for _ in until_agent_has_worked(agent):
            flood = _flood(agent, 30.0, *kinds)
            while flood.is_on:
                began = time.monotonic()
                _ask(agent)
                waits.append(time.monotonic() - began)
                assert agent.api.check_status("flooded") == "passing"
            assert min(flood.done()) > 0
    assert len(waits) > 50
    # Only the limited cache of repeated queries stays.
    eventually("memory is back", lambda: metric(agent, "runtime.rss_bytes") < before * 1.1 + (64 << 20), 15)
