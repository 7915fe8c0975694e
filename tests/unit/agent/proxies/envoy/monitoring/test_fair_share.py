"""How a shared Envoy's connections are divided among its sidecars."""

from rostra.agent.proxies.envoy.monitoring.connection_shares import free_connections, limit_changes, listener_limits


def test_all_listeners_of_a_sidecar_count_against_one_share():
    limits = listener_limits([{"public": 5000, "upstream": 4000}, {"other": 0}], free=1000)
    assert limits == {"public": 5000, "upstream": 4000, "other": 450}


def test_calls_between_two_sidecars_leave_room_for_a_third():
    calls = 0
    for _ in range(5):
        calls = max(calls, listener_limits([{"web": calls}, {"api": calls}], 10_000 - 2 * calls)["web"])
        assert 9000 <= 2 * calls < 9950


def test_small_sidecar_keeps_room_when_another_has_filled_the_memory():
    free = free_connections(1010, 30_000, memory_used=0.7, memory_bytes=2 << 30)
    assert listener_limits([{"large": 1000}, {"small": 10}], free) == {"large": 900, "small": 256}


def test_only_new_removed_and_noticeably_changed_limits_are_sent():
    sent = {"same": 1000, "lower": 1000, "removed": 1000}
    assert limit_changes(sent, {"same": 995, "lower": 900, "new": 1}) == {"lower": 900, "new": 1, "removed": None}
