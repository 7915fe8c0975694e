"""A server reports the age of its state in its response to an agent's ping."""

from types import SimpleNamespace

import pytest

from rostra.server.rpc.dispatch import Pings


@pytest.fixture
def node() -> SimpleNamespace:
    return SimpleNamespace(
        contact=lambda: (True, 20),
        clock=lambda: 0.0,
        raft=SimpleNamespace(applied_index=5, commit_index=9),
        forwarder=SimpleNamespace(is_progressing=True),
        is_applying_large_write=False,
    )


def test_agents_get_only_the_fields_that_they_ask_for(node: SimpleNamespace) -> None:
    assert [Pings(node).response(n) for n in range(3)] == [(True, 20), (True, 20, True), (True, 20, True, False)]


@pytest.mark.parametrize(("applied", "is_large", "age_ms"), [(8, False, 3000), (9, False, 20), (8, True, 20)])
def test_state_is_as_old_as_an_unapplied_entry(
    node: SimpleNamespace, applied: int, is_large: bool, age_ms: int
) -> None:
    pings = Pings(node)
    pings.response(2)
    node.clock = lambda: 3.0
    node.raft = SimpleNamespace(applied_index=applied, commit_index=50)
    node.is_applying_large_write = is_large
    assert pings.response(2)[1] == age_ms


def test_large_write_excuses_a_server_only_for_a_grace_period(node: SimpleNamespace) -> None:
    node.is_applying_large_write = True
    pings = Pings(node)
    pings.response(2)
    node.clock = lambda: 10.0
    assert pings.response(2)[1] == 10_000
