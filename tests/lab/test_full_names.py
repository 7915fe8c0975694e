"""A company's fleet: full host names, systemd-resolved with DNSSEC, and a backup that is handed on."""

import json

import pytest

from rostra import __version__
from tests.lab import packaged
from tests.support.lab.collection import Ansible, installed
from tests.support.lab.packages import bundle_of
from tests.support.lab.plays import play
from tests.support.lab.site import TOKEN
from tests.support.processes import eventually

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(2400)]

#: Both have the same short name.
SERVER = "web1.ams.example.test"
CLIENT = "web1.fra.example.test"
NEW_REVISION = 99
ANCHORS = "journalctl -u systemd-resolved -o cat | grep '^Negative trust anchors:' | tail -n 1"


@pytest.fixture(scope="module")
def ansible(lab, wheelhouse):
    installed(lab)
    groups = {
        group: {"hosts": {name: {"ansible_host": lab.add(name).address, "rostra_services": services}}}
        for group, name, services in (
            ("rostra_servers", SERVER, []),
            ("rostra_agents", CLIENT, [{"name": "web", "port": 80}]),
        )
    }
    common = {
        "ansible_user": "root",
        "ansible_python_interpreter": "/usr/bin/python3",
        "rostra_wheelhouse": str(wheelhouse),
        "rostra_node_name": "{{ inventory_hostname }}",
        "rostra_upgrade_hold": 1,
    }
    controller = Ansible(lab, {"all": {"vars": common, "children": groups}}, timeout_s=900)
    play(controller, "site")
    return controller


def play_role(ansible, hosts, role, **variables):
    file = ansible.lab.directory / f"{role}.yml"
    file.write_text(json.dumps([{"hosts": hosts, "gather_facts": False, "roles": [f"rostra.rostra.{role}"]}]))
    return play(ansible, str(file), "-e", json.dumps(variables))


def finds(host, name):
    return host.call("getent", "ahostsv4", name).stdout.partition(" ")[0]


def test_validating_resolver_finds_services_before_and_after_an_upgrade(ansible, wheelhouse):
    server, client = ansible.lab.hosts.values()
    client.install("systemd-resolved")
    client.said(
        "sh",
        "-ec",
        "mkdir -p /etc/systemd/resolved.conf.d; printf '[Resolve]\\nDNSSEC=yes\\nFallbackDNS=\\n'"
        " > /etc/systemd/resolved.conf.d/company.conf; rm -f /etc/resolv.conf;"
        " echo nameserver 127.0.0.53 > /etc/resolv.conf; systemctl restart systemd-resolved",
    )
    built_in = set(eventually("it logs its anchors", lambda: client.said("sh", "-c", ANCHORS).split()))

    play_role(ansible, CLIENT, "rostra_dns")

    assert "Global: yes" in client.said("resolvectl", "dnssec")
    assert finds(client, "web.service.consul") == client.address
    assert finds(client, f"{SERVER}.node.consul") == server.address
    assert set(client.said("sh", "-c", ANCHORS).split()) >= {*built_in, "consul"}

    play(
        ansible,
        "upgrade",
        "-e",
        f"rostra_wheelhouse={bundle_of(ansible.lab, __version__, revision=NEW_REVISION, base=wheelhouse)}",
    )

    for host in (server, client):
        program = host.said("readlink", f"/proc/{packaged.main_pid(host, 'rostra')}/exe")
        assert program == f"/opt/rostra/{__version__}-{NEW_REVISION}/bin/python\n"
    client.said("resolvectl", "flush-caches")
    eventually("the service is still found", lambda: finds(client, "web.service.consul") == client.address)


def test_backup_timer_runs_the_command_and_reports_its_failure(ansible):
    server = ansible.lab.hosts[SERVER]
    command = """cd /var/backups/rostra && test -e up && cat > "$ROSTRA_SNAPSHOT_NAME.$(printf '%s' copy)\""""
    play_role(ansible, SERVER, "rostra_backup", rostra_backup_command=command)

    assert server.call("systemctl", "start", "rostra-backup.service").returncode

    assert server.said("systemctl", "show", "--value", "-p", "ActiveState", "rostra-backup.service") == "failed\n"
    assert "-after-save exited with status 1" in server.call("rostra", "doctor", TOKEN).stdout
    server.said("touch", "/var/backups/rostra/up")
    server.said("systemctl", "start", "rostra-backup.service")
    assert "-after-save" not in server.call("rostra", "doctor", TOKEN).stdout
    server.said("sh", "-ec", "rostra snapshot inspect /var/backups/rostra/*.snap.copy")
