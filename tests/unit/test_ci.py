"""CI notices every unlisted skip and every failed stage."""

import os
import re
import shutil
import sys
from pathlib import Path

import pytest

from tests.support.processes import REPO, Done, run

STAGES = ["install", "check", "demo", "test", "skipped", "slow", "wheel", "cost"]
SKIPPING_TESTS = """
import pytest

def test_listed(): pytest.skip("no IPv6")
def test_listed_with_another_message(): pytest.skip("no Nomad")
def test_unlisted(): pytest.skip("no IPv6")
@pytest.mark.skipif(True, reason="no Consul")
def test_marked(): pass
"""


def test_only_listed_skips_are_accepted(tmp_path: Path) -> None:
    (tmp_path / "test_a.py").write_text(SKIPPING_TESTS)
    (tmp_path / "test_b.py").write_text("import pytest\npytest.importorskip('no_such_module')")
    (tmp_path / "skips.toml").write_text(
        'skip = [{test = "test_a.py::test_listed", message = "no IPv6", reason = "x"}]'
    )
    env = {"PYTHONPATH": str(REPO), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "ROSTRA_ALLOWED_SKIPS": "skips.toml"}

    flags = ["-p", "tests.support.skips", "--continue-on-collection-errors"]
    done = run([sys.executable, "-m", "pytest", *flags], env=env, cwd=tmp_path)

    assert done.status == 1
    assert "2 failed, 1 skipped, 2 errors" in done.out
    assert "unexpected skip: no Consul" in done.out
    assert "unexpected skip: could not import 'no_such_module'" in done.out


def test_skipped_tests_and_modules_are_listed_for_another_run(tmp_path: Path) -> None:
    (tmp_path / "test_a.py").write_text("import pytest\ndef test_runs(): pass\ndef test_skips(): pytest.skip('no')")
    (tmp_path / "test_b.py").write_text("import pytest\npytest.importorskip('no_such_module')")
    env = {"PYTHONPATH": str(REPO), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    flags = ["-p", "tests.support.skips", "--list-skipped=build/skipped"]
    done = run([sys.executable, "-m", "pytest", *flags], env=env, cwd=tmp_path)

    assert done.status == 0
    assert (tmp_path / "build/skipped").read_text() == "test_b.py\ntest_a.py::test_skips\n"


def run_ci(checkout: Path, *stages: str, failing: str, output: str = "") -> Done:
    """Run `.ci/run` in a checkout whose commands only fail if they match the regular expression `failing`."""
    python_programs = (".venv-full/bin/python", ".venv-full/bin/pytest")
    for name in (".ci/install", ".ci/demo-of-wheel", ".ci/as-new-user", "bin/make", *python_programs):
        program = checkout / name
        program.parent.mkdir(parents=True, exist_ok=True)
        program.write_text(f'#!/bin/sh\necho {output}\n! echo {program.name} "$@" | grep -Ex "{failing}"\n')
        program.chmod(0o755)
    script = shutil.copy(REPO / ".ci/run", checkout / ".ci")
    return run(["bash", script, *stages], env={"PATH": f"{checkout}/bin:{os.environ['PATH']}"})


def summary(done: Done) -> dict[str, str]:
    return dict(re.findall(r"(\w+) +\d+ s  (\w+)", done.out.partition("== summary")[2]))


@pytest.mark.parametrize(
    ("failing", "failed"),
    [("", []), ("python .* slow", ["slow"]), ("as-new-user.*|demo.*", ["demo", "test", "wheel"])],
)
def test_all_stages_run_and_each_failure_is_reported(tmp_path: Path, failing: str, failed: list[str]) -> None:
    done = run_ci(tmp_path, failing=failing)

    assert summary(done) == {stage: "FAILED" if stage in failed else "ok" for stage in STAGES}
    assert done.status == (1 if failed else 0)


@pytest.mark.parametrize("stages", [(), ("install", "all")])
def test_failed_installation_ends_the_run(tmp_path: Path, stages: tuple[str, ...]) -> None:
    done = run_ci(tmp_path, *stages, failing="install.*")

    assert done.status == 1
    assert summary(done) == {"install": "FAILED"}


def test_one_stage_runs_alone(tmp_path: Path) -> None:
    done = run_ci(tmp_path, "slow", failing="as-new-user test")

    assert done.status == 0
    assert summary(done) == {"slow": "ok"}


def test_summary_names_flaky_tests(tmp_path: Path) -> None:
    done = run_ci(tmp_path, "slow", failing="", output="FLAKY test_a.py::test_b")

    assert done.status == 0
    assert "FLAKY test_a.py::test_b" in done.out.partition("== summary")[2]


def test_unknown_stage_is_refused(tmp_path: Path) -> None:
    done = run_ci(tmp_path, "test", "slwo", failing="")

    assert done.status == 2
    assert done.out == ""
    assert "there is no stage 'slwo'" in done.err


def test_workflow_runs_every_stage() -> None:
    (matrix,) = re.findall(r"stages: \[(.*)\]", (REPO / ".github/workflows/ci.yml").read_text())

    assert {"install", *re.findall(r"\w+", matrix)} == set(STAGES)
