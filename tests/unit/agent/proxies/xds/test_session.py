"""The order of an ADS stream, and what follows from refusals and from a restart of the agent."""

from typing import Any

import pytest

from rostra.agent.proxies.xds.session import AGAIN_S, LINGER_S, NAMES_MAX, WARMING_S, Asked, Encoded, Session, Update
from rostra.agent.proxies.xds.shapes import CLUSTERS, ENDPOINTS, KINDS, LISTENERS, ROUTES, SECRETS
from rostra.wire.errors import BadRequest

ONE = Encoded("1", b"")
TWO = Encoded("2", b"")


def told(updates: Any) -> list[str]:
    return [" ".join([one.kind, *one.resources, *(f"-{name}" for name in one.removed)]) for one in updates]


def settle(session: Session, now: float = 0, refuses: str = "") -> list[str]:
    """Plays an Envoy that answers at once."""
    sent: list[Update] = []
    while updates := list(session.updates(now)):
        sent += updates
        for one in updates:
            session.receive(Asked(one.kind, one.nonce, "no" * (refuses in one.resources)), now)
    return told(sent)


@pytest.fixture
def session() -> Session:
    """Envoy has a listener, whose route leads to the cluster `old`."""
    session = Session(is_delta=True)
    session.unknown = ()
    session.want(dict.fromkeys([(CLUSTERS, "old"), (ENDPOINTS, "old"), (LISTENERS, "l"), (ROUTES, "r")], ONE), 0)
    for kind, names in ((CLUSTERS, ()), (ENDPOINTS, ("old",)), (LISTENERS, ()), (ROUTES, ("r",))):
        session.receive(Asked(kind, names=names), 0)
    assert settle(session) == ["clusters old", "endpoints old", "listeners l", "routes r"]
    return session


MOVE = {(CLUSTERS, "new"): ONE, (ENDPOINTS, "new"): ONE, (ROUTES, "r"): TWO, (CLUSTERS, "old"): None}


def test_route_waits_for_its_cluster_and_the_old_cluster_is_removed_last(session: Session) -> None:
    session.want(MOVE, 0)
    (cluster,) = session.updates(0)
    session.receive(Asked(ENDPOINTS, names=("new",)), 0)
    assert settle(session) == ["endpoints new"]
    assert session.has_all(*KINDS) is False
    session.receive(Asked(CLUSTERS, cluster.nonce), 0)
    assert settle(session) == ["routes r"]
    assert session.has_all(*KINDS) is True
    assert session.due_at(0) == LINGER_S
    assert settle(session, LINGER_S) == ["clusters -old"]


@pytest.mark.parametrize(("data", "sent"), [(b"new", []), (b"new filters.http.rbac.v3.RBACPerRoute", ["routes r"])])
def test_route_waits_longer_for_a_new_cluster_unless_it_enforces_intentions(session: Session, data, sent) -> None:
    session.want(MOVE | {(ROUTES, "r"): Encoded("2", data)}, 0)
    assert told(session.updates(0)) == ["clusters new"]
    assert settle(session, WARMING_S) == sent
    assert [*sent, *settle(session, session.due_at(WARMING_S))].count("routes r") == 1


def test_a_cluster_that_never_gets_warm_does_not_hold_up_a_deny_for_long(session: Session) -> None:
    session.want(MOVE, 0)
    assert told(session.updates(0)) == ["clusters new"]
    assert session.due_at(0) == WARMING_S
    assert settle(session, WARMING_S) == ["routes r"]


def test_changed_cluster_resends_endpoints_and_unchanged_resources_are_skipped(session: Session) -> None:
    session.want({(CLUSTERS, "old"): TWO, (ROUTES, "r"): ONE}, 0)
    assert settle(session) == ["clusters old", "endpoints old"]


@pytest.mark.parametrize("key", [(LISTENERS, "l"), (ROUTES, "r")])
def test_slow_envoy_skips_intermediate_versions(session: Session, key) -> None:
    sent = []
    for version in range(2, 100):
        session.want({key: Encoded(str(version), b"")}, 0)
        sent += session.updates(0)
    assert len(sent) == 2
    session.receive(Asked(key[0], sent[0].nonce), 0)
    (latest,) = session.updates(0)
    assert latest.resources[key[1]].version == "99"


def test_rejected_resource_is_isolated_and_retried(session: Session) -> None:
    session.want({(LISTENERS, "bad"): ONE, (LISTENERS, "good"): ONE}, 0)
    assert settle(session, refuses="bad") == ["listeners bad good", "listeners bad", "listeners good"]
    assert list(session.refused) == [(LISTENERS, "bad")]
    assert session.due_at(0) == AGAIN_S
    assert settle(session, AGAIN_S) == ["listeners bad"]
    assert session.refused == {}


def test_truncated_rejection_says_where_its_reason_is(session: Session) -> None:
    session.want({(ROUTES, "r"): TWO}, 0)
    (update,) = session.updates(0)
    session.receive(Asked(ROUTES, update.nonce, "routes { " * 455 + "...(truncated)"), 0)
    assert "Envoy's log" in session.refused[ROUTES, "r"].reason


def test_fallback_is_recognized_after_an_agent_restart() -> None:
    restarted = Session(is_delta=True)
    restarted.receive(Asked(ROUTES, has={"r": TWO.as_fallback().version, "other": TWO.version}), 0)
    assert [restarted.active((ROUTES, name)).is_fallback for name in ("r", "other")] == [True, False]


def test_desired_version_is_resent_if_a_fallback_has_overtaken_its_successful_retry(session: Session) -> None:
    session.want({(ROUTES, "r"): TWO}, 0)
    settle(session, refuses="r")
    (retry,) = session.updates(AGAIN_S)
    fallback = session.try_out((ROUTES, "r"), ONE.as_fallback(), AGAIN_S)
    session.receive(Asked(ROUTES, retry.nonce), AGAIN_S)
    session.receive(Asked(ROUTES, fallback.nonce), AGAIN_S)
    assert settle(session, AGAIN_S) == ["routes r"]
    assert session.active((ROUTES, "r")) == TWO


def test_rejected_certificate_is_resent_as_soon_as_a_validation_context_is_restored(session: Session) -> None:
    roots = Encoded("1", b"", is_validation_context=True)
    session.want({(SECRETS, "leaf"): Encoded("1", b"", is_certificate=True), (SECRETS, "roots"): roots}, 0)
    session.receive(Asked(SECRETS, names=("leaf", "roots")), 0)
    settle(session, refuses="leaf")
    session.receive(Asked(SECRETS, session.try_out((SECRETS, "roots"), roots, 0).nonce), 0)
    assert "secrets leaf" in settle(session)


def test_the_last_good_route_keeps_its_cluster(session: Session) -> None:
    session.want(MOVE, 0)
    settle(session, refuses="r")
    assert settle(session, LINGER_S, refuses="r") == ["routes r"]


def test_agent_restart_keeps_unchanged_and_unknown_resources() -> None:
    session = Session(is_delta=True)
    session.receive(Asked(LISTENERS, has={"a~same": "1", "a~other": "1", "a~gone": "1", "b~late": "1"}), 0)
    assert settle(session) == []
    session.want({(LISTENERS, "a~same"): ONE, (LISTENERS, "a~other"): TWO}, 0)
    session.unknown = ("b~",)
    assert settle(session) == ["listeners a~other -a~gone"]
    session.unknown = ()
    assert settle(session) == ["listeners -b~late"]


def test_state_of_the_world_names_all_clusters_each_time() -> None:
    session = Session(is_delta=False)
    session.unknown = ()
    session.receive(Asked(CLUSTERS), 0)
    session.want({(CLUSTERS, "a"): ONE}, 0)
    settle(session)
    session.want({(CLUSTERS, "b"): ONE}, 0)
    assert settle(session) == ["clusters a b"]


def test_subscribed_names_are_limited(session: Session) -> None:
    with pytest.raises(BadRequest, match="more than"):
        session.receive(Asked(ROUTES, names=tuple(map(str, range(NAMES_MAX)))), 0)


def test_withheld_cluster_delays_its_route(session: Session) -> None:
    session.want(MOVE, 0)
    session.withhold(["new"], 0)
    assert settle(session) == []
    session.withhold([], 1)
    assert settle(session, 1) == ["clusters new", "routes r"]


def test_new_protection_does_not_wait_longer_for_a_new_cluster(session: Session) -> None:
    session.want(MOVE | {(LISTENERS, "l"): Encoded("tls|2", b"new")}, 0)
    assert told(session.updates(0)) == ["clusters new"]
    assert "listeners l" in settle(session, WARMING_S)
