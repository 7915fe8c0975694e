"""The play `upgrade` with `rostra_max_feature_level`: trying a release, going back, and finishing."""

import json
from pathlib import Path

import pytest

from rostra import __version__
from rostra.wire.feature_level import LEVEL
from tests.lab import hosts
from tests.support.lab.collection import Ansible, installed
from tests.support.lab.packages import released_wheelhouse
from tests.support.lab.site import TOKEN
from tests.support.processes import eventually
from tests.support.releases import LEVELS, PREVIOUS_LEVEL_VERSION

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(1800)]


def test_held_upgrade_is_rolled_back_and_then_finished(lab: hosts.Lab, wheelhouse: Path) -> None:
    installed(lab)
    groups = {}
    for group, name in (("rostra_servers", "s1"), ("rostra_agents", "c1")):
        lab.add(name)
        groups[group] = {"hosts": {name: {"ansible_host": lab.hosts[name].address}}}
    common = {"ansible_user": "root", "ansible_python_interpreter": "/usr/bin/python3", "rostra_offline_mesh": True}
    ansible = Ansible(lab, {"all": {"vars": common, "children": groups}})
    server = lab.hosts["s1"]
    old = released_wheelhouse(lab, PREVIOUS_LEVEL_VERSION)
    held = LEVELS[PREVIOUS_LEVEL_VERSION]

    def play(name: str, archive: Path, level: int, status: int = 0) -> str:
        done = ansible.play(name, "-e", f"rostra_wheelhouse={archive} rostra_max_feature_level={level}")
        assert done.returncode == status, done.stdout + done.stderr
        return done.stdout

    def running() -> tuple[str, int]:
        found = json.loads(server.said("rostra", "operator", "feature", "list", "-format=json", TOKEN))
        return found["Servers"][0]["Version"], found["Level"]

    play("site", old, 0)
    play("upgrade", wheelhouse, held)
    assert running() == (__version__, held)
    server.said("rostra", "kv", "put", TOKEN, "written", "while held")

    play("upgrade", old, held)
    assert running() == (PREVIOUS_LEVEL_VERSION, held)
    assert server.said("rostra", "kv", "get", TOKEN, "written").strip() == "while held"

    play("upgrade", wheelhouse, held)
    assert play("upgrade", wheelhouse, held).count("changed=0") == len(lab.hosts)
    play("upgrade", wheelhouse, 0)
    eventually("the feature level rises", lambda: running() == (__version__, LEVEL))
    assert "max_feature_level" not in lab.hosts["c1"].said("cat", "/etc/rostra.d/rostra.json")
    assert "never falls" in play("upgrade", old, held, status=2)
