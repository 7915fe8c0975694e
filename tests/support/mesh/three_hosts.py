"""Three hosts on one switch, each a network namespace."""

import os
import shutil
from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.support.isolation import own_network
from tests.support.network import NETWORK, Network
from tests.support.processes import run

HERE, NEAR, FAR = HOSTS = [f"r{os.getpid()}{name}" for name in ("here", "near", "far")]


@pytest.fixture
def network() -> Iterator[Network]:
    """This thread, and those that it starts, are at the switch meanwhile."""
    if os.geteuid() or not all(map(shutil.which, ("ip", "nft"))) or run(["unshare", "-n", "true"]).status:
        pytest.skip("needs root, network namespaces and nft")
    with own_network(), closing(Network(HOSTS)) as made:
        run(["ip", "addr", "add", f"{NETWORK}1/24", "dev", "br0"])
        yield made
