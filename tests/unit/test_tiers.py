"""Every test has one tier, and the release tier resumes without hiding a failure."""

import json
import os
import re
import subprocess
import sys
from itertools import product

import pytest

from tests.support.processes import REPO, run
from tests.tiers.batches import BATCH_GROUPS_MAX, BATCH_S, Batch, make_batches, may_start, time_left_s
from tests.tiers.definitions import SUITES, Group
from tests.tiers.times import Times, cpu_table

SHARED = Batch((Group("tests/a/test_shared.py"),), 60)
ALONE = Batch((Group("tests/a/test_alone.py", is_alone=True),), 30)
#: Each test notes that it has run, and fails while a file with its name exists.
TESTS = """
import os, pathlib, subprocess, sys, pytest

@pytest.fixture(autouse=True)
def note(request):
    name = request.path.stem + request.node.name.removeprefix("test")
    with open("ran", "a") as file:
        print(name, file=file)
    if os.path.exists(name + ".crashes"):
        os._exit(0)
    if os.path.exists(name + ".fails-once"):
        os.remove(name + ".fails-once")
        pytest.fail("it fails once")
    assert not os.path.exists(name + ".fails")

def test_ordinary():
    subprocess.run([sys.executable, "-c", "import time\\nwhile time.process_time() < 0.1: pass"])
"""
ALONE_TEST = "@pytest.mark.alone\n@pytest.mark.long\ndef test_alone(): pass\n"


def test_each_test_runs_once_in_ci_or_is_long_and_once_in_the_release_tier():
    names = ("slow", "smoke", "long", "lab", "programs")
    for values in product((False, True), repeat=len(names)):
        markers = dict(zip(names, values, strict=True))

        selected = {name: eval(suite.markers, {}, markers) for name, suite in SUITES.items()}

        assert selected["quick"] + selected["slow"] + markers["long"] == 1, markers
        assert selected["all"] + selected["lab"] == 1, markers


def test_batches_have_every_group_once_with_the_longest_first_and_those_alone_last():
    short = [Group(f"tests/unit/test_{number}.py") for number in range(BATCH_GROUPS_MAX + 1)]
    first, second = Group("tests/e2e/test_first.py"), Group("tests/e2e/test_second.py")
    alone = Group("tests/e2e/test_first.py", is_alone=True)
    times = Times(seconds={str(first): BATCH_S - 1, str(second): BATCH_S + 1, str(alone): 10 * BATCH_S})

    batches = make_batches([alone, *short, first, second], times)

    assert [len(batch.groups) for batch in batches] == [1, 1, BATCH_GROUPS_MAX, 1, 1]
    assert [batches[index].groups[0] for index in (0, 1, -1)] == [second, first, alone]
    assert {group for batch in batches for group in batch.groups} == {alone, *short, first, second}


@pytest.mark.parametrize(
    ("batch", "running", "idle_cores", "starts"),
    [
        (SHARED, 1, 0, True),
        (SHARED, 2, 0.1, False),
        (SHARED, 2, 0.5, True),
        (SHARED, 6, 2, False),
        (ALONE, 1, 2, False),
        (ALONE, 0, 0, True),
    ],
)
def test_another_batch_starts_only_if_there_is_room(batch, running, idle_cores, starts):
    assert may_start(batch, [SHARED] * running, 2, idle_cores, 3) == starts


def test_time_left_counts_batches_that_run_alone_in_full():
    assert time_left_s([(SHARED, 0)] * 4 + [(SHARED, 90), (ALONE, 0)], parallelism=2) == 150
    assert time_left_s([(SHARED, 10)], parallelism=2) == 50


def test_table_flags_only_a_directory_that_has_grown():
    measured = Times({"tests/grown": 200, "tests/small": 4, "tests/same": 110, "tests/new": 7})
    recorded = Times({"tests/grown": 100, "tests/small": 1, "tests/same": 100, "tests/not-run": 50})

    rows = [line.split() for line in cpu_table(measured, recorded).splitlines()[1:]]

    assert rows == [
        ["tests/grown", "200", "100", "grown"],
        ["tests/new", "7", "-"],
        ["tests/same", "110", "100"],
        ["tests/small", "4", "1"],
        ["total", "321", "201", "grown"],
    ]


class Project:
    def __init__(self, root):
        self.root = root
        self.progress = root / "build/tests/all/progress.json"
        self.write("pytest.ini", "[pytest]\nmarkers =\n alone\n long\n slow")
        self.write("tests/part/test_a.py", TESTS + ALONE_TEST)
        self.write("tests/part/test_b.py", TESTS)
        self.write("product/code.py", "")

    def write(self, name, text):
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(text)

    def commit(self):
        for words in (["init"], ["add", "product", "tests"], ["commit", "--message=Change"]):
            identity = ["-c", "user.name=Test", "-c", "user.email=test@example.com"]
            subprocess.run(["git", *identity, *words], cwd=self.root, check=True, capture_output=True)

    def run(self, *paths, suite="all"):
        """Return the result of a suite, and the tests that it has run."""
        return self.run_module("tests.tiers", suite, *paths)

    def run_module(self, *arguments):
        self.write("ran", "")
        env = {"PYTHONPATH": str(REPO), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_PLUGINS": "tests.tiers.results"}
        env["PATH"] = os.environ["PATH"]
        done = run([sys.executable, "-m", *arguments], env=env, cwd=self.root, timeout_s=60)
        return done, (self.root / "ran").read_text().split()


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path)


@pytest.mark.slow
def test_run_resumes_after_a_commit_and_starts_again_once_it_is_complete(project):
    project.commit()
    project.write("test_b_ordinary.fails", "")

    done, ran = project.run()

    assert done.status == 1
    assert ran == ["test_a_ordinary", "test_b_ordinary", "test_a_alone", "test_b_ordinary"]
    assert "FAILED tests/part/test_b.py::test_ordinary" in done.out.partition("CPU seconds")[2]
    assert re.search(r"1 of 3, +\d+ min, about +\d+ left", done.out)
    assert float(json.loads(project.progress.read_text())["passed"]["tests/part/test_a.py"].split()[2]) >= 0.1

    (project.root / "test_b_ordinary.fails").unlink()
    project.write("product/code.py", "is_fixed = True")
    project.commit()
    done, ran = project.run()

    assert done.status == 0
    assert ran == ["test_b_ordinary"]
    assert "have changed since the run began: product." in done.out
    assert "3 tests in" in done.out
    assert not project.progress.exists()


@pytest.mark.slow
def test_pass_no_longer_counts_after_a_later_failure_or_a_change_of_its_file(project):
    project.write("test_a_alone.crashes", "")
    done, _ = project.run()
    assert "FAILED tests/part/test_a.py (alone): pytest ended with status 0 after 0 tests" in done.out
    assert "the last to begin: tests/part/test_a.py::test_alone" in done.out
    project.write("test_b_ordinary.fails", "")
    assert project.run("tests/part/test_b.py")[1] == ["test_b_ordinary"] * 2
    project.write("tests/part/test_a.py", TESTS)

    done, ran = project.run()

    assert done.status == 1
    assert ran == ["test_a_ordinary", "test_b_ordinary", "test_b_ordinary"]


@pytest.mark.slow
@pytest.mark.parametrize(("suite", "status"), [("slow", 0), ("all", 1)])
def test_flaky_test_is_named_and_permits_a_merge_but_no_release(project, suite, status):
    project.write("tests/part/test_b.py", f"{TESTS}pytestmark = pytest.mark.slow\n")
    project.write("test_b_ordinary.fails-once", "")

    done, ran = project.run("tests/part/test_b.py", suite=suite)

    assert done.status == status
    assert ran == ["test_b_ordinary"] * 2
    assert "\nFLAKY tests/part/test_b.py::test_ordinary\n" in done.out
    logs = project.root / "build/tests" / suite
    assert "it fails once" in (logs / "tests-part-test_b.log").read_text()
    assert "1 passed" in (logs / "tests-part-test_b-repeated.log").read_text()


@pytest.mark.slow
def test_only_new_and_changed_end_to_end_tests_are_repeated(project):
    project.write("tests/e2e/test_old.py", f"{TESTS}def test_edited():\n    pass\n")
    project.commit()
    project.write("tests/e2e/test_old.py", f"{TESTS}def test_edited():\n    assert True\n")
    project.write("tests/e2e/test_new.py", TESTS + ALONE_TEST)
    project.write("tests/unit/test_unit.py", TESTS)
    project.write("test_new_alone.fails-once", "")

    done, ran = project.run_module("tests.tiers.repeat", "--base=HEAD", "--runs=2")

    assert sorted(ran) == sorted(["test_old_edited", "test_new_ordinary", "test_new_alone"] * 2)
    assert done.status == 1
    assert "FAILED tests/e2e/test_new.py::test_alone in 1 of 2 runs" in done.out
