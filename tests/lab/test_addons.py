"""The role adds Envoy and a cloud's SDK to a running host, from the archive or from packages."""

import pytest

from tests.lab import packaged
from tests.lab.packaged import served_connection, service
from tests.support.lab.builds import built
from tests.support.lab.collection import Ansible, installed
from tests.support.lab.packages import bundle_of
from tests.support.lab.plays import play

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(1800)]


@pytest.fixture(scope="module")
def archives(lab):
    """Return this checkout's archive with add-ons, and a later one."""
    installed(lab)
    archive = built("wheelhouse", "ENVOY=1", "CLOUDS=aws")
    return archive, bundle_of(lab, "9.9.9", base=archive)


def one_server(lab, name, **variables):
    host = lab.add(name)
    variables |= {"ansible_host": host.address, "ansible_user": "root"}
    return host, variables, Ansible(lab, {"rostra_servers": {"hosts": {name: variables}}})


def has_sdk(host, root):
    return host.call(f"{root}/bin/python", "-c", "import boto3").returncode == 0


def test_running_proxies_find_an_added_envoy(lab, archives):
    host, variables, ansible = one_server(lab, "a1", rostra_wheelhouse=str(archives[0]))
    play(ansible, "site")
    assert not has_sdk(host, "/opt/rostra/current")
    supervisor = packaged.main_pid(host, "rostra-proxies")
    packaged.start_application(host, "8080")

    variables["rostra_envoy"] = True
    variables["rostra_clouds"] = ["aws"]
    variables["rostra_services"] = [service("api", config={"engine": "envoy"}), service("web", {"api": 9191})]
    variables["rostra_intentions"] = [{"source": "web", "destination": "api"}]
    play(ansible, "site")

    served_connection(host, 9191).close()
    assert host.said("pgrep", "--full", "^envoy ")
    assert packaged.main_pid(host, "rostra-proxies") == supervisor
    assert has_sdk(host, "/opt/rostra/current")

    del variables["rostra_clouds"]
    refused = ansible.play("upgrade", "-e", f"rostra_wheelhouse={archives[1]}")
    assert "would remove the SDK of aws" in refused.stdout, refused.stdout + refused.stderr


def test_package_of_an_sdk_is_added_and_upgraded_with_rostra(lab, archives):
    first, later = (str(packaged.packages_of(archive)[-1]) for archive in archives)
    host, variables, ansible = one_server(lab, "p1", rostra_package=first)
    play(ansible, "site")
    assert not has_sdk(host, "/usr/lib/rostra")

    variables["rostra_clouds"] = ["aws"]
    play(ansible, "site")
    assert has_sdk(host, "/usr/lib/rostra")

    variables["rostra_package"] = later
    play(ansible, "upgrade")
    assert host.said("dpkg-query", "--show", "rostra-aws") == "rostra-aws\t9.9.9-1\n"
    assert has_sdk(host, "/usr/lib/rostra")
    assert ansible.changed(play(ansible, "site")) == {"p1": (0, 0)}
