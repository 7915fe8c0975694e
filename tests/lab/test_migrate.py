"""A running Consul on the hosts is replaced by one play; whoever asks either of them is answered until it stops."""

import subprocess
import sys

import pytest

from tests.lab import hosts
from tests.lab.page import follow
from tests.support.lab.collection import Ansible
from tests.support.lab.consul import BESIDE, TOKEN, ansible
from tests.support.processes import REPO, eventually
from tests.support.real_consul import needs_consul

__all__ = ["ansible"]  # fixtures

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(1800), needs_consul]

#: On a host: fills Consul, asks both until stdin ends, and then compares what clients see of them.
USERS = """
import sys
from tests.support.migration.dataset import LISTS, clients, seed, seen
from tests.support.migration.sides import asking
consul, rostra = asking("127.0.0.1", 8500, sys.argv[1]), asking("127.0.0.1", 18500, sys.argv[2])
seed(consul)
with clients(consul, rostra):
    print("asking", flush=True)
    sys.stdin.read()
for path in LISTS:
    assert seen(rostra, path) == seen(consul, path), path
"""


def test_play_takes_over_from_consul_and_stops_it_on_request(ansible: Ansible) -> None:
    server, client = ansible.lab.hosts.values()
    here = ("-token-file=/etc/consul-token",)

    def consul(*words: str, host: hosts.Host = client) -> str:
        return host.said("consul", words[0], words[1], *here, *words[2:])

    eventually(
        "both are in Consul",
        lambda: "web" in consul("catalog", "services") and "db" in consul("catalog", "services"),
        40,
    )
    consul("kv", "put", "a/b", "kept")
    consul("intention", "create", "web", "db")
    (client.directory / "root/srv/db.hcl").write_text('Kind = "service-defaults" Name = "db" Protocol = "tcp"')
    consul("config", "write", "/srv/db.hcl")
    done = ansible.play("site")
    assert done.returncode == 0, done.stdout + done.stderr

    rehearsed = ansible.play("rehearse_migration")
    assert rehearsed.stdout.count("This host is ready") == 2, rehearsed.stdout

    management = server.said("cat", "/etc/rostra/management-token").strip()
    words = hosts.in_namespace(server.namespace, [sys.executable, "-c", USERS, TOKEN, management])
    with subprocess.Popen(words, cwd=REPO, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as users:
        assert users.stdout is not None
        assert users.stdout.readline() == b"asking\n"
        (said_by_play,) = follow(ansible, "Migrate from Consul")
    assert users.returncode == 0
    for port in (8600, 18600):
        said = client.said(
            "dig", "+short", "@127.0.0.1", "-p", str(port), "web.service.consul", "main.db.service.consul"
        )
        assert said.split() == [client.address, server.address], (port, said, said_by_play)
    again = ansible.play("migrate_from_consul")
    assert ansible.changed(again) == {name: (0, 0) for name in ansible.lab.hosts}, again.stdout

    refused = ansible.play("migrate_from_consul", "-e", "rostra_takes_over=true")
    assert "remove it and rostra_dns_port from the inventory" in refused.stdout, refused.stdout
    for name in BESIDE:
        del ansible.inventory["all"]["vars"][name]
    done = ansible.play("migrate_from_consul", "-e", "rostra_takes_over=true")
    assert done.returncode == 0, done.stdout + done.stderr
    for host in (server, client):
        assert host.call("systemctl", "is-active", "consul").stdout == "inactive\n"
        assert host.said("rostra", "kv", "get", *here, "a/b") == "kept\n"  # the token of before, at the port of before
        assert host.said("rostra", "intention", "check", *here, "web", "db") == "Allowed\n"
        assert "service-defaults/db" in host.said("rostra", "config", "list", *here)
        found = host.said("dig", "+short", "@127.0.0.1", "-p", "8600", "web.service.consul")
        assert found.strip() == client.address
    again = ansible.play("migrate_from_consul", "-e", "rostra_takes_over=true")
    assert ansible.changed(again) == {name: (0, 0) for name in ansible.lab.hosts}, again.stdout
