"""Three linked sites from one inventory: a primary, a secondary with a client agent, and an outbound-only site."""

import copy
import json
import re
from pathlib import Path

import pytest

from tests.lab import hosts
from tests.lab.page import follow
from tests.support.lab.collection import Ansible, installed
from tests.support.lab.packages import bundle_of
from tests.support.processes import NotYet, eventually

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(3600)]

SITES = {"dc1": ["s1"], "dc2": ["s2", "api-1"], "edge": ["s3"]}
SERVERS = {"dc1": "s1", "dc2": "s2", "edge": "s3"}
TOKEN_FILE = "/etc/rostra/management-token"
DIG = ("dig", "@127.0.0.1", "-p", "8600", "api.service.dc2.consul")


@pytest.fixture(scope="module")
def ansible(lab: hosts.Lab, wheelhouse: Path) -> Ansible:
    """Install the sites. The play's firewall makes `edge` refuse connections from the other sites."""
    installed(lab)
    groups: dict[str, dict[str, dict[str, object]]] = {
        site: {
            "vars": {"rostra_datacenter": site, "rostra_kv": {"site": site}},
            "hosts": {name: {"ansible_host": lab.add(name).address} for name in names},
        }
        for site, names in SITES.items()
    }
    groups["rostra_servers"] = {"hosts": {name: {} for name in SERVERS.values()}}
    groups["rostra_agents"] = {"hosts": {"api-1": {"rostra_services": [{"name": "api", "port": 9090}]}}}
    common = {
        "ansible_user": "root",
        "ansible_python_interpreter": "/usr/bin/python3",
        "rostra_wheelhouse": str(wheelhouse),
        "rostra_datacenters": list(SITES),
        "rostra_outbound_only_datacenters": ["edge"],
        "rostra_firewall": True,
        "rostra_intentions": [{"source": "web", "destination": "api"}],
    }
    found = Ansible(lab, {"all": {"vars": common, "children": groups}})
    output = _play(found, "site", "-v")
    assert lab.hosts["s1"].said("cat", TOKEN_FILE).strip() not in output
    return found


def test_one_run_links_all_sites_and_replicates_the_primary(ansible: Ansible) -> None:
    _assert_federated(ansible)
    for site in SITES:
        assert "Allowed" in _rostra(ansible, site, "intention check", "web", "api")
        assert _rostra(ansible, "dc1", "kv get", f"-datacenter={site}", "site").strip() == site
    assert "api" in _rostra(ansible, "edge", "catalog services", "-datacenter=dc2").split()
    assert "api" not in _rostra(ansible, "dc1", "catalog services").split()
    assert len(list(ansible.lab.directory.glob("rostra-recovery-*.key"))) == len(SITES)
    host = ansible.lab.hosts
    connect = f"import socket; socket.create_connection(('{host['s3'].address}', 8300), 5)"
    assert "ConnectionRefusedError" in host["s1"].call("python3", "-c", connect).stderr


def test_second_run_changes_nothing(ansible: Ansible) -> None:
    output, links, _ = follow(ansible, "Several sites")
    assert set(re.findall(r"changed=(\d+)", output.partition("PLAY RECAP")[2])) == {"0"}, output
    assert links.count("active") == 2
    assert "No problems found on 4 hosts" in _play(ansible, "doctor")


def test_plays_refuse_to_act_on_the_wrong_site(ansible: Ansible) -> None:
    unlisted = copy.deepcopy(ansible.inventory)
    del unlisted["all"]["vars"]["rostra_datacenters"]
    refused = [
        *((ansible, (play,), "--limit") for play in ("restore", "recover", "rebuild", "migrate_from_consul")),
        (ansible, ("scale", "-e", "rostra_operator_host=s2"), "s2 is not a server of dc1"),
        (ansible, ("rotate", "-e", "rostra_datacenter=dc1"), "use --limit instead of -e rostra_datacenter"),
        (Ansible(ansible.lab, unlisted), ("site", "--limit=dc2"), "list them in rostra_datacenters"),
    ]
    for runner, words, message in refused:
        done = runner.play(*words)
        assert done.returncode != 0, words
        assert message in done.stdout, done.stdout + done.stderr
        assert {changed for changed, _ in runner.changed(done).values()} == {0}, words


def test_each_site_is_backed_up_and_restored_from_its_own_snapshot(ansible: Ansible) -> None:
    _play(ansible, "backup", "-e", "rostra_backup_fetch_to=./backups")
    saved = {path.parent.name: path for path in ansible.lab.directory.glob("backups/*/*.snap")}
    assert set(saved) == set(SITES)
    for site in ("dc1", "dc2"):
        _rostra(ansible, site, "kv put", "later", "written")
    restore = ("restore", "--limit=dc2", "-e", "rostra_restore=yes", "-e")
    assert "is a snapshot of another datacenter" in ansible.play(*restore, f"rostra_snapshot={saved['dc1']}").stdout
    _play(ansible, *restore, f"rostra_snapshot={saved['dc2']}")
    assert "later" not in _rostra(ansible, "dc2", "kv get", "-keys", "")
    assert _rostra(ansible, "dc1", "kv get", "later").strip() == "written"
    _assert_federated(ansible)


def test_rotation_gives_all_sites_the_new_management_token(ansible: Ansible) -> None:
    before = ansible.lab.hosts["s1"].said("cat", TOKEN_FILE)
    _play(ansible, "rotate")
    (after,) = {ansible.lab.hosts[name].said("cat", TOKEN_FILE) for name in SERVERS.values()}
    assert after != before
    _assert_federated(ansible)


def test_scale_and_recover_leave_healthy_sites_unchanged(ansible: Ansible) -> None:
    for words in (("scale",), ("recover", "--limit=dc2")):
        output = _play(ansible, *words)
        assert set(re.findall(r"changed=(\d+)", output.partition("PLAY RECAP")[2])) == {"0"}, output


def test_upgrade_ends_with_the_primary(ansible: Ansible) -> None:
    newer = bundle_of(ansible.lab, "9.9.9")
    output = _play(ansible, "upgrade", "-e", f"rostra_wheelhouse={newer}")
    *secondaries, last = re.findall(r"Restart the server\] \*+\nchanged: \[(\S+)\]", output)
    assert sorted(secondaries) == ["s2", "s3"]
    assert last == "s1"
    _assert_federated(ansible)


def test_removed_agent_leaves_its_own_site(ansible: Ansible) -> None:
    _play(ansible, "destroy", "-e", "rostra_destroy=api-1")
    assert _rostra(ansible, "dc2", "members").count("alive") == 1
    tokens = json.loads(_rostra(ansible, "dc1", "acl token list", "-format=json"))
    of_dns = {one["Description"] for one in tokens if one["Description"].startswith("rostra-dns")}
    assert of_dns == {"rostra-dns on s2", "rostra-dns on s3"}


def _play(ansible: Ansible, name: str, *words: str) -> str:
    done = ansible.play(name, *words)
    assert done.returncode == 0, done.stdout[-6000:] + done.stderr
    return done.stdout


def _rostra(ansible: Ansible, site: str, command: str, *words: str) -> str:
    return ansible.lab.hosts[SERVERS[site]].said("rostra", *command.split(), f"-token-file={TOKEN_FILE}", *words)


def _assert_federated(ansible: Ansible) -> None:
    def active_links() -> dict[str, set[str]]:
        links = {site: json.loads(_rostra(ansible, site, "link list", "-format=json")) for site in SITES}
        return {site: {one["Name"] for one in links[site] if one["State"] == "active"} for site in SITES}

    def resolved() -> set[str]:
        return {host.said(*DIG, "+short").strip() for host in ansible.lab.hosts.values()}

    eventually("all links are active", lambda: active_links() == {site: SITES.keys() - {site} for site in SITES}, 30)
    try:
        eventually("all hosts resolve api in dc2", lambda: resolved() == {ansible.lab.hosts["api-1"].address}, 30)
    except NotYet:
        for name, host in ansible.lab.hosts.items():
            print(name, host.call(*DIG).stdout, host.call("journalctl", "-o", "cat", "-t", "rostra", "-n", "80").stdout)
        raise
