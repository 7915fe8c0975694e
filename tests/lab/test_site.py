"""A cluster with ACLs and mesh services, built from bare hosts and one inventory."""

import copy
import json
import re
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from tests.lab import hosts
from tests.lab.page import follow
from tests.support.lab.builds import built
from tests.support.lab.collection import Ansible, installed
from tests.support.lab.packages import bundle_of
from tests.support.lab.site import APPLICATION, REACH, SERVERS, SERVICES, TOKEN, under_load
from tests.support.processes import Timed, eventually
from tests.support.traffic import example

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(3600)]

AGENTS = ("web-1", "api-1", "job-1")


@pytest.fixture(scope="module")
def bare(lab: hosts.Lab, wheelhouse: Path) -> Ansible:
    installed(lab)
    for name in (*SERVERS, *AGENTS):
        lab.add(name)
    about: dict[str, dict[str, object]] = {
        name: {"ansible_host": host.address, "ansible_user": "root"} for name, host in lab.hosts.items()
    }
    for name, service in SERVICES.items():
        about[name]["rostra_services"] = [service]
    common = {
        "rostra_wheelhouse": str(wheelhouse),
        "ansible_python_interpreter": "/usr/bin/python3",
        "rostra_intentions": [{"source": "web", "destination": "api"}],
        "rostra_policies": {"web-keys": {"key_prefix": {"web/": {"policy": "write"}}}},
        "rostra_config_entries": [{"Kind": "service-resolver", "Name": "api", "ConnectTimeout": "7s"}],
        "rostra_kv": {"web/colour": "blue"},
    }
    groups = {"rostra_servers": SERVERS, "rostra_agents": AGENTS}
    children = {group: {"hosts": {name: about[name] for name in names}} for group, names in groups.items()}
    return Ansible(lab, {"all": {"vars": common, "children": children}})


@pytest.fixture(scope="module")
def ansible(bare: Ansible) -> Ansible:
    """The cluster runs. Each test but the first begins here, and so can run alone."""
    checked = bare.play("site", "--check", "--diff")
    assert checked.returncode == 0, checked.stdout + checked.stderr
    started = time.monotonic()
    done = bare.play("site", "-v")
    print(f"\nsite.yml on {len(bare.lab.hosts)} bare hosts: {time.monotonic() - started:.0f} s")
    assert done.returncode == 0, done.stdout + done.stderr
    host = bare.lab.hosts
    (management,) = {host[name].said("cat", "/etc/rostra/management-token").strip() for name in SERVERS}
    assert management not in done.stdout
    host["api-1"].said(*APPLICATION)
    eventually("the cluster is whole", lambda: _is_whole(host), 30)
    return bare


def test_errors_in_the_inventory_are_reported_once_before_any_change(bare: Ansible) -> None:
    def refusal(ansible: Ansible, **variables: Any) -> str:
        done = ansible.play("site", "-e", json.dumps(variables))
        assert done.returncode != 0
        assert {changed for changed, _ in bare.changed(done).values()} == {0}
        (message,) = re.findall(r"(?m)^fatal: .*", done.stdout)
        return message

    wrong = {"rostra_node_name": "same", "rostra_bind_address": "10.0.0.1", "rostra_token_file": "/etc/token"}
    even = copy.deepcopy(bare.inventory)
    even["all"]["children"]["rostra_servers"]["hosts"]["job-1"] = {}
    entry = {"Kind": "service-intentions", "Name": "API"}
    said = refusal(Ansible(bare.lab, even), rostra_config_entries=[entry], **wrong)
    for problem in (
        "hosts have same",
        "hosts have 10.0.0.1",
        "has 4 hosts",
        "access to /etc and",
        "intentions for API",
    ):
        assert said.count(problem) == 1, said
    assert "rostra_services[0] must be a mapping" in refusal(bare, rostra_services="web")
    assert "gone-1.2.3.tar.gz is not on the controller" in refusal(bare, rostra_wheelhouse="gone-1.2.3.tar.gz")
    full = bare.play("site", "--limit=s1", "-e", "rostra_least_free_mb=1000000000")
    assert "but needs 1000000000 (rostra_least_free_mb)" in full.stdout, full.stdout


def test_bare_hosts_become_a_cluster_with_acls_and_a_mesh(ansible: Ansible) -> None:
    host = ansible.lab.hosts
    eventually("it is closed", lambda: "Permission denied" in host["web-1"].call("rostra", "kv", "put", "a").stderr)
    eventually("it has the entry", lambda: "service-resolver/api" in host["s3"].said("rostra", "config", "list", TOKEN))
    for unit in ("rostra.service", "rostra-server.service", "rostra-proxies.service"):
        overall = host["s1"].said("systemd-analyze", "security", "--no-pager", unit).splitlines()[-1]
        assert float(overall.split(":")[1].split()[0]) <= 2.0, overall

    started = time.monotonic()
    again = ansible.play("site")
    print(f"again: {time.monotonic() - started:.0f} s")
    assert again.returncode == 0, again.stdout + again.stderr
    assert ansible.changed(again) == {name: (0, 0) for name in host}, again.stdout


@pytest.mark.long
def test_foreign_data_directory_and_invalid_extra_file_are_reported(ansible: Ansible) -> None:
    job = ansible.lab.hosts["job-1"]
    trust = job.directory / "root/var/lib/rostra/tls/trust.json"
    faulty = job.directory / "root/etc/rostra.d/own.hcl"
    ours = trust.read_text()
    trust.write_text(json.dumps(json.loads(ours) | {"anchors_pem": ["the CA of another cluster"]}))
    refused = ansible.play("site", "--limit=s1,job-1")
    trust.write_text(ours)
    assert "job-1: /var/lib/rostra belongs to a different cluster than s1" in refused.stdout, refused.stdout

    faulty.write_text("log_levle = 1")
    refused = ansible.play("site", "--limit=job-1")
    faulty.unlink()
    assert refused.returncode == 2, refused.stdout
    assert "own.hcl:1" in refused.stdout, refused.stdout


def _versions(ansible: Ansible) -> set[str]:
    return {host.said("readlink", "/opt/rostra/current").strip() for host in ansible.lab.hosts.values()}


#: Writes, DNS questions and calls through the mesh that the applications of a host make in a second.
LOAD = {"s1": (50, 125, 0), "s2": (50, 125, 0), "s3": (50, 125, 0), "web-1": (50, 125, 100)}


def _is_whole(host: dict[str, hosts.Host]) -> bool:
    """All hosts are members, the servers are healthy, the state is there, and web reaches api."""
    assert host["s2"].said("rostra", "members", TOKEN).count(" alive ") == len(host)
    assert json.loads(host["s2"].said("rostra", "operator", "autopilot", "state", "-format=json", TOKEN))["Healthy"]
    assert all(host[name].said("rostra", "kv", "get", TOKEN, "web/colour") == "blue\n" for name in SERVERS)
    return host["web-1"].said(*REACH) == "200\n"


@pytest.mark.long
def test_cluster_recovers_from_a_power_cut(ansible: Ansible) -> None:
    host = ansible.lab.hosts
    for names in ([*SERVERS], *([name] for name in host), [*host]):
        host["s1"].said("rostra", "kv", "put", TOKEN, "last", f"before {names}")
        for name in names:
            host[name].cut_power()
        began = time.monotonic()
        with ThreadPoolExecutor() as at_once:
            list(at_once.map(lambda name: host[name].boot(), names))
        if "api-1" in names:
            host["api-1"].said(*APPLICATION)
        eventually(f"all is back after {names}", lambda: _is_whole(host), 20 - time.monotonic() + began)
        print(f"\n{', '.join(names)} cut off from power: all is back after {time.monotonic() - began:.0f} s")
        assert host["s3"].said("rostra", "kv", "get", TOKEN, "last") == f"before {names}\n"


def _half_a_minute_passes() -> None:
    until = time.monotonic() + 30
    eventually("it has passed", lambda: time.monotonic() > until, 31)


@pytest.mark.long
def test_host_recovers_from_a_30_second_pause(ansible: Ansible) -> None:
    host = ansible.lab.hosts
    for name in ("s2", "web-1"):
        host[name].stand_still(True)
        _half_a_minute_passes()
        host[name].stand_still(False)
        with Timed() as thawed:
            eventually(f"all is back after {name}", lambda: _is_whole(host), 20)
        print(f"\n{name} stood still for 30 s: all is back after {thawed.s:.0f} s")


@pytest.mark.alone  # beside other labs, the restart takes longer than the servers wait
def test_a_service_stays_while_its_agent_is_restarted(ansible: Ansible) -> None:
    host = ansible.lab.hosts
    dig_s1 = ("dig", "+short", "@127.0.0.1", "-p", "8600", "s1.node.consul")
    slow = host["api-1"].directory / "root/etc/systemd/system/rostra.service.d/slow.conf"
    slow.parent.mkdir(exist_ok=True)
    slow.write_text("[Service]\nExecStartPre=sleep 4\n")  # as on a busy host: longer than a node may be silent
    host["api-1"].said("systemctl", "daemon-reload")
    dig_api = (*dig_s1[:-1], "api.service.consul")
    away_s = 0.0
    eventually("all find it", lambda: all(host[name].said(*dig_api) for name in ("s1", "web-1")), 20)
    with under_load(host, {"s1": (0, 50, 0), "web-1": (0, 50, 20)}, "api.service.consul") as loads:
        for _ in range(2):
            with Timed() as restart:
                host["api-1"].said("systemctl", "restart", "rostra")
            away_s = max(away_s, restart.s)
            slow.unlink(missing_ok=True)
            host["api-1"].said("systemctl", "daemon-reload")
            eventually("its agent answers", lambda: host["api-1"].said(*dig_s1) != "", 20)
    if away_s > 15:
        pytest.skip(f"a restart takes {away_s:.0f} s on this machine: about as long as servers wait for it")
    assert {name: load["failed"] for name, load in loads.items()} == {
        name: {"write": [], "question": [], "call": []} for name in loads
    }


@pytest.mark.long
def test_partitioned_host_keeps_calling_through_a_rotation(ansible: Ansible) -> None:
    host = ansible.lab.hosts

    def status() -> Any:
        return json.loads(host["s1"].said("rostra", "connect", "ca", "status", "-format=json", TOKEN))

    def waits_for_web_alone() -> bool:
        return [(one["Node"], "reach" in one["Why"]) for one in status()["Stragglers"]] == [("web-1", True)]

    servers = ", ".join(host[name].address for name in SERVERS)
    cut = f"chain input {{ type filter hook input priority 0; ip saddr {{ {servers} }} drop; }}"
    with under_load(host, {"web-1": (0, 0, 50)}, "-") as loads:
        host["web-1"].said("nft", f"table ip cut {{ {cut}; }}")
        try:
            host["s1"].said("rostra", "connect", "ca", "rotate", "-detach", TOKEN)
            eventually("it is named", waits_for_web_alone, 60, 1)
            host["web-1"].said("systemctl", "kill", "--signal=KILL", "rostra")
            assert status()["Step"] == "distributing"
        finally:
            host["web-1"].said("nft", "delete table ip cut")
        eventually("all have new leaves", lambda: status()["Step"] == "retiring", 120, 1)
        host["s1"].said("rostra", "connect", "ca", "rotate", "-finish", TOKEN)
        eventually("all is as before", lambda: _is_whole(host), 20)
    assert loads["web-1"]["failed"]["call"] == []
    assert loads["web-1"]["done"]["call"] > 0


@pytest.mark.long
@pytest.mark.alone  # beside other labs, a restart takes longer than the clients wait
def test_upgrade_rolls_host_by_host(ansible: Ansible) -> None:
    host = ansible.lab.hosts
    (former,) = _versions(ansible)
    newer = bundle_of(ansible.lab, "9.9.9")
    with under_load(host, LOAD, "api.service.consul") as loads:
        started = time.monotonic()
        done = ansible.play("upgrade", "-e", f"rostra_wheelhouse={newer}")
        took_s = time.monotonic() - started
    assert done.returncode == 0, done.stdout + done.stderr
    assert _versions(ansible) == {"9.9.9-1"} != {former}
    assert "/opt/rostra/9.9.9-1/bin/python -P -m rostra.connect_proxy" in host["web-1"].said("ps", "-ewwo", "args")
    acknowledged = {key: when for load in loads.values() for key, when in load["acknowledged"].items()}
    times = sorted(acknowledged.values())
    gap_s = max(later - earlier for earlier, later in pairwise(times))
    rates = {
        what: f"{sum(load['done'][what] / load['took_s'] for load in loads.values()):.0f}/s"
        for what in ("write", "question", "call")
    }
    print(f"\nupgrade.yml: {took_s:.0f} s under {rates}; longest time without an acknowledged write: {gap_s:.2f} s")
    kept = host["s1"].said("rostra", "kv", "get", TOKEN, "-recurse", "load/")
    assert acknowledged.keys() - {line.partition(":")[0] for line in kept.splitlines()} == set()
    assert {name: load["failed"] for name, load in loads.items()} == {
        name: {"write": [], "question": [], "call": []} for name in loads
    }
    assert host["s1"].said("rostra", "version").startswith("Rostra v9.9.9\n")
    examined = ansible.play("doctor")  # it names a host that runs another version than it has, too
    assert examined.returncode == 0, examined.stdout


@pytest.mark.long
def test_version_that_does_not_start_is_rolled_back_at_the_first_host(ansible: Ansible) -> None:
    host = ansible.lab.hosts
    (version,) = _versions(ansible)
    for each in host.values():  # a version that is installed, and cannot start
        each.said("sh", "-c", "mkdir -p /opt/rostra/0.0.1/bin && touch /opt/rostra/0.0.1/complete")
        each.said("sh", "-c", "printf '#!/bin/sh\\necho I am broken; exit 1\\n' > /opt/rostra/0.0.1/bin/rostra")
        each.said("ln", "-s", "/usr/bin/python3", "/opt/rostra/0.0.1/bin/python")
        each.said("chmod", "755", "/opt/rostra/0.0.1/bin/rostra")
    failed = ansible.play("upgrade", "-e", "rostra_version=0.0.1")
    assert failed.returncode != 0
    assert f"was rolled back to {version}, and the upgrade has stopped" in failed.stdout, failed.stdout
    assert "I am broken" in failed.stdout
    assert [name for name, (_, bad) in ansible.changed(failed).items() if bad] in (["s1"], ["s2"], ["s3"])
    assert _versions(ansible) == {version}
    eventually("all is as before", lambda: _is_whole(host), 20)


@pytest.mark.long
def test_version_that_fails_a_check_is_rolled_back_with_its_configuration(ansible: Ansible) -> None:
    api = ansible.lab.hosts["api-1"]
    before = api.said("cat", "/etc/rostra.d/rostra.json")
    (version,) = _versions(ansible)
    broken = SERVICES["api-1"] | {"check": {"http": "http://127.0.0.1:1/", "interval": "1s"}}
    given = {"rostra_version": "9.9.10", "rostra_services": [broken], "rostra_upgrade_timeout": 3}
    failed = ansible.play("upgrade", "--limit=api-1", "-e", json.dumps(given))
    assert f"api-1 was rolled back to {version}" in failed.stdout, failed.stdout
    assert "these checks of api-1 do not pass: service:api" in failed.stdout
    assert api.said("cat", "/etc/rostra.d/rostra.json") == before
    eventually("all is as before", lambda: _is_whole(ansible.lab.hosts), 20)


#: The statuses of 200 requests for a file that only v2 has.
ASK_OFTEN = """
import http.client
connection = http.client.HTTPConnection("127.0.0.1", 9191)
def ask():
    connection.request("GET", "/passwd")
    answer = connection.getresponse()
    return answer.read() and answer.status
print(*sorted({ask() for _ in range(200)}))
"""


@pytest.mark.long
def test_a_canary_is_shifted_and_rolled_back(ansible: Ansible) -> None:
    host = ansible.lab.hosts
    every = ansible.inventory["all"]
    package = built("envoy-deb")
    about = every["children"]["rostra_agents"]["hosts"]
    for name, version in (("api-1", "v1"), ("job-1", "v2")):
        about[name]["rostra_services"] = [SERVICES["api-1"] | {"meta": {"version": version}}]
    about["job-1"]["rostra_services"] += [{"name": "exit", "kind": "terminating-gateway", "port": 8443}]
    for name in AGENTS:
        about[name]["rostra_envoy_package"] = str(package)
    outside = {"Kind": "terminating-gateway", "Name": "exit", "Services": [{"Name": "billing"}]}
    every["vars"]["rostra_config_entries"] = [*example("Begin"), outside]
    host["job-1"].said(*APPLICATION, "--directory=/etc")

    def answers(wanted: str) -> None:
        eventually(wanted, lambda: host["web-1"].said("python3", "-c", ASK_OFTEN).strip() == wanted, 30, 1)

    said = follow(ansible, "The first canary")
    next(said)
    answers("404")
    assert next(said) == "api: 90% v1, 10% v2\n"
    answers("200 404")
    assert "callers on 1 host" in next(said)
    host["web-1"].said("systemctl", "reload", "rostra-proxies")
    eventually("Envoy has a successor", lambda: "epoch=1" in host["web-1"].said("journalctl", "-u", "rostra-proxies"))
    next(said)
    answers("404")
    secret = f"-token={host['s1'].said('cat', '/etc/rostra/management-token').strip()}"
    eventually("the gateway runs", lambda: "current" in host["job-1"].said("rostra", "proxy", "status", "exit", secret))
    eventually("doctor finds Envoy well", lambda: host["web-1"].said("rostra", "doctor"), 20)
    assert host["web-1"].said("journalctl", "-u", "rostra-proxies").rpartition("epoch=")[2][0] == "1"
    assert set(ansible.changed(ansible.play("site", "--limit=s1,job-1")).values()) == {(0, 0)}
