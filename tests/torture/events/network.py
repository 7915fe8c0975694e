"""Full, partial and one-way partitions, and packet loss."""

import contextlib
import re
import socket

from tests.support.isolation import in_namespace
from tests.support.network import Pairs, between, one_way
from tests.torture.events.injection import ANY_HOST, FOLLOWER, LEADER, OTHER_FOLLOWER, SERVER_ROLES, Injection, kind
from tests.torture.fleet import FleetHost
from tests.torture.reach import Part

ISOLATED = Part.NETWORK | Part.SERVER
#: Nothing listens here, so a connection is refused at once unless packets are dropped.
CLOSED_PORT = 1


@kind("partition", ANY_HOST, (3, 28), weight=4)
def partition(event: Injection) -> None:
    event.touch(ISOLATED)
    with event.sick_server():
        _block(event, between([event.host.name], _others(event)))


@kind("one-way partition", ANY_HOST, (3, 25), weight=2)
def one_way_partition(event: Injection) -> str:
    event.touch(ISOLATED)
    is_deaf = event.rng.random() < 0.5
    sides = ([event.host.name], _others(event))
    with event.sick_server():
        _block(event, one_way(*reversed(sides)) if is_deaf else one_way(*sides))
    return "it received nothing" if is_deaf else "it could send nothing"


@kind("partial partition", (*SERVER_ROLES, *ANY_HOST), (12, 28), weight=4, suits_last_release=False)
def partial_partition(event: Injection) -> str:
    """Cut the path between a host and one server, which is usually the leader."""
    servers = [event.roles[role] for role in (LEADER, LEADER, LEADER, FOLLOWER, OTHER_FOLLOWER)]
    server = event.rng.choice([each for each in servers if each is not event.host])
    event.stage.workloads.reach.cut(event.host.name, server.name)
    _block(event, between([event.host.name], [server.name]))
    return f"from {server.name}"


@kind("packet loss", SERVER_ROLES, (10, 25), suits_last_release=False)
def lose_packets(event: Injection) -> str:
    """Drop 30% of the packets that reach a server's host."""
    event.touch(ISOLATED)
    nft = event.fleet.network.nft
    chain = 'chain input { type filter hook input priority 0; iifname "eth0" numgen random mod 10 < 3 counter drop; }'
    nft(event.host.name, f"table ip loss {{\n{chain}\n}}")
    event.hold()
    dropped = int(re.search(r"packets (\d+)", nft(event.host.name, "list table ip loss"))[1])
    nft(event.host.name, "delete table ip loss")
    event.prove("a packet was dropped", lambda: dropped, 0)
    return f"{dropped} packets"


def _others(event: Injection) -> list[str]:
    return [host.name for host in event.fleet.all_hosts if host is not event.host]


def _block(event: Injection, pairs: Pairs) -> None:
    hosts = {host.name: host for host in event.fleet.all_hosts}
    sender, receiver = min(pairs)
    event.fleet.network.block(pairs)
    try:
        event.prove("packets are dropped", lambda: _is_silent(hosts[sender], hosts[receiver]), 0)
        event.hold()
    finally:
        event.fleet.network.unblock(pairs)


def _is_silent(sender: FleetHost, receiver: FleetHost) -> bool:
    with in_namespace(sender.name, socket.socket) as connection, contextlib.suppress(ConnectionRefusedError):
        connection.settimeout(0.2)
        try:
            connection.connect((receiver.address, CLOSED_PORT))
        except TimeoutError:
            return True
    return False
