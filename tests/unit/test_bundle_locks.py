"""The bundle's locks have what the tests run on. `make locks` renews them."""

import json
import re
import runpy
import tomllib

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.processes import REPO

LOCKS = REPO / "deploy/packages/locks"


def pins(file):
    found = re.findall(r"(?m)^([\w.-]+)==(\S+)", file.read_text())
    return {canonicalize_name(name): version for name, version in found}


@pytest.mark.parametrize("name", sorted(lock.stem for lock in LOCKS.glob("*.txt")))
def test_wheels_are_locked_at_the_versions_of_the_constraints(name):
    project = tomllib.loads((REPO / "pyproject.toml").read_text())["project"]
    required = project["dependencies"] if name == "rostra" else project["optional-dependencies"][name]
    locked = pins(LOCKS / f"{name}.txt")

    assert locked.items() - pins(REPO / "constraints.txt").items() == set(), "run `make locks`"
    assert {canonicalize_name(Requirement(one).name) for one in required} <= locked.keys(), "run `make locks`"


@pytest.mark.parametrize("architecture", ["x86_64", "aarch64"])
def test_locked_python_is_that_of_the_project_and_its_libraries_are_checked_for_advisories(architecture):
    locked = {one["name"]: one["version"] for one in json.loads((LOCKS / f"python-{architecture}.json").read_text())}

    assert locked["python"].rpartition(".")[0] == (REPO / ".python-version").read_text().strip(), "run `make locks`"
    assert locked.keys() - runpy.run_path(str(REPO / "deploy/advisories.py"))["REPOSITORIES"].keys() == {"libmpdec"}
