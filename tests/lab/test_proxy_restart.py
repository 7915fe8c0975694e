"""The plays keep the redirect through an upgrade, and restart after an update of libc."""

import pytest

from tests.lab import packaged
from tests.lab.packaged import findings, get, main_pid, served_connection, service
from tests.support.lab.builds import built
from tests.support.lab.collection import Ansible, installed, released_collection
from tests.support.lab.packages import released_wheelhouse
from tests.support.lab.plays import play
from tests.support.releases import VERSIONS

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(1800)]

WITH_PROXIES = ("restart", "-e", "rostra_restart_proxies=true")


@pytest.fixture(scope="module")
def host(lab):
    return lab.add("s1")


@pytest.fixture(scope="module")
def ansible(lab, host, wheelhouse):
    installed(lab, released_collection(VERSIONS[0]))
    variables = {
        "ansible_host": host.address,
        "ansible_user": "root",
        "rostra_wheelhouse": str(wheelhouse),
        "rostra_envoy_package": str(built("envoy-deb")),
        "rostra_services": [service("api", config={"engine": "envoy"}), service("web", {"api": 9191})],
        "rostra_intentions": [{"source": "web", "destination": "api"}],
        "rostra_upgrade_hold": 1,
        "rostra_drain_seconds": 1,
    }
    controller = Ansible(lab, {"rostra_servers": {"hosts": {host.name: variables}}})
    play(controller, "site", "-e", f"rostra_wheelhouse={released_wheelhouse(VERSIONS[0])}")
    installed(lab)
    packaged.start_application(host, "8080")
    return controller


def test_upgrade_keeps_the_redirect(ansible, host):
    redirect = "-proxy-uid=rostra -uid=daemon -proxy-inbound-port=21000 -confirm"
    host.said("rostra", "connect", "redirect-traffic", *redirect.split())
    served_connection(host, 9191).close()
    play(ansible, "upgrade")
    assert findings(host, "redirect") == [("healthy", "")]
    assert host.said("ls", "/etc/needrestart/conf.d") == "rostra.conf\n"


def test_failed_restart_of_the_proxies_stays_in_maintenance_mode_until_the_next_run(ansible, host):
    packaged.replace_libc(host)
    host.said("chmod", "-x", "/usr/lib/rostra-envoy/envoy")
    failed = ansible.play(*WITH_PROXIES, "-e", "rostra_upgrade_timeout=10")
    assert "maintenance mode is not ended" in failed.stdout, failed.stdout + failed.stderr
    assert "restarting the proxies" in host.said("rostra", "maint")

    host.said("chmod", "+x", "/usr/lib/rostra-envoy/envoy")
    play(ansible, "restart")
    assert host.said("rostra", "maint") == ""
    assert ansible.changed(play(ansible, *WITH_PROXIES)) == {"s1": (0, 0)}


def test_restart_after_an_update_closes_no_connection_unless_asked_to(ansible, host):
    with served_connection(host, 9191) as connection:
        packaged.replace_libc(host)
        assert "rostra-server was started before an update of libc.so.6" in play(ansible, "restart").stdout
        assert get(connection).status == 200

    host.said("rostra", "maint", "-enable", "-reason=new disk")
    play(ansible, *WITH_PROXIES)
    assert findings(host, "libraries") == [("healthy", "")]
    assert "new disk" in host.said("rostra", "maint")


def test_destroy_removes_the_redirect_and_the_exemption(ansible, host):
    play(ansible, "destroy", "-e", "rostra_destroy=all")
    assert main_pid(host, "rostra-redirect-15001") == "0"
    assert "redirect" not in host.said("nft", "list", "ruleset")
    assert host.said("find", "/etc", "-name", "rostra*", "-o", "-name", "needrestart") == ""
