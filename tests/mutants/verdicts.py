"""The rules that decide whether a mutant is caught. Each check raises AssertionError if it is not.

A busy machine may fail these checks, but must not make a surviving mutant look caught.
"""

import re
from collections.abc import Iterable
from functools import cache

from tests.mutants.catalogue import Mutant
from tests.mutants.tree import Failure, Tree

#: The time limit of a test with a mutant that hangs. The test must also pass within it without the mutant.
HANG_S = 15.0
#: The time limit of any other test.
TEST_S = 120.0
#: The messages of an expired deadline: that of pytest, of asyncio, of the product, or of `eventually`.
TIMEOUT = re.compile(r"^Failed: Timeout |^[\w.]*(TimeoutError|Timeout|NoLeader)\b|: not within [\d.]+ s")
#: These errors show that the mutant's text is wrong, and not that a rule is missing.
NONSENSE = re.compile(r"^(Import|ModuleNotFound|Syntax|Indentation|Name|UnboundLocal)Error\b")


def check_baseline(tree: Tree, mutants: Iterable[Mutant]) -> None:
    """Check that the tests of all these mutants pass without a mutant."""
    if tests := sorted({test for mutant in mutants for test in mutant.tests}):
        failures = tree.failures(tests, TEST_S)
        assert not failures, f"these tests fail without a mutant: {failures}"


def check_fails(tree: Tree, mutant: Mutant) -> None:
    """Check that one of the mutant's tests fails twice in a row, and not by a timeout. Call `check_baseline` first."""
    failures = []
    with tree.mutated(mutant):
        for _ in range(2):
            failure = _first_failure(tree, mutant, TEST_S)
            assert not TIMEOUT.search(failure.message), (
                f"{mutant.id}: {failure.test} timed out, which catches only a mutant that is declared to hang. "
                f"If the machine was not overloaded, add hangs=True in the catalogue.\n{failure.message}"
            )
            failures.append(failure)
    assert failures[0].test == failures[1].test, f"{mutant.id}: the failure does not repeat: {failures}"


def check_hangs(tree: Tree, mutant: Mutant) -> None:
    """Check that one of the mutant's tests times out, and that all then pass within the same limit without it."""
    with tree.mutated(mutant):
        failure = _first_failure(tree, mutant, HANG_S)
    assert TIMEOUT.search(failure.message), f"{mutant.id} is declared to hang, but fails without a timeout: {failure}"
    failures = tree.failures(mutant.tests, HANG_S)
    assert not failures, f"{mutant.id}: the timeout shows nothing, because the tests also fail without it: {failures}"


def check_violates(tree: Tree, mutant: Mutant) -> None:
    """Check that the stored seed violates an invariant with the mutant only. Virtual time does not depend on load."""
    assert mutant.seed is not None
    search = f"Find another seed with `python -m tests.mutants.search {mutant.id}`."
    with tree.mutated(mutant):
        violation = tree.violation(mutant.scenario, range(mutant.seed, mutant.seed + 1))
    assert violation, f"seed {mutant.seed} no longer catches {mutant.id}. {search}"
    unmutated = _unmutated_violation(tree, mutant.scenario, mutant.seed)
    assert not unmutated, f"the simulator fails without a mutant: {unmutated}"


def _first_failure(tree: Tree, mutant: Mutant, timeout_s: float) -> Failure:
    failures = tree.failures(mutant.tests, timeout_s, stop_early=True)
    assert failures, f"{mutant.id} survives a run of its tests: {mutant.what}"
    assert not NONSENSE.search(failures[0].message), f"{mutant.id} is not valid code: {failures[0]}"
    return failures[0]


@cache
def _unmutated_violation(tree: Tree, scenario: str, seed: int) -> str:
    return tree.violation(scenario, range(seed, seed + 1))
