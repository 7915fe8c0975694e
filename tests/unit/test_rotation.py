"""The shares of the `nightly` tests cover all of them, and `make test-all` resumes."""

import shutil
import subprocess
import sys
from xml.etree import ElementTree

import pytest

from tests.rotation.__main__ import measured_durations
from tests.rotation.full_run import result_file, run_steps
from tests.rotation.revision import revision
from tests.rotation.shares import SHARE_S, Shares, recorded_durations
from tests.support.processes import REPO, run

TESTS = """
import pytest

def test_always(): pass
@pytest.mark.nightly
@pytest.mark.parametrize("case", range(4))
def test_in_turn(case): pass
"""
SHORT_FORM = """
@pytest.mark.replaced_by("test_recorded.py")
def test_short_form(): pass
"""
RUN_THREE_SHARES = """
import pytest
from tests.rotation import shares

shares.recorded_durations = lambda: dict.fromkeys(["test_recorded.py", "removed", "renamed"], shares.SHARE_S)
for number in range(4):
    pytest.main([f"--share={number}", f"--junitxml={number}.xml"], [shares])
"""


def test_each_nightly_test_is_in_one_share_even_without_a_recorded_duration(tmp_path):
    (tmp_path / "tests/rotation").mkdir(parents=True)
    for name in ("test_recorded.py", "test_new.py", "tests/rotation/test_independent.py"):
        (tmp_path / name).write_text(TESTS)
    env = {"PYTHONPATH": str(REPO), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    done = run([sys.executable, "-c", RUN_THREE_SHARES], env=env, cwd=tmp_path)

    reports = [tmp_path / f"{number}.xml" for number in range(3)]
    cases = [case for report in reports for case in ElementTree.parse(report).iter("testcase")]
    in_turn = [(case.get("classname"), case.get("name")) for case in cases if case.get("name") != "test_always"]
    assert len(in_turn) == len(set(in_turn)) == 3 * 4
    assert len(cases) - len(in_turn) == 3 * len(reports)
    assert sorted(group for report in reports for group in measured_durations(report)) == [
        "test_new.py",
        "test_recorded.py",
        *(f"tests/rotation/test_independent.py::test_in_turn[{case}]" for case in range(4)),
    ]
    assert "there is no share 3" in done.err


def test_short_form_is_omitted_only_in_the_share_of_its_replacement(tmp_path):
    (tmp_path / "test_recorded.py").write_text(TESTS + SHORT_FORM)
    env = {"PYTHONPATH": str(REPO), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    run([sys.executable, "-c", RUN_THREE_SHARES], env=env, cwd=tmp_path)

    reports = [(tmp_path / f"{number}.xml").read_text() for number in range(3)]
    ran = sorted(("test_in_turn" in report, "test_short_form" in report) for report in reports)
    assert ran == [(False, True), (False, True), (True, False)]


def test_only_a_share_of_one_group_exceeds_the_limit():
    durations_s = {**recorded_durations(), "huge": 2 * SHARE_S}
    shares = Shares(durations_s)

    for number in range(len(shares)):
        share_s = [seconds for group, seconds in durations_s.items() if shares.number_of(group) == number]
        assert len(share_s) == 1 or 0 < sum(share_s) <= SHARE_S


def test_commits_reach_every_share():
    shares = Shares(recorded_durations())

    assert {shares.number_of(f"{commit:040x}") for commit in range(2000)} == set(range(len(shares)))


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_revision_is_the_commit_of_a_clone_and_follows_the_files_of_an_export(tmp_path):
    git = ["git", "-C", tmp_path, "-c", "user.name=a", "-c", "user.email=a@example.com", "-c", "commit.gpgsign=false"]
    subprocess.check_call([*git, "init", "--quiet"])
    subprocess.check_call([*git, "commit", "--quiet", "--allow-empty", "--message=first"])
    export = tmp_path / "export"
    (export / "src/rostra/dns").mkdir(parents=True)
    before = revision(export)

    (export / "src/rostra/dns/name.py").write_text("changed")

    assert revision(tmp_path) == run([*git, "rev-parse", "HEAD"]).out.strip()
    assert revision(export) == revision(export) != before


def test_full_run_repeats_only_the_steps_that_failed_or_skipped_a_test(tmp_path):
    steps = {
        "fails": ["false"],
        "skips": ["sh", "-c", 'echo "<a><skipped/></a>" >"$0"', result_file(tmp_path, "skips", "xml")],
        "passes once": ["mkdir", tmp_path / "once"],
    }
    assert run_steps(steps, tmp_path) == ["fails", "skips"]

    steps["fails"] = ["true"]

    assert run_steps(steps, tmp_path) == ["skips"]
