"""The collection accepts the inventories that releases accepted, and gives each host the same configuration."""

import json

import pytest

from tests.replay.inventories import INVENTORIES, RECORDING, render
from tests.support.ansible import IS_HERE
from tests.support.processes import REPO

pytestmark = [pytest.mark.lab, pytest.mark.skipif(not IS_HERE, reason="no ansible-playbook: `make lab` installs it")]


@pytest.mark.parametrize("inventory", INVENTORIES, ids=lambda path: path.name)
def test_inventory_gives_the_node_names_and_configuration_of_each_release(inventory, tmp_path):
    recorded = json.loads(RECORDING.read_text())[inventory.name]

    hosts = render(REPO / "deploy/ansible", inventory, tmp_path)

    assert recorded
    for result in recorded:
        assert hosts == result["hosts"], result["releases"]
