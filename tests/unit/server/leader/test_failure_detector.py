"""Failure detection in simulated fleets on a virtual clock: agents ping, followers report, and probes take time."""

import random
from collections import Counter
from collections.abc import Callable

import pytest

from rostra.server.leader import failure_detector
from rostra.server.leader.failure_detector import FailureDetector, ProberRotation, Round
from rostra.server.state.engine.rows import MemberRow
from rostra.wire.conventions.jitter import respite_s, spread_s

TICK_S = 0.25
LEADER = "s0"
SERVERS = ("s0", "s1", "s2")


class Fleet:
    """A simulated fleet. Node n is connected to server n % 3.

    `answers(name, through)` decides whether a probe succeeds; `through` is "" for the leader's own probe.
    """

    def __init__(self, size: int) -> None:
        self.members = {f"n{n}": MemberRow(f"n{n}", f"i{n}", "client", "10.0.0.1", f"k{n}") for n in range(size)}
        self.sessions = {name: SERVERS[n % 3] for n, name in enumerate(self.members)}
        self.servers = list(SERVERS)
        self.answers: Callable[[str, str], bool] = lambda name, through: False
        self.hosts_up: set[str] = set()  # whose server processes are connected, while their agents do not answer
        self.open_ports: set[str] = set()  # whose agents exist, but may get no CPU time
        self.port_checks: list[tuple[float, str]] = []
        self.failed: dict[str, float] = {}
        self.rounds: list[tuple[float, Round]] = []
        self.now = 1000.0
        self.liveness = FailureDetector()
        self.liveness.begin(self.now)
        self.run(0.5)

    def cut(self, *names: str) -> float:
        for name in names:
            del self.sessions[name]
        return self.now

    def run(self, seconds: float, tick_s: float = TICK_S) -> None:
        for _ in range(round(seconds / tick_s)):
            self.now += tick_s
            if self.now % 0.5 == 0:
                self._report()
            alive = self.liveness.look(self.members.values(), len(self.members), self.now)
            plan = self.liveness.plan(alive, self.servers, self.now)
            for member in plan.port_checks:
                self.port_checks.append((self.now, member.name))
                self._check_port(member)
            for one in plan.rounds:
                self.rounds.append((self.now, one))
                if one.is_late:
                    self._check_port(one.member)
                if any(self.answers(one.member.name, through) for through in ("", *one.through)):
                    self.liveness.answered((one.member.name, one.member.key_hash), self.now)
                elif one.is_late and one.member.name in self.hosts_up:
                    self.liveness.host_is_up((one.member.name, one.member.key_hash))
            for member in plan.failed:
                self.members[member.name] = member._replace(status="failed")
                self.failed[member.name] = self.now

    def _check_port(self, member: MemberRow) -> None:
        if member.name in self.open_ports:
            self.liveness.port_is_open((member.name, member.key_hash), self.now)

    def stall(self, *names: str) -> float:
        self.open_ports.update(names)
        return self.cut(*names)

    def _report(self) -> None:
        for server in self.servers[1:]:
            self.liveness.reported(server, self.now)
        for name, server in self.sessions.items():
            if server in self.servers:
                node = name, self.members[name].key_hash
                self.liveness.heard(node, self.now, "" if server == LEADER else server)


def test_connected_nodes_are_not_probed() -> None:
    fleet = Fleet(30)
    fleet.run(60)
    assert fleet.rounds == []
    assert fleet.failed == {}


@pytest.mark.parametrize("name", ["n0", "n1"], ids=["of the leader", "of a follower"])
def test_dead_node_is_probed_via_all_servers_and_fails_in_five_seconds(name: str) -> None:
    fleet = Fleet(30)
    cut_at = fleet.cut(name)
    fleet.run(30)
    assert list(fleet.failed) == [name]
    assert 4.0 <= fleet.failed[name] - cut_at <= 4.5
    assert [sorted(one.through) for _, one in fleet.rounds] == [list(SERVERS)] * failure_detector.ROUNDS


@pytest.mark.parametrize(("size", "within_s"), [(30, 25), pytest.param(5000, 45, marks=pytest.mark.slow)])
def test_only_the_dead_node_fails_while_agents_reconnect_after_an_outage(size: int, within_s: int) -> None:
    fleet = Fleet(size)
    *alive, dead = fleet.members
    fleet.stall(*alive)
    elected_at = fleet.cut(dead)
    fleet.answers = lambda name, through: name != dead
    fleet.liveness.begin(elected_at)
    for second in range(100):
        fleet.run(1)
        fleet.sessions |= dict.fromkeys(alive[second::100], LEADER)
    assert list(fleet.failed) == [dead]
    assert fleet.failed[dead] - elected_at <= within_s


def test_node_stays_alive_while_one_indirect_probe_reaches_it() -> None:
    fleet = Fleet(30)
    fleet.cut("n1")
    fleet.answers = lambda name, through: through == "s2"
    fleet.run(120)
    assert not fleet.failed
    fleet.answers = lambda name, through: False
    fleet.run(4.5)
    assert list(fleet.failed) == ["n1"]


def test_losing_a_third_of_probes_fails_no_node() -> None:
    fleet = Fleet(100)
    chance = random.Random(1)
    fleet.cut("n0", "n1", "n2", "n3")
    fleet.answers = lambda name, through: chance.random() > 1 / 3
    fleet.run(600)
    assert len(fleet.rounds) > 1000
    assert not fleet.failed


def test_contact_at_the_end_of_suspicion_prevents_failure() -> None:
    fleet = Fleet(30)
    fleet.cut("n1")
    fleet.run(4.25)
    fleet.sessions["n1"] = "s2"
    fleet.run(10)
    assert len(fleet.rounds) == failure_detector.ROUNDS
    assert not fleet.failed


@pytest.mark.parametrize("evidence", ["hosts_up", "open_ports"])
def test_agent_on_a_live_host_may_stall_eight_seconds_but_not_ten(evidence: str) -> None:
    fleet = Fleet(30)
    getattr(fleet, evidence).add("n1")
    fleet.cut("n1")
    fleet.run(8)
    assert not fleet.failed
    fleet.run(2)
    assert list(fleet.failed) == ["n1"]


def test_host_seen_up_only_at_the_start_gets_no_extension() -> None:
    fleet = Fleet(30)
    fleet.cut("n1")
    fleet.run(2.75)
    fleet.liveness.host_is_up(("n1", "k1"))  # the connection to its server process has not timed out yet
    fleet.run(1.75)
    assert list(fleet.failed) == ["n1"]


def test_stalled_leader_probes_once_more() -> None:
    fleet = Fleet(30)
    fleet.cut("n1")
    fleet.run(4)
    fleet.run(3, tick_s=3)  # the answers to its probes may lie unread
    assert not fleet.failed
    fleet.run(3)
    assert list(fleet.failed) == ["n1"]


@pytest.mark.slow
@pytest.mark.parametrize(("size", "slow"), [(30, 10), (1000, 385), (2000, 90), (2000, 2000)])
def test_many_slow_agents_are_neither_probed_nor_failed(size: int, slow: int) -> None:
    fleet = Fleet(size)
    connected = dict(fleet.sessions)
    fleet.stall(*list(connected)[:slow])
    fleet.run(55)
    fleet.sessions = connected
    fleet.run(10)
    assert len(fleet.failed) == 0
    assert len(fleet.rounds) == 0


def test_agents_that_slow_down_and_recover_one_by_one_do_not_fail() -> None:
    fleet = Fleet(300)
    for name in (names := list(fleet.members)[:40]):
        fleet.stall(name)
        fleet.run(0.5)
    for name in names:
        fleet.sessions[name] = LEADER
        fleet.run(0.75)
    assert not fleet.failed


def test_many_hung_agents_fail_after_a_minute() -> None:
    fleet = Fleet(300)
    names = [f"n{n}" for n in range(50)]
    stalled_at = fleet.stall(*names)
    fleet.run(80)
    assert fleet.failed.keys() == set(names)
    assert 60 < min(fleet.failed.values()) - stalled_at <= max(fleet.failed.values()) - stalled_at < 70


def test_dead_hosts_fail_on_time_among_slow_agents() -> None:
    fleet = Fleet(1000)
    rack = [f"n{n}" for n in range(500, 540)]
    fleet.stall(*(f"n{n}" for n in range(385)))
    fleet.run(8)
    cut_at = fleet.cut("n999")
    fleet.run(12)
    assert fleet.failed.keys() == {"n999"}
    assert fleet.failed["n999"] - cut_at <= 10
    cut_at = fleet.cut(*rack)
    fleet.run(12)
    assert fleet.failed.keys() == {"n999", *rack}


def test_slow_nodes_that_are_no_longer_members_stop_counting_as_suspects() -> None:
    fleet = Fleet(300)
    names = [f"n{n}" for n in range(20)]
    fleet.stall(*names)
    fleet.run(5)
    assert fleet.liveness.slow == len(names)
    for name in names:  # as when a snapshot is restored
        del fleet.members[name]
    fleet.run(65)
    assert fleet.liveness.suspects == 0


def test_slow_agent_that_dies_fails_after_its_next_port_check() -> None:
    fleet = Fleet(300)
    fleet.stall(*(f"n{n}" for n in range(50)))
    fleet.run(4)
    fleet.open_ports.remove("n7")
    fleet.run(18)
    assert list(fleet.failed) == ["n7"]


@pytest.mark.parametrize(("size", "within_s"), [(1000, 6.0), (300, 10.0)])
def test_lost_rack_fails_in_the_documented_time(size: int, within_s: float) -> None:
    fleet = Fleet(size)
    rack = [f"n{n}" for n in range(40)]
    fleet.cut(*rack)
    fleet.run(within_s)
    assert fleet.failed.keys() == set(rack)


def test_hung_agent_fails_on_time_again_after_an_overload() -> None:
    fleet = Fleet(300)
    connected = dict(fleet.sessions)
    fleet.stall(*list(connected)[:50])
    fleet.run(20)
    fleet.sessions = connected
    fleet.run(15)
    fleet.stall("n1")
    fleet.run(10)
    assert list(fleet.failed) == ["n1"]


def test_overloaded_leader_fails_a_dead_host_but_no_agent_with_an_open_port() -> None:
    fleet = Fleet(30)
    fleet.stall("n0")  # its heartbeats and its responses to probes lie unread
    fleet.cut("n3")
    fleet.run(45, tick_s=1.5)
    assert list(fleet.failed) == ["n3"]
    fleet.run(15)
    assert list(fleet.failed) == ["n3", "n0"]


def test_large_fleet_allows_longer_silence_but_still_detects_a_dead_node() -> None:
    fleet = Fleet(2000)
    assert respite_s(1000) == 0.0
    assert respite_s(2000) == 0.5
    assert respite_s(1_000_000) == 0.5
    cut_at = fleet.cut("n1")
    fleet.run(2.5)
    assert not fleet.rounds
    fleet.run(2.5)
    assert fleet.failed.keys() == {"n1"}
    assert fleet.failed["n1"] - cut_at <= 5


def test_disconnected_nodes_that_respond_get_a_limited_grace_period() -> None:
    fleet = Fleet(300)
    names = [f"n{n}" for n in range(100)]
    fleet.cut(*names)
    fleet.answers = lambda name, through: True
    fleet.run(failure_detector.MOVING_S)
    assert sorted(one.member.name for _, one in fleet.rounds) == sorted(names)
    fleet.answers = lambda name, through: False
    fleet.run(15)
    assert fleet.failed.keys() == set(names)


def test_busy_leader_keeps_its_probe_rate() -> None:
    fleet = Fleet(2500)
    names = [f"n{n}" for n in range(100)]
    fleet.cut(*names)
    fleet.run(5.5 + respite_s(2500), tick_s=0.5)
    assert fleet.failed.keys() == set(names)


@pytest.mark.parametrize(("silent", "trials"), [(5, 1), (6, 2)])
def test_failures_above_five_percent_are_probed_twice(silent: int, trials: int) -> None:
    fleet = Fleet(100)
    names = [f"n{n}" for n in range(silent)]
    fleet.cut(*names)
    fleet.run(20)
    assert sorted(fleet.failed) == names
    assert Counter(one.member.name for _, one in fleet.rounds) == dict.fromkeys(names, trials * failure_detector.ROUNDS)


def test_partition_healed_during_retry_fails_only_dead_nodes() -> None:
    fleet = Fleet(100)
    before = dict(fleet.sessions)
    fleet.cut(*list(before)[:30])
    fleet.run(8)
    fleet.sessions = before
    fleet.cut("n0")
    fleet.run(20)
    assert list(fleet.failed) == ["n0"]


def test_agents_of_a_lost_server_get_time_to_reconnect() -> None:
    fleet = Fleet(30)
    lost_at = fleet.now
    moving = [name for name, server in fleet.sessions.items() if server == "s1"]
    fleet.servers.remove("s1")
    fleet.run(failure_detector.MOVING_S - 1)
    assert not fleet.rounds
    fleet.sessions |= dict.fromkeys(moving[1:], "s2")
    fleet.run(10)
    assert list(fleet.failed) == moving[:1]
    assert fleet.failed[moving[0]] - lost_at < failure_detector.MOVING_S + 3


def test_reconnect_grace_continues_when_the_server_returns() -> None:
    fleet = Fleet(30)
    fleet.cut(*(name for name, server in list(fleet.sessions.items()) if server == "s1"))
    fleet.servers.remove("s1")
    fleet.run(1.5)
    fleet.servers.append("s1")
    fleet.run(failure_detector.MOVING_S - 2)
    assert not fleet.rounds


def test_server_loss_gives_no_grace_to_an_already_missed_node() -> None:
    fleet = Fleet(30)
    fleet.cut("n1")
    fleet.run(1.5)
    fleet.servers.remove("s1")
    fleet.run(3)
    assert list(fleet.failed) == ["n1"]


def test_new_leader_and_new_member_get_a_grace_period() -> None:
    fleet = Fleet(30)
    fleet.cut("n1")
    fleet.liveness.begin(fleet.now)
    fleet.run(failure_detector.GRACE_S)
    assert not fleet.rounds
    fleet.run(3)
    fleet.members["new"] = MemberRow("new", "i", "client", "10.0.0.1", "k")
    fleet.run(4)
    assert list(fleet.failed) == ["n1"]
    fleet.run(1)
    assert list(fleet.failed) == ["n1", "new"]


def test_announced_restart_gets_a_limited_grace_period() -> None:
    fleet = Fleet(30)
    fleet.liveness.expect_restart("k1", fleet.cut("n1"))
    fleet.run(failure_detector.RESTART_S)
    assert not fleet.rounds
    fleet.run(3)
    assert list(fleet.failed) == ["n1"]


def test_renamed_node_does_not_keep_its_old_name_alive() -> None:
    fleet = Fleet(30)
    fleet.cut("n1")
    fleet.members["renamed"] = fleet.members["n1"]._replace(name="renamed")
    fleet.sessions["renamed"] = "s1"
    fleet.run(5)
    assert list(fleet.failed) == ["n1"]
    assert fleet.liveness.silence_s(fleet.members["n1"], fleet.now) > failure_detector.BACK_S


def test_removed_members_are_forgotten() -> None:
    fleet = Fleet(300)
    fleet.liveness.keep_only([fleet.members["n1"]])
    assert list(fleet.liveness.heard_at) == [("n1", "k1")]


@pytest.mark.slow
def test_dead_node_fails_while_a_third_of_a_large_fleet_reconnects() -> None:
    fleet = Fleet(10_000)
    moving = [name for name, server in fleet.sessions.items() if server == "s1"]
    fleet.servers.remove("s1")
    cut_at = fleet.cut("n0")
    for second in range(seconds := round(spread_s(10_000)) + 3):
        fleet.run(1)
        fleet.sessions |= dict.fromkeys(moving[second::seconds], "s2")
    fleet.run(1)
    assert fleet.failed == {"n0": cut_at + 5.0}
    assert {one.member.name for _, one in fleet.rounds} == {"n0"}


def test_probe_rate_stays_limited_in_a_large_partition() -> None:
    fleet = Fleet(1500)
    names = [f"n{n}" for n in range(500)]
    fleet.cut(*names)
    fleet.run(35)
    assert fleet.failed.keys() == set(names)
    assert max(Counter(at for at, _ in fleet.rounds).values()) <= failure_detector.ROUNDS_AT_ONCE
    _, *later = Counter(int(at) for at, _ in fleet.rounds).values()
    assert max(later) <= failure_detector.ROUNDS_EACH_SECOND
    assert set(Counter(one.member.name for _, one in fleet.rounds).values()) == {2 * failure_detector.ROUNDS}


def test_indirect_probers_rotate_within_their_limits() -> None:
    rota = ProberRotation()
    assert sum(rota.add(f"w{n}") for n in range(100)) == failure_detector.WITNESSES_MAX
    is_fit = {"w0", "w1", "w2"}.__contains__
    assert [rota.pick(is_fit, 0.0) for _ in range(4)] == ["w0", "w1", "w2", "w0"]
    picked = Counter(rota.pick(is_fit, 10.0) for _ in range(100))
    assert [picked[name] for name in ("w0", "w1", "w2")] == [failure_detector.ASKED_EACH_SECOND] * 3
    rota.remove("w0")
    assert rota.add("late")
