"""Hosts of a cluster with ACLs boot while all servers are gone, as docs/operate/outage.md describes.

`web` and `job` call `db` through the built-in proxy, and `api` through Envoy. Both destinations run on two hosts.
"""

import json
import shutil
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import consul
import pytest

from tests.lab import hosts
from tests.support.lab.builds import built
from tests.support.lab.collection import Ansible, installed
from tests.support.processes import REPO, Timed, eventually

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(3600)]

SERVERS = ("s1", "s2", "s3")
BACKENDS = ("app-1", "app-2")
CLIENTS = ("web-1", *BACKENDS)
TOKEN = "-token-file=/etc/rostra/management-token"
UPSTREAM_PORTS = {"web": {"db": 9191, "api": 9192}, "job": {"db": 9193, "api": 9194}}
#: The services of `consul_application.py`, by host.
CONSUL_APPLICATIONS = {"web-1": "shop", "app-1": "stock"}
SETTINGS = {
    "config/shop/port": "7001",
    "config/shop/peer": "stock",
    "config/shop/upstreams": "127.0.0.1:9191 127.0.0.1:9192",
    "config/stock/port": "7002",
    "config/stock/peer": "shop",
}
USE_RESOLVED = """
ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf
systemctl reload dbus
systemctl restart systemd-resolved
resolvectl dns
"""
#: Rostra starts Envoy with an empty environment, so a wrapper sets its clock.
ENVOY_WRAPPER = '#!/bin/bash\n{clock} exec -a envoy /usr/lib/rostra-envoy/envoy "$@"\n'
APPLICATION = """
[Service]
ExecStart=python3 -m http.server 9090 --bind 127.0.0.1 --directory /etc
StandardError=null
[Install]
WantedBy=multi-user.target
"""
#: Prints the outcomes of 20 calls to a port: the name of the host that responded, an HTTP status, or "closed".
CALLS = """
import http.client, sys
for _ in range(20):
    try:
        connection = http.client.HTTPConnection("127.0.0.1", int(sys.argv[1]), timeout=30)
        connection.request("GET", "/hostname")
        response = connection.getresponse()
        print(response.read().decode() if response.status == 200 else response.status)
    except ConnectionError:
        print("closed")
"""


class Site:
    """The hosts, whose Rostra processes and Envoys share a clock that only moves forward."""

    def __init__(self, ansible: Ansible) -> None:
        self.ansible = ansible
        self.hosts = ansible.lab.hosts
        self.caller = self.hosts["web-1"]
        self._ahead_hours = 0

    def reboot(self, *names: str, after_hours: int = 0) -> None:
        """Cut the power of all hosts, servers first, and boot the named ones."""
        for host in self.hosts.values():
            host.cut_power()
        self._ahead_hours += after_hours
        for name in names if self._ahead_hours else ():
            self._set_clock(self.hosts[name].directory / "root")
        with ThreadPoolExecutor(len(names)) as pool:
            list(pool.map(lambda name: self.hosts[name].boot(), names))

    def calls(self, source: str) -> dict[str, set[str]]:
        ports = UPSTREAM_PORTS[source]
        return {name: set(self.caller.said("python3", "-c", CALLS, str(ports[name])).split()) for name in ports}

    def wait_for_calls(self, source: str, *outcomes: str) -> None:
        def have_these_outcomes() -> bool:
            assert self.calls(source) == {"db": set(outcomes), "api": set(outcomes)}
            return True

        eventually(f"the calls of {source} end at {outcomes}", have_these_outcomes, 20, 0.2)

    def is_job_denied(self) -> bool:
        outcomes = self.calls("job")
        print(f"the calls of job end at {outcomes}")
        return outcomes["db"] == {"closed"} and outcomes["api"] <= {"403", "503"}  # 503: denied as a connection

    def set_intentions_of_job(self, action: str) -> None:
        for destination in UPSTREAM_PORTS["job"]:
            self.hosts["s1"].said("rostra", "intention", "create", TOKEN, "-replace", action, "job", destination)

    def resolved(self) -> set[str]:
        """Return the hosts that the caller's resolver finds for `api`."""
        found = self.caller.call("getent", "hosts", "api.service.consul").stdout.split()
        return {name for name, host in self.hosts.items() if host.address in found}

    def doctor(self) -> str:
        with Timed() as took:
            report = self.caller.call("env", *self._clock(), "rostra", "doctor").stdout
        print(f"doctor took {took.s:.1f} s:\n{report}")
        return report

    def agent_age_s(self) -> float:
        started_us = self.caller.said("systemctl", "show", "-P", "ExecMainStartTimestampMonotonic", "rostra")
        return time.monotonic() - int(started_us) / 1e6

    def _set_clock(self, root: Path) -> None:
        clock = " ".join(self._clock())
        (root / "opt/envoy").write_text(ENVOY_WRAPPER.format(clock=clock))
        (root / "opt/envoy").chmod(0o755)
        for unit in ("rostra", "rostra-server", "rostra-proxies"):
            drop_in = root / f"etc/systemd/system/{unit}.service.d/clock.conf"
            drop_in.parent.mkdir(exist_ok=True)
            drop_in.write_text(f"[Service]\nEnvironment={clock} ROSTRA_ENVOY=/opt/envoy\n")

    def _clock(self) -> list[str]:
        return ["LD_PRELOAD=/opt/clock.so", f"CLOCK_AHEAD_S={self._ahead_hours * 3600}"] if self._ahead_hours else []


@pytest.fixture(scope="module")
def deployed(lab: hosts.Lab, wheelhouse: Path) -> Site:
    installed(lab)
    envoy = built("envoy-deb")
    about: dict[str, dict[str, Any]] = {}
    for name in (*SERVERS, *CLIENTS):
        host = lab.add(name)
        about[name] = {"ansible_host": host.address}
        clock = host.directory / "root/opt/clock.so"
        hosts.run("cc", "-std=gnu2x", "-shared", "-fPIC", "-o", str(clock), str(REPO / "tests/support/other_clock.c"))
    check = {"http": "http://127.0.0.1:9090/hostname", "interval": "1s"}
    for name in BACKENDS:
        (lab.hosts[name].directory / "root/etc/systemd/system/app.service").write_text(APPLICATION)
        about[name]["rostra_services"] = [_service(each, {}) | {"check": check} for each in ("db", "api")]
    for name in CONSUL_APPLICATIONS:
        lab.hosts[name].install("python3-requests")
        shutil.copytree(Path(consul.__file__).parent, lab.hosts[name].directory / "root/opt/consul")
        shutil.copy(REPO / "tests/lab/consul_application.py", lab.hosts[name].directory / "root/opt")
    lab.hosts["web-1"].install("systemd-resolved")
    lab.hosts["web-1"].said("sh", "-ec", USE_RESOLVED)
    about["web-1"]["rostra_dns_state"] = "present"
    about["web-1"]["rostra_services"] = [_service(name, ports) for name, ports in UPSTREAM_PORTS.items()]
    common = {
        "ansible_user": "root",
        "ansible_python_interpreter": "/usr/bin/python3",
        "rostra_wheelhouse": str(wheelhouse),
        "rostra_offline_key_prefixes": ["config/"],
        "rostra_kv": SETTINGS,
        "rostra_policies": {"settings": 'key_prefix "config/" { policy = "read" }'},
        "rostra_leaf_cert_ttl": "120h",
        "rostra_intentions": [{"source": "web", "destination": name} for name in ("db", "api")],
        "rostra_config_entries": [{"Kind": "service-defaults", "Name": "api", "Protocol": "http"}],
    }
    groups = {
        "rostra_servers": {"hosts": {name: about[name] for name in SERVERS}},
        "rostra_agents": {"hosts": {name: about[name] | {"rostra_envoy_package": str(envoy)} for name in CLIENTS}},
    }
    ansible = Ansible(lab, {"all": {"vars": common, "children": groups}})
    done = ansible.play("site")
    assert done.returncode == 0, done.stdout + done.stderr
    return Site(ansible)


def _service(name: str, upstream_ports: dict[str, int]) -> dict[str, Any]:
    upstreams = [{"destination_name": each, "local_bind_port": port} for each, port in upstream_ports.items()]
    return {"name": name, "port": 9090, "connect": {"sidecar_service": {"proxy": {"upstreams": upstreams}}}}


@pytest.fixture
def site(deployed: Site) -> Iterator[Site]:
    """Provide the site, and print the clients' logs afterwards. Every test begins with a reboot."""
    yield deployed
    for name in CLIENTS:
        journal = deployed.hosts[name].directory / "root/var/log/journal"
        print(hosts.run("journalctl", f"--directory={journal}", "--lines=30", "--identifier=rostra"))


def _run_cluster_and_deny_job(site: Site, after_hours: int = 0) -> None:
    site.reboot(*SERVERS, *CLIENTS, after_hours=after_hours)
    for name in BACKENDS:
        site.hosts[name].said("systemctl", "enable", "--now", "app")
    eventually("there is a leader", lambda: site.hosts["s1"].said("rostra", "kv", "put", TOKEN, "probe"), 30)
    for name in BACKENDS:
        site.hosts[name].call("rostra", "intention", "unblock", "job", "*")  # a failed test may have left this block
    site.set_intentions_of_job("-allow")
    site.wait_for_calls("web", *BACKENDS)
    site.wait_for_calls("job", *BACKENDS)
    eventually("the resolver finds both", lambda: site.resolved() == set(BACKENDS))
    site.set_intentions_of_job("-deny")
    eventually("job is denied", site.is_job_denied)


def _check_that_clients_serve(site: Site) -> None:
    """Check the rebooted clients, and print how long they took. The target is 10 s."""
    eventually("the resolver finds both", lambda: site.resolved() == set(BACKENDS))
    print(f"\nthe resolver answers {site.agent_age_s():.1f} s after the agent's start")
    eventually("all calls pass", lambda: all(found <= set(BACKENDS) for found in site.calls("web").values()))
    print(f"calls pass {site.agent_age_s():.1f} s after the agent's start")
    site.wait_for_calls("web", *BACKENDS)  # Envoy ejects a host that boots later for 30 s
    assert site.is_job_denied()
    assert "the mesh can go on without servers for" in site.doctor()


def _start_applications(site: Site, tokens: dict[str, str]) -> None:
    for host, name in CONSUL_APPLICATIONS.items():
        unit = ("systemd-run", f"--setenv=CONSUL_HTTP_TOKEN={tokens[name]}", "-pStandardOutput=truncate:/run/rounds")
        site.hosts[host].said(*unit, "-pStandardError=journal", "python3", "/opt/consul_application.py", name)


def _failures_after_more_rounds(site: Site) -> list[str]:
    """Wait for 50 more good rounds of each application. Return all failed rounds since they started."""

    def rounds(host: str) -> list[str]:
        return site.hosts[host].call("cat", "/run/rounds").stdout.splitlines()

    def have_advanced() -> bool:
        for host, count in before.items():
            assert rounds(host).count("ok") >= count + 50, rounds(host)[-3:]
        return True

    before = {host: rounds(host).count("ok") for host in CONSUL_APPLICATIONS}
    eventually("the applications call their peers", have_advanced, 30, 1)
    print(f"good rounds: {[rounds(host).count('ok') for host in before]}")
    return [f"{host}: {line}" for host in before for line in rounds(host) if line != "ok"]


def test_applications_start_and_a_play_blocks_a_caller_without_servers(site: Site) -> None:
    # Given applications that have run on these hosts before.
    _run_cluster_and_deny_job(site)
    site.set_intentions_of_job("-allow")
    site.wait_for_calls("job", *BACKENDS)
    create = ("rostra", "acl", "token", "create", TOKEN, "-format=json", "-policy-name=settings")
    tokens = {
        name: json.loads(site.hosts["s1"].said(*create, f"-service-identity={name}"))["SecretID"]
        for name in CONSUL_APPLICATIONS.values()
    }
    _start_applications(site, tokens)
    _failures_after_more_rounds(site)

    def passing_instances() -> set[str]:
        found = set()
        for name, token in tokens.items():
            words = ("rostra", "explain", "service", "-format=json", f"-token={token}", name)
            candidates = json.loads(site.hosts["s1"].said(*words))["Candidates"]
            found |= {one["ServiceID"] for one in candidates if one["Status"] == "passing"}
        return found

    previous = passing_instances()

    # When all hosts lose power, and only the clients boot.
    site.reboot(*CLIENTS)
    site.caller.said("systemd-run", "python3", "-m", "http.server", "9090", "--bind=127.0.0.1")  # web's own port
    site.wait_for_calls("web", *BACKENDS)
    site.wait_for_calls("job", *BACKENDS)
    _start_applications(site, tokens)
    at_start = _failures_after_more_rounds(site)
    assert all("Connection refused" in line for line in at_start), at_start  # one starts before its peer
    checked = site.caller.call("rostra", "mesh", "check", "-path=/hostname", "web", "api").stdout
    assert "ok    request to api" in checked, checked
    assert site.doctor().count("SKIP") == 1
    blocked = site.ansible.play("block", "-e", "rostra_block_source=job")
    assert [site.ansible.changed(blocked)[name][1] for name in CLIENTS] == [0, 0, 0], blocked.stdout
    assert site.is_job_denied()

    # Then the servers' return fails no request, and the caller stays blocked.
    for name in SERVERS:
        site.hosts[name].boot()
    eventually("the new instances are listed", lambda: len(passing_instances() - previous) == len(tokens), 60, 1)
    eventually("the previous instances have failed", lambda: not passing_instances() & previous, 60, 1)
    assert _failures_after_more_rounds(site) == at_start
    assert site.is_job_denied()
    unblocked = site.ansible.play("block", "-e", "rostra_block_source=job", "-e", "rostra_block_state=absent")
    assert unblocked.returncode == 0, unblocked.stdout
    site.wait_for_calls("job", *BACKENDS)


def test_clients_serve_after_a_power_cut_and_avoid_dead_instances(site: Site) -> None:
    _run_cluster_and_deny_job(site)

    site.reboot(*CLIENTS)
    _check_that_clients_serve(site)

    dying = site.hosts["app-2"]
    dying.said("systemctl", "stop", "app")
    site.wait_for_calls("web", "app-1")

    dying.cut_power()
    link = ("ip", "-n", dying.namespace, "link", "set", "eth0")
    hosts.run(*link, "down")  # its namespace would still refuse connections, which a host without power does not
    try:
        site.reboot("web-1", "app-1")
        site.wait_for_calls("web", "app-1")
        print(f"40 calls have avoided the dead host {site.agent_age_s():.1f} s after the agent's start")
    finally:
        hosts.run(*link, "up")


def test_clients_serve_after_73_hours_and_later_fail_closed(site: Site) -> None:
    _run_cluster_and_deny_job(site, after_hours=39)  # shows that the shifted clock alone breaks nothing

    site.reboot(*CLIENTS, after_hours=73)
    _check_that_clients_serve(site)

    site.reboot(*CLIENTS, after_hours=121 - 73)
    eventually("the resolver finds both", lambda: site.resolved() == set(BACKENDS))
    past_leaf = site.doctor()
    assert site.calls("web") == {"db": {"closed"}, "api": {"closed"}}

    site.reboot("web-1", after_hours=169 - 121)
    past_max_age = site.doctor()
    assert site.resolved() == set()
    assert "the mesh cannot go on without servers (limit reached: the leaf certificate" in past_leaf
    assert "DNS cannot go on without servers (limit reached: offline_start.max_age)" in past_max_age


def test_second_run_of_the_play_keeps_both_settings(site: Site) -> None:
    site.reboot(*SERVERS)
    done = site.ansible.play("site", "--limit=s1")
    assert site.ansible.changed(done) == {"s1": (0, 0)}, done.stdout
    ca = json.loads(site.hosts["s1"].said("rostra", "connect", "ca", "get-config", TOKEN))
    assert ca["Config"]["LeafCertTTL"] == "120h"
