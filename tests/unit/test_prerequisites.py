"""The Makefile checks Python and the programs before it installs anything, and says what to install."""

import os
import re
import shutil
import sys

import pytest

from tests.support.processes import REPO, run


def check(setup, *needs):
    """Run the check in a Python that the statement `setup` has changed."""
    script = REPO / "deploy/local/prerequisites.py"
    code = f"import os, runpy, sys; {setup}; runpy.run_path('{script}', run_name='__main__')"
    return run([sys.executable, "-c", code, *needs])


def make(*arguments, path=None):
    return run([shutil.which("make"), *arguments], cwd=REPO, env={"PATH": path or os.environ["PATH"]})


@pytest.mark.parametrize(
    ("setup", "remedy"),
    [
        ("sys.version_info = (3, 13, 9)", "`uv python install 3.14`"),
        ("sys.modules['ensurepip'] = None", f"install the package python3.{sys.version_info.minor}-venv"),
        ("sys.modules['_sqlite3'] = None", "libsqlite3-dev"),
        ("sys.platform = 'darwin'", "with Linux"),
        ("os.confstr = lambda _: 'glibc 2.28'", "glibc 2.31"),
        ("os.confstr = lambda _: None", "glibc 2.31"),
    ],
)
def test_unusable_python_or_system_gets_one_remedy(setup, remedy):
    done = check(setup, "envoy")

    assert done.status == 1
    _heading, problem = done.err.splitlines()
    assert remedy in problem


@pytest.mark.parametrize(("minor", "glibc", "is_advised"), [(15, 36, True), (15, 39, False), (14, 36, False)])
def test_newer_python_is_accepted_and_gets_advice_if_pip_fails(minor, glibc, is_advised):
    setup = f"sys.version_info = (3, {minor}, 0); os.confstr = lambda _: 'glibc 2.{glibc}'"

    assert check(setup, "envoy").status == 0
    assert ("install Rust" in check(setup, "--after-failure").err) is is_advised


def test_old_glibc_is_accepted_without_envoy():
    assert check("os.confstr = lambda _: 'glibc 2.28'").status == 0


def test_all_missing_programs_are_named_before_anything_is_installed(tmp_path):
    (tmp_path / "sed").symlink_to(shutil.which("sed"))

    done = make("release", f"BUILD_VENV={tmp_path}/venv", f"PYTHON={sys.executable}", path=str(tmp_path))

    assert done.status != 0
    assert "install the package dpkg" in done.err
    assert "install the package git" in done.err
    assert not (tmp_path / "venv").exists()


@pytest.mark.parametrize("python", ["/bin/true", "/removed/python"])
def test_environment_of_another_or_a_removed_python_is_refused(tmp_path, python):
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/python").symlink_to(python)

    done = make("same-python", f"VENV={tmp_path}", f"PYTHON={sys.executable}")

    assert done.status != 0
    assert "run `make clean` first" in done.err


@pytest.mark.parametrize(
    ("target", "chosen"), [(sys.executable, "python3.14"), ("/bin/false", "python3"), ("", "python3")]
)
def test_shipped_python_is_the_default_if_it_runs(tmp_path, target, chosen):
    """pyenv has a program for each of its versions, which fails unless that version is selected."""
    (tmp_path / "sed").symlink_to(shutil.which("sed"))
    if target:
        (tmp_path / "python3.14").symlink_to(target)
    without_environments = (f"VENV={tmp_path}/venv", f"FULL_VENV={tmp_path}/full")

    done = make(
        "--eval=show: ; $(info $(notdir $(PYTHON)))", "--silent", "show", *without_environments, path=str(tmp_path)
    )

    assert done.out.split() == [chosen]


def test_selection_of_tests_in_the_environment_reaches_the_recipes():
    command = ["make", "--silent", "--eval=show: ; @echo $$ONLY", "show"]

    done = run(command, cwd=REPO, env={"PATH": os.environ["PATH"], "ONLY": "tests/attack"})

    assert done.out.split() == ["tests/attack"]


def test_help_lists_every_target_that_the_manual_names():
    pages = [REPO / "README.md", REPO / "CONTRIBUTING.md", *REPO.glob("docs/**/*.md")]
    named = {target for page in pages for target in re.findall(r"(?:`|    )make ([a-z-]+)", page.read_text())}

    listed = set(re.findall(r"(?m)^  (\S+)", make("help").out))

    assert "wheelhouse" in named
    assert named <= listed
