"""Autopilot's pure health rules and plans, with simulated servers and times."""

from dataclasses import replace
from typing import Any

import pytest
from msgspec import structs

from rostra.server.members.autopilot import (
    Health,
    Observation,
    failure_tolerance,
    health_problem,
    is_returning,
    plan,
    update_health,
)
from rostra.server.members.roster import Waiting, find, majority, removal_problem
from rostra.server.raft.configuration import LEARNER, REPLICA, VOTER, Member
from rostra.server.state.engine.rows import AutopilotRow, MemberRow
from rostra.wire.errors import BadRequest, Conflict, NotFound

CONFIG = AutopilotRow()
NOW = 1000.0


def member(name: str, suffrage: str = VOTER) -> Member:
    return Member(f"id-{name}", "10.0.0.1", 8300, f"key-{name}", name, suffrage)


def seen(name: str, suffrage: str = VOTER, **changed: Any) -> Observation:
    facts: dict[str, Any] = {
        "status": "alive",
        "version": "1",
        "is_leader": False,
        "is_up": True,
        "last_contact_s": 0.05,
        "last_index": 100,
        "lag": 0,
        "lag_s": 0.0,
    }
    return Observation(member(name, suffrage), **(facts | changed))


def well(name: str, suffrage: str = VOTER, *, for_s: float = 60.0, **changed: Any) -> Health:
    return Health(seen(name, suffrage, **changed), True, NOW - for_s)


def dead(name: str, suffrage: str = VOTER, *, for_s: float = 60.0) -> Health:
    return Health(seen(name, suffrage, status="failed", is_up=False), False, NOW - for_s, NOW - for_s)


def waiting(name: str, **changed: Any) -> Waiting:
    made = Waiting(f"id-{name}", name, f"key-{name}", "10.0.0.9", 8300, LEARNER, "1", NOW, NOW)
    return replace(made, **changed)


def row(name: str, **changed: Any) -> MemberRow:
    made = MemberRow(name, f"id-{name}", "server", "10.0.0.1", f"key-{name}", status="failed", voter=False)
    return made._replace(**changed)


def steps(
    servers: list[Health], waits: list[Waiting] | None = None, rows: Any = None, **config: Any
) -> list[tuple[str, str]]:
    planned = plan(servers, waits or [], rows or {}, CONFIG._replace(**config), NOW)
    return [(step.what, step.name) for step in planned]


# -- health ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("facts", "reason"),
    [
        ({}, ""),
        ({"last_contact_s": 0.2}, ""),
        ({"last_contact_s": 0.21}, "it has not responded to the leader for 0.2 s"),
        ({"lag": 250, "lag_s": 3.0}, ""),
        ({"lag": 251}, "its Raft log is 251 entries behind the leader's (MaxTrailingLogs is 250)"),
        ({"lag": 1, "lag_s": 3.1}, "its Raft log is 3 s behind the leader's"),
        ({"is_up": False}, "it has no connection to the leader"),
        ({"status": "failed"}, "its agent has failed"),
        ({"status": ""}, "its agent has not enrolled"),
        ({"is_leader": True, "is_up": False, "last_contact_s": 9.0}, ""),
    ],
)
def test_responsive_up_to_date_server_is_healthy(facts, reason):
    assert health_problem(seen("s1", **facts), CONFIG, 0.05) == reason


def test_thresholds_grow_with_the_heartbeat():
    assert not health_problem(seen("s1", last_contact_s=0.9), CONFIG, 0.25)
    assert health_problem(seen("s1", last_contact_s=1.1), CONFIG, 0.25)
    assert not health_problem(seen("s1", lag_s=3.9), CONFIG, 1.0)


def test_lagging_server_is_not_removed():
    lagging = [seen("s1", is_leader=True), seen("s2"), seen("s3"), seen("s4", lag=9000, lag_s=300.0)]
    before = update_health({}, lagging, CONFIG, 0.05, NOW - 300)
    health = update_health(before, lagging, CONFIG, 0.05, NOW)
    assert not health["id-s4"].healthy
    assert steps(list(health.values())) == []


def test_health_keeps_the_time_of_its_last_change():
    first = update_health({}, [seen("s1")], CONFIG, 0.05, 1.0)
    assert first["id-s1"].healthy is True
    assert first["id-s1"].since == 1.0
    second = update_health(first, [seen("s1")], CONFIG, 0.05, 2.0)
    assert second["id-s1"].since == 1.0
    ill = update_health(second, [seen("s1", status="failed", is_up=False)], CONFIG, 0.05, 3.0)
    assert ill["id-s1"].healthy is False
    assert ill["id-s1"].since == 3.0
    assert ill["id-s1"].dead_since == 3.0
    still = update_health(ill, [seen("s1", status="failed", is_up=False)], CONFIG, 0.05, 4.0)
    assert still["id-s1"].dead_since == 3.0
    back = update_health(still, [seen("s1")], CONFIG, 0.05, 5.0)
    assert back["id-s1"].since == 5.0
    assert back["id-s1"].dead_since is None


def test_reachable_server_is_not_dead_despite_a_failed_agent():
    assert update_health({}, [seen("s1", status="failed")], CONFIG, 0.05, 1.0)["id-s1"].dead_since is None


@pytest.mark.parametrize(
    ("healthy", "ill", "tolerance"), [(3, 0, 1), (2, 1, 0), (5, 0, 2), (4, 1, 1), (1, 0, 0), (1, 2, 0)]
)
def test_failure_tolerance_counts_voters_beyond_quorum(healthy, ill, tolerance):
    servers = [well(f"s{i}") for i in range(healthy)] + [dead(f"d{i}") for i in range(ill)] + [well("r", REPLICA)]
    assert failure_tolerance(servers) == tolerance


# -- promotion ---------------------------------------------------------------------------------------------------------


def test_stable_learner_is_promoted():
    assert steps([well("s1"), well("s2", LEARNER, for_s=10.0)]) == [("promote", "s2")]
    assert steps([well("s1"), well("s2", LEARNER, for_s=9.9)]) == []
    assert steps([well("s1"), well("s2", LEARNER, for_s=1.0)], server_stabilization_time_ms=1000) == [("promote", "s2")]
    ill = structs.replace(well("s2", LEARNER), healthy=False)
    assert steps([well("s1"), ill]) == []


def test_a_replica_is_never_promoted():
    assert steps([well("s1"), well("r1", REPLICA, for_s=1e6)]) == []


# -- removal -----------------------------------------------------------------------------------------------------------


def test_dead_voter_is_removed_if_that_shrinks_the_quorum():
    healthy = [well("s1"), well("s2"), well("s3")]
    assert steps([*healthy, dead("s4")]) == [("remove", "s4")]
    assert steps([*healthy, dead("s4", for_s=9.0)]) == []
    assert steps([*healthy, dead("s4")], cleanup_dead_servers=False) == []
    assert steps([*healthy, dead("s4", for_s=1.0)], server_stabilization_time_ms=1000) == [("remove", "s4")]


def test_dead_voter_stays_if_the_quorum_would_not_shrink():
    """The quorum is two for both two and three voters, and a voter that only restarts can vote again at once."""
    assert steps([well("s1"), well("s2"), dead("s3")]) == []
    assert steps([well("s1"), well("s2"), well("s3"), well("s4"), dead("s5")]) == []


def test_never_more_than_a_minority_is_removed():
    assert steps([well("s1"), dead("s2")]) == []
    assert steps([well("s1"), dead("s2"), dead("s3")]) == []
    assert steps([well("s1"), well("s2"), dead("s3"), dead("s4")]) == []
    assert steps([well("s1"), well("s2"), well("s3"), dead("s4"), dead("s5")]) == [("remove", "s4"), ("remove", "s5")]


def test_removal_respects_min_quorum():
    servers = [well("s1"), well("s2"), well("s3"), dead("s4")]
    assert steps(servers, min_quorum=3) == [("remove", "s4")]
    assert steps(servers, min_quorum=4) == []


def test_many_dead_servers_are_removed_only_if_useful():
    alive = [well(f"s{i}") for i in range(4)]
    gone = [dead("d1"), dead("d2"), dead("d3")]
    assert len(steps([*alive, *gone])) == 3
    assert len(steps([*alive, *gone[:2]])) == 2
    assert steps([*alive, *gone[:1]]) == []


def test_dead_non_voters_are_removed_at_once():
    servers = [well("s1"), dead("s2", LEARNER), dead("r1", REPLICA)]
    assert steps(servers) == [("remove", "s2"), ("remove", "r1")]


def test_promotion_comes_before_removal():
    assert steps([well("s1"), well("s2"), dead("s3"), well("s4", LEARNER)])[0] == ("promote", "s4")


def test_auto_admit_frees_a_dead_servers_name():
    servers = [well("s1"), well("s2"), dead("s3")]
    new = waiting("s3", node_id="id-new", key_hash="key-new")
    assert steps(servers, [new], auto_admit_servers=True) == [("remove", "s3")]
    assert steps(servers, [new]) == []
    assert steps([well("s1"), dead("s3")], [new], auto_admit_servers=True) == []


# -- admission ---------------------------------------------------------------------------------------------------------


def test_waiting_server_is_admitted_only_with_auto_admit():
    assert steps([well("s1")], [waiting("s2")]) == []
    assert steps([well("s1")], [waiting("s2")], auto_admit_servers=True) == [("admit", "s2")]


def test_only_a_server_removed_by_autopilot_rejoins_by_itself():
    gone = row("s2")._replace(status="failed")
    assert steps([well("s1")], [waiting("s2")], {"s2": gone}) == [("admit", "s2")]
    for other in (
        gone._replace(status="alive"),  # its agent enrols again while an operator removes it
        gone._replace(status="left"),  # an operator removed it
        gone._replace(key_hash="another"),
        gone._replace(node_id="another"),
        gone._replace(role="client"),
        gone._replace(voter=True),
        None,
    ):
        assert not is_returning(waiting("s2"), other)


# -- what operators ask for --------------------------------------------------------------------------------------------


def test_server_is_found_by_id_name_or_address():
    servers = [member("s1"), structs.replace(member("s2"), port=8301), structs.replace(member("s3"), port=8301)]
    assert find(servers, node_id="id-s2").name == "s2"
    assert find(servers, name="s3").name == "s3"
    assert find(servers, address="10.0.0.1:8300").name == "s1"
    assert find(servers, address="10.0.0.1:8301", name="s3").name == "s3"
    with pytest.raises(Conflict, match="more than one"):
        find(servers, address="10.0.0.1:8301")
    with pytest.raises(NotFound, match="its servers are s1"):
        find(servers, name="s9")
    with pytest.raises(BadRequest):
        find(servers)


def test_removal_that_loses_quorum_is_refused():
    servers = [member("s1"), member("s2"), member("s3"), member("r1", REPLICA)]
    everyone = {m.id for m in servers}
    assert removal_problem(servers, everyone, servers[0]) == ""
    assert removal_problem(servers, {"id-s1", "id-s2"}, servers[2]) == ""
    assert "bring back s3" in removal_problem(servers, {"id-s1", "id-s2"}, servers[1])
    assert removal_problem(servers, {"id-s1"}, servers[3]) == ""
    assert "last voting server" in removal_problem(servers[:1], everyone, servers[0])


def test_a_majority_is_more_than_half():
    assert [majority(n) for n in range(1, 8)] == [1, 2, 2, 3, 3, 4, 4]
