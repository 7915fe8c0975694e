"""The illnesses of a server. Each lasts for a block, and raises Failure afterwards if it had no effect."""

import re
import signal
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import NamedTuple

from bench.processes import Failure, Node
from bench.sick_server.cluster import Cluster
from tests.support.network import port_of, run
from tests.support.processes import send

SLOW_SYNC_S = 1.0
LOSS_PERCENT = 30


class Illness(NamedTuple):
    """`begin(cluster, sick server, leader)`. The targets apply to the sick server's host if it `reaches_others`."""

    begin: Callable[[Cluster, Node, Node], AbstractContextManager[None]]
    reaches_others: bool = True


@contextmanager
def delayed_syncs(cluster: Cluster, sick: Node, seconds: float | None) -> Iterator[None]:
    disk = cluster.disks[sick.name]
    disk.delay(seconds)
    try:
        yield
    finally:
        disk.heal()
    if not disk.delayed:
        raise Failure(f"no sync of {sick.name} was delayed")


@contextmanager
def dropped(*matches: str) -> Iterator[None]:
    """Drop the packets that meet one of these nftables matches on the bridge, so that no sender gets an error."""
    rules = "".join(f"ether type ip {match} counter drop; " for match in matches)
    run("nft", f"table bridge sick {{ chain forward {{ type filter hook forward priority 1; {rules}}}; }}")
    try:
        yield
        counts = re.findall(r"packets (\d+)", run("nft", "list table bridge sick"))
    finally:
        run("nft", "delete table bridge sick")
    if not any(map(int, counts)):
        raise Failure("no packet was dropped")


def sent_by(*nodes: Node) -> str:
    return f"iifname {_ports(nodes)}"


def sent_to(*nodes: Node) -> str:
    return f"oifname {_ports(nodes)}"


def _ports(nodes: tuple[Node, ...]) -> str:
    return "{ " + ", ".join(f'"{port_of(node.name)}"' for node in nodes) + " }"


@contextmanager
def _frozen(cluster: Cluster, sick: Node, _leader: Node) -> Iterator[None]:
    """Stop the server process. Consul's is also the agent of its host."""
    pid = sick.tree()[0] if cluster.is_consul else sick.server_pid()
    if not pid:
        raise Failure(f"{sick.name} has no server process")
    send(pid, signal.SIGSTOP)
    try:
        yield
        if "T (stopped)" not in Path(f"/proc/{pid}/status").read_text():
            raise Failure(f"the server process of {sick.name} was not frozen")
    finally:
        send(pid, signal.SIGCONT)


def _partial_partition(cluster: Cluster, sick: Node, leader: Node) -> AbstractContextManager[None]:
    """Separate a follower from the leader, or the leader from all hosts but one follower."""
    lost = [leader] if sick is not leader else [node for node in cluster.fleet.nodes.values() if node is not sick][1:]
    return dropped(f"{sent_by(sick)} {sent_to(*lost)}", f"{sent_by(*lost)} {sent_to(sick)}")


def _one_way_partition(cluster: Cluster, sick: Node, _leader: Node) -> AbstractContextManager[None]:
    """Drop what the other servers send to the sick one."""
    return dropped(f"{sent_by(*cluster.fleet.servers)} {sent_to(sick)}")


def _packet_loss(_cluster: Cluster, sick: Node, _leader: Node) -> AbstractContextManager[None]:
    chance = f"numgen random mod 100 < {LOSS_PERCENT}"
    return dropped(f"{sent_by(sick)} {chance}", f"{sent_to(sick)} {chance}")


ILLNESSES = {
    "hung-disk": Illness(lambda cluster, sick, _leader: delayed_syncs(cluster, sick, None)),
    "slow-disk": Illness(lambda cluster, sick, _leader: delayed_syncs(cluster, sick, SLOW_SYNC_S)),
    "frozen": Illness(_frozen),
    "partial-partition": Illness(_partial_partition),
    "one-way-partition": Illness(_one_way_partition, reaches_others=False),
    "packet-loss": Illness(_packet_loss, reaches_others=False),
}
