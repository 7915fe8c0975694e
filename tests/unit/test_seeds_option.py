"""The marker `seeds` and the option that replaces its seeds."""

import argparse
import subprocess
import sys

import pytest

from tests.support.processes import REPO
from tests.support.seeds import seed_range

EXAMPLE = """
import pytest

@pytest.mark.seeds(0, 1, long=[2])
def test_example(seed): ...
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "seeds"), [(["-m", "not long"], [0, 1]), (["-m", "long"], [2]), (["-m", "seeds", "--seeds=7-8"], [7, 8])]
)
def test_seeds_are_fixed_unless_the_option_replaces_them(tmp_path, flags, seeds):
    (tmp_path / "test_example.py").write_text(EXAMPLE)
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-p", "tests.support.seeds", "--co", "-q"]

    output = subprocess.check_output([*command, *flags, str(tmp_path)], cwd=REPO, text=True)

    listed = [line.rpartition("::")[2] for line in output.splitlines() if "::" in line]
    assert listed == [f"test_example[{seed}]" for seed in seeds]


def test_one_seed_is_a_range():
    assert seed_range("0") == range(1)


@pytest.mark.parametrize("text", ["", "9-3", "1:5", "-1"])
def test_invalid_range_is_refused(text):
    with pytest.raises(argparse.ArgumentTypeError, match="such as 100-199"):
        seed_range(text)
