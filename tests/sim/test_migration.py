"""Short runs of a simulated live migration. `make sim-links SCENARIO=migration` does the long runs."""

import asyncio
import re
from collections import Counter

import pytest

from rostra.server.migration.hosts import Hosts
from rostra.server.migration.steps import Outcome, Step
from rostra.server.node import server_node
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.key_value.kv import SetKey
from rostra.server.state.key_value.lock import CloseAllLocks
from rostra.server.state.key_value.session import CreateSession, DestroySession
from rostra.server.state.key_value.txn import transact
from rostra.server.state.transfer.migration import WRITING_BEHIND
from rostra.wire.conventions.lock_timing import CLOSED_S
from tests.sim.links.run import run_seed
from tests.sim.migration import scenario
from tests.sim.migration.site import MigratingServer

pytestmark = pytest.mark.slow


def test_keys_have_one_home_through_completed_and_undone_holds() -> None:
    outcomes = [run_seed(seed, "migration") for seed in range(3)]
    assert not [outcome.report() for outcome in outcomes if outcome.invariant]
    counts = sum((outcome.counts for outcome in outcomes), Counter[str]())
    for hold in ("cutting-over", "going-back"):
        assert counts[f"{hold} -> following"] > 0
        assert counts[f"{hold} -> writing-behind"] > 0
    assert min(counts["increments in Consul"], counts["increments in Rostra"]) > 100


@pytest.mark.parametrize(("owner", "guard"), [(server_node, "check_home"), (Hosts, "unacknowledged")])
def test_oracle_notices_a_missing_guard(monkeypatch: pytest.MonkeyPatch, owner: object, guard: str) -> None:
    monkeypatch.setattr(owner, guard, lambda *_, **__: [])
    assert any(run_seed(seed, "migration").invariant == "one home" for seed in range(5))


@pytest.mark.parametrize("closed", ["slot", "all"])
def test_going_back_is_refused_until_what_consul_cannot_close_is_open(
    monkeypatch: pytest.MonkeyPatch, closed: str
) -> None:
    lose_slot = [
        Register("h1", "10.0.0.1"),
        CreateSession("lost", "h1", node_checks=()),
        transact(
            [SetKey("pool/lost", b"", acquire="lost"), SetKey("pool/.lock", b'{"Limit": 2, "Holders": ["lost"]}')]
        ),
        DestroySession("lost"),
    ]
    outcomes: list[Outcome] = []

    async def go_back_twice(server: MigratingServer) -> None:
        for command in lose_slot if closed == "slot" else [CloseAllLocks(round(CLOSED_S * 1000))]:
            await server.node.own_write(command)
        for pause_s in (1, CLOSED_S):
            await asyncio.sleep(pause_s)
            outcomes.append(await Step(server.coordinator).run("go-back"))

    async def finish(migration: scenario.Migration) -> None:
        while migration.oracle.phase.phase != WRITING_BEHIND:
            await migration._step("cut-over")
        for host in (*migration.hosts, migration.operator):
            host.is_writing = False
        await migration.operator.at_leader(go_back_twice, 2 * CLOSED_S)
        migration._is_done = True

    monkeypatch.setattr(scenario, "FAULTS_S", 0.0)
    monkeypatch.setattr(scenario.MigrationFaults, "begin", lambda _: None)
    monkeypatch.setattr(scenario.MigrationFaults, "aim_at_hold", lambda _: None)
    monkeypatch.setattr(scenario.Migration, "_finish", finish)
    run = run_seed(0, "migration")

    assert not run.invariant, run.report()
    refused, permitted = outcomes
    assert not refused.is_changed
    assert re.search(r"Consul would grant a closed lock or slot .*: try again in 2\d s", *refused.obstacles)
    assert permitted.is_changed
