"""`make sim-system` in CI, and the rules that keep its generator complete."""

import re

import pytest

from rostra.agent.api.routes import all_routes
from rostra.agent.config import SETTINGS
from tests.sim.system import automatic_actions
from tests.support.generated import requests, settings
from tests.support.modules import run_module
from tests.support.processes import REPO


def simulate(*arguments):
    return run_module("tests.sim.system", "--workers=1", "--no-shrink", *arguments)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.seeds(0)
def test_promises_hold(seed):
    assert simulate(f"--list={seed}") == 0


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.seeds(*range(1, 8))
def test_promises_hold_for_further_seeds(seed):
    assert simulate(f"--list={seed}") == 0


@pytest.mark.long
@pytest.mark.timeout(900)
def test_two_runs_of_a_seed_are_equal():
    assert simulate("--list=8", "--twice") == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments", ["--seeds=0", "--seed=1 --events=999", "--seeds=2 --events=1", "--seed=1 --first=7", "--known=("]
)
def test_options_that_would_check_nothing_are_refused(arguments):
    assert simulate(*arguments.split()) == 2


@pytest.mark.long
@pytest.mark.timeout(900)
def test_every_route_can_succeed():
    assert simulate("--every-route") == 0


def test_every_setting_has_values_or_a_reason():
    without_values = [key for key, values in settings.drawable().items() if not values]

    assert without_values == [], "add values or a reason to tests/support/generated/settings.py"


def test_values_and_reasons_name_settings_that_exist():
    keys = [setting.name for setting in SETTINGS.values()]

    assert settings.VALUES.keys() - settings.drawable().keys() == set()
    assert [pattern for pattern in settings.EXCLUDED if not any(re.fullmatch(pattern, key) for key in keys)] == []


def test_reasons_name_routes_that_exist():
    names = [requests.name_of(route) for route in all_routes()]

    assert [pattern for pattern in requests.EXCLUDED if not any(re.fullmatch(pattern, name) for name in names)] == []


def test_every_automatic_action_is_in_reach_or_has_a_reason():
    table = (REPO / "docs/reference/automatic-actions.md").read_text()
    skipped = "|".join(automatic_actions.SECTIONS_OUT_OF_REACH)
    sections = [part for part in table.split("\n| **")[1:] if not re.match(skipped, part)]
    cells = [line.split("|")[1] for section in sections for line in section.splitlines()[1:] if line.startswith("|")]
    rows = [re.sub(r"[\[●]|\]\(.*?\)", "", cell).strip() for cell in cells]
    known = [*automatic_actions.IN_REACH, *(row for rows in automatic_actions.OUT_OF_REACH.values() for row in rows)]

    assert [row for row in rows if not row.startswith(tuple(known))] == []
    assert [start for start in known if not any(row.startswith(start) for row in rows)] == []
