"""Every command of docs/operate/ansible.md on one cluster. Each test continues from the previous test's state."""

import json
import os
import shutil
import stat
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.lab import hosts
from tests.lab.page import follow
from tests.support.lab.collection import Ansible, installed
from tests.support.lab.plays import REACHED
from tests.support.processes import eventually

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(1800)]

TOKEN = "-token-file=/etc/rostra/management-token"
WEB: dict[str, Any] = {"name": "web", "port": 8080, "check": {"tcp": "127.0.0.1:8080", "interval": "1s"}}
#: Tasks at which a run is interrupted: during installation, bootstrap, joining, and provisioning of the hosts.
BREAKS = (
    "Copy the archive",
    "Configure this server to bootstrap a cluster",
    "Ask the servers to create join tokens",
    "Encrypt the secret for the receiving node",
)
#: Of Ansible and of systemd themselves; a host that was only asked for its uptime has them, too.
NOT_OURS = ("root/.ansible", "tmp/", "var/tmp/", "var/log/journal/", "run/")
#: What there was before the last change of users, which the tools of the system keep.
FORMER_USERS = {f"+ etc/{name}-" for name in ("passwd", "group", "shadow", "gshadow")}
#: What Debian's daily timers write if they happen to fire during a test.
APT_TIMERS = ("var/backups/apt.", "var/cache/apt/", "var/lib/apt/daily_lock")


def _is_same(path: Path, former: Path) -> bool:
    if path.is_dir() or path.is_symlink() or not path.is_file():
        return path.is_dir() and former.is_dir()
    return former.is_file() and path.read_bytes() == former.read_bytes()


def traces(host: hosts.Host, tree: Path) -> dict[str, set[str]]:
    """`tree` is what the host was made of. All by which one can tell what was done to a host."""
    upper = host.directory / "upper"
    files = {
        f"{'-' if stat.S_ISCHR(path.lstat().st_mode) else '+'} {path.relative_to(upper)}"
        for path in upper.rglob("*")
        if not _is_same(path, tree / path.relative_to(upper))
    }
    units = host.said("systemctl", "list-units", "--all", "--plain", "--no-legend", "--type=service,timer,socket,path")
    processes = host.said("ps", "-eo", "user:32,args").splitlines()
    return {
        "files": {file for file in files if not file[2:].startswith(NOT_OURS + APT_TIMERS)} - FORMER_USERS,
        "users": set(host.said("cat", "/etc/passwd", "/etc/group", "/etc/shadow", "/etc/gshadow").splitlines()),
        "units": {line.split()[0] for line in units.splitlines() if "@" not in line.split()[0]},
        "rules": set(host.said("nft", "list", "ruleset").splitlines()),
        "processes": {line for line in processes if "rostra" in line},
    }


@pytest.fixture(scope="module")
def ansible(lab: hosts.Lab, wheelhouse: Path) -> Ansible:
    installed(lab)
    for name in ("s1", "s2", "s3", "s4", "web-1"):
        lab.add(name)
    every = {name: {"ansible_host": host.address, "ansible_user": "root"} for name, host in lab.hosts.items()}
    common = {
        "rostra_wheelhouse": os.path.relpath(wheelhouse, lab.directory),
        "ansible_python_interpreter": "/usr/bin/python3",
        "rostra_firewall": True,
    }
    found = Ansible(lab, {"all": {"vars": common, "hosts": every}})
    in_groups(found, "s1 s2 s3", "web-1")
    return found


@pytest.fixture(scope="module")
def bare(ansible: Ansible) -> dict[str, dict[str, set[str]]]:
    """The hosts as they were before."""
    return {name: traces(host, ansible.lab.tree) for name, host in ansible.lab.hosts.items()}


def in_groups(ansible: Ansible, servers: str, agents: str) -> None:
    ansible.inventory["all"]["children"] = {
        group: {"hosts": {name: {} for name in names.split()}}
        for group, names in (("rostra_servers", servers), ("rostra_agents", agents))
    }


def changes(ansible: Ansible, name: str, *words: str) -> int:
    done = ansible.play(name, *words)
    assert done.returncode == 0, done.stdout + done.stderr
    return sum(changed for changed, _ in ansible.changed(done).values())


def voters(host: hosts.Host) -> list[str]:
    listed = host.said("rostra", "operator", "raft", "list-peers", TOKEN).splitlines()[1:]
    return sorted(line.split()[0] for line in listed if line.split()[4] == "true")


def test_bare_hosts_get_a_cluster_a_service_and_an_intention(ansible: Ansible, bare: object) -> None:
    for task in BREAKS:  # each run resumes from the state that the interrupted one left
        ansible.break_off("site", task)
    *_, members = follow(ansible, "Install")
    assert members.count(" alive ") == 4
    assert ansible.lab.hosts["s1"].said("rostra", "join-token", "list", "-format=json", TOKEN).strip() == "[]"
    port_scan = [sys.executable, "-c", REACHED, ansible.lab.hosts["s1"].address]
    assert hosts.run(*hosts.in_namespace(ansible.lab.controller, port_scan)) == "[22]\n"

    web = ansible.lab.hosts["web-1"]
    web.said("systemd-run", "--unit=web", "python3", "-m", "http.server", "8080", "--bind", "127.0.0.1")
    ansible.inventory["all"]["hosts"]["web-1"]["rostra_services"] = [WEB]
    *_, services, found = follow(ansible, "The first service")
    assert "web" in services.split()
    assert found.strip() in ("", web.address)  # its check may not have run yet
    s3 = ansible.lab.hosts["s3"]
    asked = ("dig", "+short", "@127.0.0.1", "-p", "8600", "web.service.consul")
    eventually("every host finds it", lambda: s3.said(*asked).strip() == web.address, 20)

    ansible.inventory["all"]["vars"]["rostra_intentions"] = [{"source": "web", "destination": "db"}]
    *_, decision = follow(ansible, "The first intention")
    assert decision == "Allowed\n"
    *_, state = follow(ansible, "Upgrade")
    assert "Healthy:                      true" in state or '"Healthy": true' in state, state


def test_a_restore_brings_back_what_was_backed_up(ansible: Ansible) -> None:
    s1 = ansible.lab.hosts["s1"]
    s2 = ansible.lab.hosts["s2"]
    s1.said("rostra", "kv", "put", TOKEN, "kept", "as it was")
    assert len(list(follow(ansible, "Back up"))) == 2
    (copy,) = (ansible.lab.directory / "backups").iterdir()
    assert copy.stat().st_mode & 0o777 == 0o600
    s1.said("rostra", "kv", "put", TOKEN, "kept", "changed")

    steps = follow(ansible, "Restore")
    preview = next(steps)
    assert "kept" in preview
    assert "Nothing was restored" in preview
    assert s2.said("rostra", "kv", "get", TOKEN, "kept") == "changed\n"
    next(steps)
    assert s2.said("rostra", "kv", "get", TOKEN, "kept") == "as it was\n"


def test_cluster_recovers_from_one_server_of_three(ansible: Ansible) -> None:
    host = ansible.lab.hosts
    host["s1"].said("rostra", "kv", "put", TOKEN, "last", "word")
    for name in ("s1", "s2", "s3"):
        host[name].cut_power()
    for name in ("s2", "s3"):
        shutil.rmtree(host[name].directory / "root/var/lib/rostra")
    for name in ("s1", "s2", "s3"):
        host[name].boot()

    (said,) = follow(ansible, "Recover from quorum loss")
    assert "The cluster continues from s1" in said
    assert "s2, s3 may have" in said
    assert voters(host["s3"]) == ["s1", "s2", "s3"]
    assert host["s3"].said("rostra", "kv", "get", TOKEN, "last") == "word\n"
    members = ("rostra", "members", TOKEN)
    eventually("the agent is there", lambda: host["s1"].said(*members).count(" alive ") == 4, 30)
    assert changes(ansible, "recover") == 0


def test_the_first_server_is_replaced_while_it_is_off(ansible: Ansible) -> None:
    host = ansible.lab.hosts
    in_groups(ansible, "s1 s2 s3", "web-1 s4")
    assert changes(ansible, "site", "--check", "--limit=s1,s4") > 0
    assert not (host["s4"].directory / "root/var/lib/rostra").exists()
    host["s1"].cut_power()
    in_groups(ansible, "s2 s3 s4", "web-1")
    list(follow(ansible, "Replace a lost server"))
    assert voters(host["s4"]) == ["s2", "s3", "s4"]
    assert host["s4"].said("rostra", "kv", "get", TOKEN, "last") == "word\n"
    assert changes(ansible, "scale") == 0

    shutil.rmtree(host["s1"].directory / "root/var/lib/rostra")  # it comes back with an empty disk, in another's place
    host["s1"].boot()
    # The one that is to go leads, and its firewall does not know s1.
    host["s3"].said("rostra", "operator", "raft", "transfer-leader", TOKEN, "-id=s3")
    in_groups(ansible, "s1 s2 s4", "web-1")
    list(follow(ansible, "Replace a lost server"))
    assert voters(host["s4"]) == ["s1", "s2", "s4"]
    assert ansible.play("destroy", "-e", "rostra_destroy=s3").returncode == 0


def test_timer_saves_snapshots_and_proxies_can_be_replaced(ansible: Ansible) -> None:
    play = ansible.lab.directory / "roles.yml"
    roles = ["rostra.rostra.rostra_backup", "rostra.rostra.rostra_proxy"]
    play.write_text(json.dumps([{"hosts": "rostra_servers", "gather_facts": False, "roles": roles}]))
    assert changes(ansible, str(play)) > 0
    servers = [ansible.lab.hosts[name] for name in ("s1", "s2", "s4")]

    def saved() -> int:
        return sum(server.said("ls", "/var/backups/rostra").count(".snap") for server in servers)

    before = saved()
    for server in servers:
        server.said("systemctl", "is-active", "rostra-backup.timer")
        server.said("systemctl", "start", "rostra-backup.service")
        assert "rostra-secret" not in server.said("ls", "/run")
    assert saved() > before


def test_all_tokens_and_certificates_are_rotated(ansible: Ansible) -> None:
    host = ansible.lab.hosts

    def secrets(name: str) -> list[str]:
        files = ("/var/lib/rostra/acl-tokens.json", "/var/lib/rostra/tls/issued.pem")
        management = () if name == "web-1" else ("/etc/rostra/management-token", "/etc/rostra/backup-token")
        return [host[name].said("cat", file) for file in (*files, *management)]

    names = ("s1", "s2", "s4", "web-1")
    before = {name: secrets(name) for name in names}
    list(follow(ansible, "Rotate"))
    for name in names:
        assert not set(secrets(name)) & set(before[name]), name
    assert len(json.loads(host["s1"].said("rostra", "connect", "ca", "status", TOKEN, "-format=json"))["Roots"]) == 2
    former = ("-token", before["s1"][2].strip())
    assert "ACL not found" in host["s1"].call("rostra", "kv", "get", *former, "last").stderr
    assert host["s4"].said("rostra", "kv", "get", TOKEN, "last") == "word\n"


def test_dns_answers_are_explained(ansible: Ansible) -> None:
    web = ansible.lab.hosts["web-1"]
    web.call("systemctl", "stop", "web")
    asked = ("dig", "+short", "@127.0.0.1", "-p", "8600", "web.service.consul")
    eventually("its check fails", lambda: web.said(*asked) == "", 20)
    *_, dns, service = follow(ansible, "Debug DNS")
    assert "critical" in dns, dns
    assert "critical" in service, service


def test_destroy_leaves_only_the_backups(ansible: Ansible, bare: dict[str, dict[str, set[str]]]) -> None:
    host = ansible.lab.hosts
    refused = ansible.play("destroy")
    assert refused.returncode != 0
    assert "Name the hosts to remove Rostra from" in refused.stdout

    backups = {name: traces(host[name], ansible.lab.tree)["files"] for name in bare}
    backups = {name: {file for file in files if "var/backups/rostra/" in file} for name, files in backups.items()}
    assert any(backups.values())

    steps = follow(ansible, "Remove")
    next(steps)
    assert "web-1" not in host["s1"].said("rostra", "members", TOKEN)
    assert voters(host["s1"]) == ["s1", "s2", "s4"]
    next(steps)
    for name, before in bare.items():
        after = traces(host[name], ansible.lab.tree)
        if backups[name]:
            assert backups[name] <= after["files"]
            assert host[name].said("find", "/var/backups/rostra", "!", "-user", "root") == ""
            after["files"] -= {"+ var/backups/rostra", *backups[name]}
        assert not {kind: after[kind] ^ before[kind] for kind in before if after[kind] != before[kind]}, name
