"""A pytest plugin that gives a test a few fixed seeds, and others on request.

`@pytest.mark.seeds(0, 1, long=[2, 3])` runs a test once for each value of its argument `seed`. The seeds in `long`
belong to the release tier. `pytest -m seeds --seeds=100-199` runs all such tests with those seeds instead.
"""

import argparse
import re
from collections.abc import Iterable

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--seeds", type=seed_range, metavar="FIRST[-LAST]", help="seeds for the tests marked `seeds`")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if marker := metafunc.definition.get_closest_marker("seeds"):
        metafunc.parametrize("seed", metafunc.config.getoption("seeds") or _fixed(*marker.args, **marker.kwargs))


def seed_range(text: str) -> range:
    found = re.fullmatch(r"(\d+)(?:-(\d+))?", text)
    seeds = range(int(found[1]), int(found[2] or found[1]) + 1) if found else range(0)
    if not seeds:
        raise argparse.ArgumentTypeError(f"{text!r} is neither a seed nor a rising range such as 100-199")
    return seeds


def _fixed(*seeds: int, long: Iterable[int] = ()) -> list[object]:
    return [*seeds, *(pytest.param(seed, marks=pytest.mark.long) for seed in long)]
