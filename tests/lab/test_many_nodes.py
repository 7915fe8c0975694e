"""One run with 50 forks enrols more nodes than the cluster holds join tokens. The server and its sshd are real."""

import json

import pytest

from tests.lab.stand_ins import stand_ins
from tests.support.lab.collection import Ansible, installed
from tests.support.lab.plays import play
from tests.support.lab.site import TOKEN

# Its forks use every core, and each batch must join before its tokens expire.
pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.alone, pytest.mark.timeout(3600)]

NODES = 300


def test_three_hundred_new_nodes_are_enrolled_in_one_run(lab, wheelhouse):
    installed(lab)
    server = lab.add("s1")
    agents = stand_ins(lab.directory, NODES, are_enrolled=False)
    agents["vars"]["rostra_services"] = [{"name": "web"}]
    servers = {"hosts": {"s1": {"ansible_host": server.address, "ansible_user": "root"}}}
    common = {"rostra_wheelhouse": str(wheelhouse), "ansible_python_interpreter": "/usr/bin/python3"}
    inventory = {"all": {"vars": common, "children": {"rostra_servers": servers, "rostra_agents": agents}}}

    play(Ansible(lab, inventory, timeout_s=1800), "site", "--forks=50")

    tokens = json.loads(server.said("rostra", "acl", "token", "list", "-format=json", TOKEN))
    of_agents = [token for token in tokens if token["Description"].startswith("agent of x")]
    assert len({token["Description"].partition(",")[0] for token in of_agents}) == NODES
    assert all(token["ServiceIdentities"] == [{"ServiceName": "web"}] for token in of_agents)
    assert json.loads(server.said("rostra", "join-token", "list", "-format=json", TOKEN)) == []
