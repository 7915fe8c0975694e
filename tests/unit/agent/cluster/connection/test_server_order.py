"""Agents spread evenly over the servers, and a new server takes its share and moves nobody else."""

from collections import Counter

from rostra.agent.cluster.connection.dialed import ServerAddress
from rostra.agent.cluster.connection.known_servers import in_order


def test_a_new_server_is_the_first_choice_of_its_share_and_all_others_stay() -> None:
    servers = [ServerAddress(host="h", key_hash=f"k{i}") for i in range(4)]
    before, after = ([in_order(some, f"n{i}")[0] for i in range(2000)] for some in (servers[:3], servers))
    assert all(450 < count < 550 for count in Counter(after).values())
    assert {new for old, new in zip(before, after) if old != new} == {servers[3]}
