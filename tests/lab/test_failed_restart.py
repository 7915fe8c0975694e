"""`upgrade` rolls a host back only if its new version has failed, and the previous one can still read its data."""

import pytest

from rostra.wire.feature_level import LEVEL
from tests.support.lab.collection import Ansible, installed
from tests.support.lab.packages import bundle_of
from tests.support.lab.plays import play
from tests.support.lab.site import TOKEN
from tests.support.processes import eventually

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(1800)]


@pytest.fixture(scope="module")
def host(lab):
    return lab.add("s1")


@pytest.fixture(scope="module")
def ansible(lab, host, wheelhouse):
    installed(lab)
    variables = {"ansible_host": host.address, "ansible_user": "root", "rostra_wheelhouse": str(wheelhouse)}
    controller = Ansible(lab, {"rostra_servers": {"hosts": {host.name: variables | {"rostra_upgrade_hold": 1}}}})
    play(controller, "site")
    return controller


def before_each_start(host, command):
    file = host.directory / "root/etc/systemd/system/rostra.service.d/test.conf"
    file.parent.mkdir(exist_ok=True)
    file.write_text(f"[Service]\nExecStartPre={command}\n")
    host.said("systemctl", "daemon-reload")


def test_agent_that_starts_after_the_limit_for_lock_holders_is_not_rolled_back(ansible, host):
    before_each_start(host, "sleep 15")
    done = play(ansible, "upgrade", "-e", f"rostra_wheelhouse={bundle_of(ansible.lab, '9.9.9')}")
    assert "\nchanged: [s1]" in done.stdout.partition("Wait for a slow agent")[2].partition("TASK")[0], done.stdout
    assert host.said("readlink", "/opt/rostra/proven") == "9.9.9-1\n"


@pytest.mark.parametrize(("version", "level", "kept"), [("9.9.10", LEVEL, False), ("9.9.11", LEVEL + 1, True)])
def test_server_whose_agent_fails_is_rolled_back_unless_the_level_rose(ansible, host, version, level, kept):
    before_each_start(host, f"test ! /opt/rostra/current -ef /opt/rostra/{version}-1")
    failed = ansible.play("upgrade", "-e", f"rostra_wheelhouse={bundle_of(ansible.lab, version, level=level)}")
    assert ("It cannot be rolled back" if kept else "s1 was rolled back") in failed.stdout, failed.stdout
    assert (host.said("readlink", "/opt/rostra/current") == f"{version}-1\n") is kept

    before_each_start(host, "true")
    host.said("systemctl", "start", "rostra")
    eventually("the cluster works", lambda: host.said("rostra", "kv", "put", TOKEN, "a", "b"), 30)
