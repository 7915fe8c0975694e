"""Pre-votes of servers that lose their leader at the same moment: one continues, and the other yields."""

import random
from typing import Any

from rostra.server.raft.elections import YIELD_S, Elections
from rostra.server.raft.pysyncobj_adapter import Timing

MS = 1_000_000


class Disconnected:
    """A fake adapter and journal for `Elections`, whose leader is long gone."""

    def __init__(self, last: tuple[bytes, int, int] = (b"", 7, 2)) -> None:
        self.last = last

    def __getitem__(self, index: int) -> tuple[bytes, int, int]:
        return self.last

    def term(self) -> int:
        return 2

    def is_leader(self) -> bool:
        return False

    def forget_leader(self) -> None: ...


class Server:
    def __init__(self, name: str, network: dict[str, Server], last: tuple[bytes, int, int] = (b"", 7, 2)) -> None:
        self.name = name
        self.network = network
        self.now = 0
        self.inbox: list[tuple[str, dict[str, Any]]] = []
        core: Any = Disconnected(last)
        self.elections = Elections(
            core,
            core,
            node_id=name,
            timing=Timing(),
            clock=lambda: self.now,
            chance=random.Random(1),
            send=self.send,
            lease_valid=lambda: False,
        )
        self.elections.set_voters("abc")
        network[name] = self
        self.now = 1000 * MS  # the leader has not been heard for a second

    def send(self, peer_id: str, message: dict[str, Any]) -> None:
        if peer_id in self.network:
            self.network[peer_id].inbox.append((self.name, message))

    def read(self) -> None:
        inbox, self.inbox = self.inbox, []
        for peer_id, message in inbox:
            if message["type"] == "pre_vote":
                self.elections.on_pre_vote(peer_id, message)
            else:
                self.elections.on_pre_vote_reply(peer_id, message)


def exchange(*servers: Server) -> None:
    while any(s.inbox for s in servers):
        for server in servers:
            server.read()


def test_simultaneous_pre_votes_have_one_winner() -> None:
    network: dict[str, Server] = {}
    b = Server("b", network)
    c = Server("c", network)
    assert b.elections.may_campaign() is False
    assert c.elections.may_campaign() is False
    exchange(b, c)
    assert b.elections.may_campaign() is True
    assert c.elections.may_campaign() is False


def test_longer_log_wins_the_pre_vote_regardless_of_rank() -> None:
    network: dict[str, Server] = {}
    b = Server("b", network)
    c = Server("c", network, last=(b"", 9, 2))
    b.elections.may_campaign()
    c.elections.may_campaign()
    exchange(b, c)
    assert b.elections.may_campaign() is False
    assert c.elections.may_campaign() is True


def test_granting_a_pre_vote_delays_own_pre_vote() -> None:
    network: dict[str, Server] = {}
    b = Server("b", network)
    c = Server("c", network)
    b.elections.may_campaign()
    exchange(b, c)
    asked = c.elections.pre_votes
    c.elections.may_campaign()
    assert c.elections.pre_votes == asked
    c.now += int(YIELD_S * 2 * 1e9)
    c.elections.may_campaign()
    assert c.elections.pre_votes == asked + 1


def test_recovering_server_leaves_each_election_to_the_others_at_first() -> None:
    b = Server("b", {})
    b.elections.recover_for(600)
    for expected in range(2):
        b.elections.may_campaign()
        b.now += 2000 * MS
        b.elections.may_campaign()
        assert b.elections.pre_votes == expected
        b.now += 200 * MS
        b.elections.may_campaign()
        assert b.elections.pre_votes == expected + 1
        b.elections.heard_leader()
        b.now += 1000 * MS


def test_recovered_server_campaigns_at_once() -> None:
    b = Server("b", {})
    b.elections.recover_for(600)
    b.now += 600_000 * MS
    b.elections.may_campaign()
    assert b.elections.pre_votes == 1
