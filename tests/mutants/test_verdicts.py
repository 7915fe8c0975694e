"""Tests the rules for catching a mutant, and the report of the tests that run in its copy."""

import contextlib

import pytest

from tests.mutants.catalogue import Mutant
from tests.mutants.tree import Failure, Tree
from tests.mutants.verdicts import TIMEOUT, check_baseline, check_fails, check_hangs, check_violates

MUTANT = Mutant("X.1", "the limit is wrong", "rule.py", (("LIMIT = 1", "LIMIT = 2"),), ("test_rule.py",), seed=7)
PASSED = []
FAILED = [Failure("test_a", "assert 2 == 1")]
TIMEOUTS = [
    "Failed: Timeout (>10.0s) from pytest-timeout.",
    "TimeoutError",
    "rostra.wire.errors.Timeout: no response",
    "rostra.wire.errors.NoLeader: No cluster leader",
    "AssertionError: a leader: not within 2.5 s, last seen: None",
]
TIMED_OUT = [Failure("test_a", TIMEOUTS[0])]
TESTS = """
import threading
import pytest
from rule import LIMIT

def test_fails():
    assert LIMIT == 1

def test_hangs():
    if LIMIT == 2:
        threading.Event().wait()

def test_skips():
    pytest.skip()

def test_lacks_a_fixture(unknown): ...
"""


class ScriptedTree:
    """A tree whose runs, with and without the mutant, have the given results in turn."""

    def __init__(self, mutated=(), unmutated=()):
        self._mutated = iter(mutated)
        self._unmutated = iter(unmutated)
        self._results = self._unmutated

    @contextlib.contextmanager
    def mutated(self, mutant):
        self._results = self._mutated
        yield
        self._results = self._unmutated

    def failures(self, tests, timeout_s, stop_early=False):
        return next(self._results)

    def violation(self, scenario, seeds):
        assert list(seeds) == [MUTANT.seed]
        return next(self._results)


@pytest.mark.parametrize(
    ("check", "mutated", "unmutated"),
    [(check_fails, [FAILED, FAILED], []), (check_hangs, [TIMED_OUT], [PASSED]), (check_violates, ["seed 7: x"], [""])],
)
def test_mutant_is_caught(check, mutated, unmutated):
    check(ScriptedTree(mutated, unmutated), MUTANT)


@pytest.mark.parametrize(
    ("check", "mutated", "unmutated", "message"),
    [
        (check_fails, [PASSED], [], "X.1 survives"),
        (check_fails, [FAILED, PASSED], [], "X.1 survives"),
        (check_fails, [FAILED, [Failure("test_b", "assert False")]], [], "does not repeat"),
        (check_fails, [FAILED, TIMED_OUT], [], "timed out"),
        (check_fails, [[Failure("test_a", "NameError: name 'x' is not defined")]], [], "not valid code"),
        (check_hangs, [PASSED], [], "X.1 survives"),
        (check_hangs, [FAILED], [], "fails without a timeout"),
        (check_hangs, [TIMED_OUT], [TIMED_OUT], "also fail without it"),
        (check_violates, [""], [], "seed 7 no longer catches X.1.*python -m tests.mutants.search X.1"),
        (check_violates, ["seed 7: x"], ["seed 7: x"], "fails without a mutant"),
    ],
)
def test_mutant_is_not_caught(check, mutated, unmutated, message):
    with pytest.raises(AssertionError, match=message):
        check(ScriptedTree(mutated, unmutated), MUTANT)


@pytest.mark.parametrize("message", TIMEOUTS)
def test_timeout_catches_only_a_mutant_that_is_declared_to_hang(message):
    timed_out = [Failure("test_a", message)]

    check_hangs(ScriptedTree([timed_out], [PASSED]), MUTANT)
    with pytest.raises(AssertionError, match=r"timed out.*hangs=True"):
        check_fails(ScriptedTree([timed_out, timed_out]), MUTANT)


def test_baseline_must_pass():
    with pytest.raises(AssertionError, match="fail without a mutant"):
        check_baseline(ScriptedTree(unmutated=[FAILED]), [MUTANT])


@pytest.fixture
def small_tree(tmp_path):
    original = tmp_path / "original"
    original.mkdir()
    (original / "pytest.ini").touch()
    (original / "rule.py").write_text("LIMIT = 1\n")
    (original / "test_rule.py").write_text(TESTS)
    return Tree(tmp_path / "copy", original)


@pytest.mark.slow
def test_copy_runs_the_mutant_only_while_it_is_applied(small_tree):
    tests = ["test_rule.py::test_fails"]
    assert small_tree.failures(tests, 60) == []

    with small_tree.mutated(MUTANT):
        assert small_tree.failures(tests, 60) == [Failure("test_fails", "assert 2 == 1")]
        (hung,) = small_tree.failures(["test_rule.py::test_hangs"], 0.1)

    assert TIMEOUT.search(hung.message)
    assert small_tree.failures(tests, 60) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("test", "message"),
    [("skips", "was skipped"), ("lacks_a_fixture", "a fixture failed"), ("is_gone", "exited with 4")],
)
def test_run_that_shows_nothing_is_an_error(small_tree, test, message):
    with pytest.raises(AssertionError, match=message):
        small_tree.failures([f"test_rule.py::test_{test}"], 60)
