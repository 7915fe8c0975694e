"""A cluster of the previous release upgrades and rolls back through the Debian package, as the manual describes."""

import json
import shutil
import socket
import subprocess
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from rostra import __version__
from tests.lab import hosts, packaged
from tests.lab.checkout import write_files
from tests.lab.packaged import connect, get, main_pid, served_connection, service, serving_processes
from tests.support.lab.builds import built
from tests.support.lab.packages import UNITS, install, released_package
from tests.support.processes import eventually
from tests.support.releases import LEVELS
from tests.support.releases import PREVIOUS_LEVEL_VERSION as PREVIOUS
from tests.support.repeating import repeating

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.alone, pytest.mark.timeout(1800)]

TOKEN = "-token-file=/srv/token"
ENVOY = "/usr/lib/rostra-envoy/envoy"
SERVERS = ("s1", "s2", "s3")
#: TCP through the built-in proxy, TCP through Envoy, and HTTP. An upgrade drains idle HTTP connections.
UPSTREAMS = {"db": 9191, "cache": 9192, "api": 9193}
SERVICES = {
    "s1": [service("db"), service("api")],
    "s2": [service("cache", config={"engine": "envoy"})],
    "s3": [service("batch", UPSTREAMS)],
    "c1": [service("web", UPSTREAMS)],
}


@pytest.fixture(scope="module")
def previous(lab: hosts.Lab) -> Path:
    return released_package(PREVIOUS, lab.directory)


@pytest.fixture(scope="module")
def cluster(lab: hosts.Lab, previous: Path) -> dict[str, hosts.Host]:
    """Three servers and a client with ACLs, at a held feature level."""
    first = lab.add("s1")
    for name, services in SERVICES.items():
        host = lab.hosts.get(name) or lab.add(name)
        install(host, previous)
        install(host, built("envoy-deb"))
        packaged.start_application(host, "8080")
        init = ("runuser", "-u", "rostra", "--", "rostra", "init", f"-bind={host.address}")
        if host is first:
            token = secret_in(host.said(*init))
        else:
            host.said(*init, f"-join={join_token(first, name)}")
        settings = {"max_feature_level": LEVELS[PREVIOUS], "services": [one | {"token": token} for one in services]}
        write_files(host.directory / "root", {"srv/token": token, "etc/rostra.d/node.json": json.dumps(settings)})
        host.said("systemctl", "enable", "--now", *units_of(host))
    defaults = json.dumps({"Kind": "service-defaults", "Name": "api", "Protocol": "http"})
    write_files(first.directory / "root", {"srv/api.json": defaults})
    first.said("rostra", "config", "write", TOKEN, "/srv/api.json")
    first.said("rostra", "intention", "create", TOKEN, "*", "*")
    wait_until_healthy(first, PREVIOUS)
    return lab.hosts


def test_cluster_upgrades_and_rolls_back_without_losing_a_connection(
    cluster: dict[str, hosts.Host], previous: Path
) -> None:
    client = cluster["c1"]
    served_connection(client, UPSTREAMS["api"]).close()
    with ExitStack() as stack:
        kept = open_connections(stack, client)
        calls = [partial(call, client, port) for port in UPSTREAMS.values()]
        wait_for_calls = stack.enter_context(repeating(*calls, pause_s=0.2))

        check_hold_below_the_oldest_level_is_refused_before_unpacking(client)
        check_refused_configuration_stops_nothing(cluster["s1"])
        for host in cluster.values():
            proxies = serving_processes(host)
            done = upgrade(host)
            assert done.returncode == 0, done.stdout + done.stderr
            assert "Traceback" not in done.stdout + done.stderr
            wait_until_healthy(host, __version__)
            wait_for_new_proxies(host, proxies, "/usr/lib/rostra/bin/python")
        wait_for_calls(5)
        assert [get(connection).status for connection in kept] == [200] * 2

        # The other hosts still have the previous release's supervisor.
        cluster["s3"].said("systemctl", "restart", "rostra-proxies")
        kept += open_connections(stack, cluster["s3"])
        client.said("rostra", "kv", "put", TOKEN, "written", "after the upgrade")
        for host in cluster.values():
            proxies = serving_processes(host)
            roll_back(host, previous)
            wait_until_healthy(host, PREVIOUS)
            wait_for_new_proxies(host, proxies, "/usr/bin/python3.11")
        wait_for_calls(5)
        assert [get(connection).status for connection in kept] == [200] * 4
    assert client.said("rostra", "kv", "get", TOKEN, "written").strip() == "after the upgrade"
    assert client.said("ls", "/usr/lib/rostra/lib") == "python3.11\n"


def check_hold_below_the_oldest_level_is_refused_before_unpacking(host: hosts.Host) -> None:
    write_files(host.directory / "root", {"etc/rostra.d/old-hold.hcl": "max_feature_level = 10\n"})
    done = upgrade(host)
    assert done.returncode != 0
    assert "this host has max_feature_level = 10 (/etc/rostra.d/old-hold.hcl" in done.stdout + done.stderr
    assert host.said("dpkg-query", "--show", "--showformat=${db:Status-Status}", "rostra") == "installed"
    assert host.said("rostra", "version").startswith(f"Rostra v{PREVIOUS}\n")
    host.said("rm", "/etc/rostra.d/old-hold.hcl")


def check_refused_configuration_stops_nothing(host: hosts.Host) -> None:
    before = [main_pid(host, unit) for unit in UNITS]
    write_files(host.directory / "root", {"etc/rostra.d/wrong.hcl": 'log_levle = "debug"\n'})
    done = upgrade(host)
    assert done.returncode != 0
    assert "/etc/rostra.d/wrong.hcl" in done.stdout + done.stderr
    assert "dpkg --configure rostra" in done.stdout + done.stderr
    host.said("rostra", "kv", "put", TOKEN, "written", "before the restart")
    assert host.said("dig", "+short", "@127.0.0.1", "-p", "8600", "db.service.consul").strip() == host.address
    wait_until_healthy(host, PREVIOUS)
    assert [main_pid(host, unit) for unit in UNITS] == before
    host.said("rm", "/etc/rostra.d/wrong.hcl")


def upgrade(host: hosts.Host) -> subprocess.CompletedProcess[str]:
    package = Path(shutil.copy(built("deb"), host.directory / "root/srv"))
    return host.call("apt-get", "install", "--yes", f"/srv/{package.name}")


def roll_back(host: hosts.Host, package: Path) -> None:
    host.said("env", "SYSTEMD_OFFLINE=1", "apt-get", "install", "--yes", "--allow-downgrades", f"/srv/{package.name}")
    host.said("rostra", "validate", "/etc/rostra.d")
    host.said("systemctl", "daemon-reload")
    host.said("systemctl", "restart", *units_of(host))
    host.said("systemctl", "reload", "rostra-proxies")


def wait_until_healthy(host: hosts.Host, version: str) -> None:
    """Wait until the host's agent runs this version, and three servers vote."""

    def is_healthy() -> bool:
        state = api(host, "operator/autopilot/state")
        return state["Healthy"] and len(state["Voters"]) == len(SERVERS)

    eventually(f"{host.name} runs {version}", lambda: api(host, "agent/version")["Rostra"] == version, 60, 0.5)
    eventually("the servers are healthy", is_healthy, 90, 0.5)


def wait_for_new_proxies(host: hosts.Host, before: set[str], python: str) -> None:
    """Wait until the supervisor has started another Envoy, and a built-in proxy with this Python. s2 has none."""
    wanted = {ENVOY} if host.name == "s2" else {ENVOY, python}

    def has_new_proxies() -> bool:
        links = [f"/proc/{pid}/exe" for pid in serving_processes(host) - before]
        programs = set(host.call("readlink", *links).stdout.split())
        assert programs == wanted, host.said("journalctl", "--unit=rostra-proxies", "--lines=30")
        return True

    eventually(f"{host.name} has new proxies", has_new_proxies, 60, 0.5)


def open_connections(stack: ExitStack, host: hosts.Host) -> list[socket.socket]:
    return [stack.enter_context(served_connection(host, UPSTREAMS[name])) for name in ("db", "cache")]


def call(host: hosts.Host, port: int) -> None:
    with connect(host.namespace, port) as connection:
        assert get(connection).status == 200


def api(host: hosts.Host, path: str) -> Any:
    token = (host.directory / "root/srv/token").read_text()
    words = ["curl", "-sSf", "-m30", f"-HX-Consul-Token: {token}", f"http://127.0.0.1:8500/v1/{path}"]
    return json.loads(hosts.run(*hosts.in_namespace(host.namespace, words)))


def join_token(server: hosts.Host, node: str) -> str:
    role = "server" if node in SERVERS else "client"
    words = ("rostra", "join-token", "create", TOKEN, f"-role={role}", f"-node={node}")
    return eventually("a join token is created", lambda: server.said(*words), 60, 0.5).strip()


def secret_in(output: str) -> str:
    return next(line.strip() for line in output.splitlines() if line.startswith("    "))


def units_of(host: hosts.Host) -> tuple[str, ...]:
    return UNITS if host.name in SERVERS else UNITS[1:]
