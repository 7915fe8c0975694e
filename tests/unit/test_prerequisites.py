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
        ("sys.version_info = (3, 10, 0)", "install Python 3.11 to 3.14"),
        ("sys.version_info = (3, 15, 0)", "install Python 3.11 to 3.14"),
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
    ("default_version", "is_installed", "chosen"),
    [("3, 15", True, "python3.14"), ("3, 15", False, "python3"), ("3, 11", True, "python3")],
)
def test_default_python_is_replaced_only_if_it_is_too_new(tmp_path, default_version, is_installed, chosen):
    (tmp_path / "sed").symlink_to(shutil.which("sed"))
    code = f"import sys; sys.version_info = ({default_version}, 0); exec(sys.argv[2])"
    (tmp_path / "python3").write_text(f'#!/bin/sh\nexec {sys.executable} -c "{code}" -- "$2"\n')
    (tmp_path / "python3").chmod(0o755)
    if is_installed:
        (tmp_path / "python3.14").symlink_to(sys.executable)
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
