from dataclasses import replace
from pathlib import Path

import pytest

from rostra.agent.cluster.membership.node_settings import secrets
from rostra.agent.config import Config
from rostra.wire.errors import BadRequest

JOINS = ("10.1.2.3", "10.1.2.4")


def test_bootstrapping_server_needs_no_secret_although_it_knows_its_peers(tmp_path: Path) -> None:
    config = Config(server=True, data_dir=str(tmp_path), bind_addr="10.1.2.3", retry_join=JOINS)
    with pytest.raises(BadRequest, match="no cluster secret"):
        secrets(config)
    (own,) = secrets(replace(config, bootstrap=True))
    assert own.value


def test_development_agent_needs_a_secret_only_to_connect_to_others() -> None:
    config = Config(dev=True, server=True, bind_addr="10.1.2.3")
    assert secrets(config) != secrets(config)
    for connecting in (replace(config, retry_join=JOINS), replace(config, retry_join_wan=JOINS)):
        with pytest.raises(BadRequest, match="no cluster secret"):
            secrets(connecting)
