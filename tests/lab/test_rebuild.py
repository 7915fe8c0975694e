"""All three servers lose their disks, and the play rebuilds the cluster while its clients keep calling each other."""

import json
import stat
import time
from pathlib import Path
from typing import Any

import pytest

from rostra.runtime.storage.recovery_key import RecoveryKey
from tests.lab import hosts
from tests.support.lab.collection import Ansible, installed
from tests.support.lab.site import APPLICATION, REACH, SERVERS, SERVICES, TOKEN, under_load
from tests.support.processes import eventually

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(1800)]

CLIENTS = ("web-1", "api-1")
#: Joins after the snapshot.
LATE = "job-1"


def played(ansible: Ansible, name: str, *words: str) -> tuple[str, dict[str, tuple[int, int]]]:
    done = ansible.play(name, *words)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout, ansible.changed(done)


def untouched(host: hosts.Host) -> list[str]:
    """Return what would change if a client were restarted, reconfigured or joined again."""
    files = [f"/var/lib/rostra/{name}" for name in ("tls/node.key", "tls/issued.pem", "acl-tokens.json", "node-id")]
    return [
        host.said("systemctl", "show", "--property=InvocationID", "rostra", "rostra-proxies"),
        host.said("sha256sum", "/etc/rostra.d/rostra.json", *files),
    ]


def tokens(host: hosts.Host) -> set[str]:
    """Return the AccessorIDs, except for the servers' agent tokens, which a rebuild replaces."""
    listed = json.loads(host.said("rostra", "acl", "token", "list", "-format=json", TOKEN))
    of_servers = tuple(f"agent of {name}," for name in SERVERS)
    return {one["AccessorID"] for one in listed if not one["Description"].startswith(of_servers)}


def test_the_play_rebuilds_three_destroyed_servers(lab: hosts.Lab, wheelhouse: Path) -> None:
    # Given a cluster with a mesh and a snapshot, and a client that joined after it.
    installed(lab)
    host = {name: lab.add(name) for name in (*SERVERS, *CLIENTS, LATE)}
    about: dict[str, Any] = {name: {"ansible_host": one.address, "ansible_user": "root"} for name, one in host.items()}
    for name, service in {**SERVICES, LATE: {"name": "job", "port": 7000}}.items():
        about[name]["rostra_services"] = [service]
    common = {
        "rostra_wheelhouse": str(wheelhouse),
        "ansible_python_interpreter": "/usr/bin/python3",
        "rostra_intentions": [{"source": name, "destination": "api"} for name in ("web", "job")],
        "rostra_config": {"acl": {"token_secrets": "sealed"}},
    }
    groups = {"rostra_servers": SERVERS, "rostra_agents": (*CLIENTS, LATE)}
    children = {group: {"hosts": {name: about[name] for name in names}} for group, names in groups.items()}
    ansible = Ansible(lab, {"all": {"vars": common, "children": children}})
    said, _ = played(ansible, "site", "-v", f"--limit=all:!{LATE}")
    (key,) = lab.directory.glob("rostra-recovery-*.key")
    secret = key.read_text().strip()
    assert str(key) in said
    assert secret not in said
    assert stat.S_IMODE(key.stat().st_mode) == 0o600
    host["api-1"].said(*APPLICATION)
    eventually("web reaches api", lambda: host["web-1"].said(*REACH) == "200\n", 30)
    host["s1"].said("sh", "-ec", f"for n in $(seq 20); do rostra kv put {TOKEN} shop/$n value-$n; done")
    keys = host["s1"].said("rostra", "kv", "export", TOKEN)
    accessors = tokens(host["s1"])
    management = host["s1"].said("cat", "/etc/rostra/management-token").strip()
    played(ansible, "backup", "-e", "rostra_backup_fetch_to=./backups")
    (snapshot,) = (lab.directory / "backups").iterdir()
    played(ansible, "site", f"--limit=s1,{LATE}")
    host["s1"].said("rostra", "intention", "create", TOKEN, "-replace", "-deny", "job", "api")
    before = {name: untouched(host[name]) for name in (*CLIENTS, LATE)}
    files = ("-e", f"rostra_snapshot=./backups/{snapshot.name}", "-e", f"rostra_recovery_key=./{key.name}")
    assert "still have a cluster's data" in ansible.play("rebuild", *files).stdout

    # When all servers lose their disks.
    with under_load(host, {"web-1": (0, 0, 20)}, "api.service.consul") as load:
        for name in SERVERS:
            host[name].cut_power()
        for name in SERVERS:
            lab.replace_disk(host[name])
        eventually("Ansible reconnects", lambda: not any((lab.directory / "cp").iterdir()), 60)
        (lab.directory / "other.key").write_bytes(RecoveryKey.generate("another-cluster").line())
        refused = ansible.play("rebuild", *files[:2], "-e", "rostra_recovery_key=./other.key")
        assert "belongs to cluster another-cluster" in refused.stdout, refused.stdout
        preview, _ = played(ansible, "rebuild", *files, "-e", "rostra_rebuild_preview=yes", "--limit=all:!web-1")
        print(preview.partition("List the denies")[2][:1500])
        for text in ("job => api (api-1)", "job: its token", "`rostra recover report` (web-1)"):
            assert text in preview
        assert host["s1"].said("ls", "-A", "/var/lib/rostra") == ""
        assert "the rebuild would end denies" in ansible.play("rebuild", *files).stdout
        started = time.monotonic()
        said, changed = played(ansible, "rebuild", "-v", *files, "-e", "rostra_rebuild_force=yes")
        print(f"\nrebuild.yml: {time.monotonic() - started:.0f} s")
        _, changed_again = played(ansible, "rebuild", *files)

    # Then everything is back, and the clients have noticed nothing.
    print(f"calls: {load['web-1']['done']['call']} in {load['web-1']['took_s']:.0f} s")
    assert load["web-1"]["done"]["call"] > 0
    assert load["web-1"]["failed"]["call"] == []
    assert [changed[name] for name in CLIENTS] == [(0, 0), (0, 0)]
    assert set(changed_again.values()) == {(0, 0)}
    assert {name: untouched(host[name]) for name in before} == before
    assert secret not in said
    assert said.index("job => api (api-1)") < said.index("Write the server's data directory")
    for name in SERVERS:
        assert host[name].said("rostra", "kv", "export", f"-token={management}") == keys
        assert tokens(host[name]) > accessors
        assert host[name].call("grep", "-rqF", secret, "/etc", "/var", "/root").returncode != 0
    assert (
        len(json.loads(host["s3"].said("rostra", "operator", "autopilot", "state", "-format=json", TOKEN))["Voters"])
        == 3
    )
    assert host["s2"].said("rostra", "members", TOKEN).count(" alive ") == len(host)
    asked = ("dig", "+short", "@127.0.0.1", "-p", "8600")
    eventually(
        "job is back", lambda: host["web-1"].said(*asked, "job.service.consul").strip() == host[LATE].address, 30
    )
    eventually(
        "job-1 resolves", lambda: host[LATE].said(*asked, "api.service.consul").strip() == host["api-1"].address, 30
    )
