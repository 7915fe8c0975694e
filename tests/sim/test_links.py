"""Short runs of the simulator with several sites. `make sim-links` does the long runs."""

from collections import Counter

import pytest

from rostra.wire.feature_level import LEVEL
from tests.sim.links.procedures import Procedures
from tests.sim.links.run import run_seed
from tests.sim.run import Outcome

pytestmark = pytest.mark.slow

#: In 34, a watch resumes behind a lagging server. In 37, a write is retried at the previous primary after a promotion.
SEEDS = (0, 1, 34, 37)


@pytest.fixture(scope="module")
def outcomes() -> list[Outcome]:
    return [run_seed(seed) for seed in SEEDS]


def test_invariants_hold_across_links_under_random_faults(outcomes: list[Outcome]) -> None:
    failed = [outcome.report() for outcome in outcomes if outcome.invariant]
    assert not failed, "\n\n".join(failed)


def test_seeds_exercise_every_oracle(outcomes: list[Outcome]) -> None:
    counts = sum((outcome.counts for outcome in outcomes), Counter[str]())
    for name in (
        "key writes acknowledged",
        "primary writes acknowledged",
        "remote outcomes unknown",
        "remote writes not done",
        "remote reads default",
        "remote reads consistent",
        "remote watch updates",
        "secondary states",
        "secondary states within a batch",
    ):
        assert counts[name] > 0, name
    assert counts["handovers"] + counts["forced promotions"] > 0


def test_seed_is_deterministic_with_and_without_a_trace(outcomes: list[Outcome]) -> None:
    assert run_seed(SEEDS[0], trace=10).digest == outcomes[0].digest != outcomes[1].digest


def test_no_procedure_undoes_a_revocation_without_consent() -> None:
    outcomes = [run_seed(seed, "procedures") for seed in range(12)]

    failed = [outcome.report() for outcome in outcomes if outcome.invariant]
    assert not failed, "\n\n".join(failed)
    counts = sum((outcome.counts for outcome in outcomes), Counter[str]())
    for start in ("link", "remove", "primary.promote", "primary.follow", "restore", "rebuild", "upgrade"):
        assert any(name.startswith(start) for name in counts), start
    assert counts["revocations undone with consent"] > 0
    assert counts["blocked tokens that came back"] > 0
    assert counts["delete an auth method: done"] > 0
    assert counts["delete an auth method: refused"] > 0
    assert run_seed(0, "procedures").digest == outcomes[0].digest


@pytest.mark.smoke
def test_rebuild_of_a_waiting_secondary_is_compared_with_the_other_secondary(monkeypatch: pytest.MonkeyPatch) -> None:
    def play(self: Procedures) -> None:
        dc1, _, dc3 = self.sites.values()
        for site in self.sites.values():
            site.level = LEVEL
        self._set_up()
        self._write()
        self._wait(1.0)
        for site in (dc1, dc3):
            site.machine.kill()
            self.rebuild(site, site.snapshots[0])
            self._wait(5.0)
        self.oracle.check()

    monkeypatch.setattr(Procedures, "play", play)
    outcome = run_seed(0, "procedures")

    assert not outcome.invariant, outcome.report()
    assert outcome.counts["rebuild: -force"] == 2
