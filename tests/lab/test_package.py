"""The Debian package on one host: by hand, and by the role."""

import re
import subprocess
from pathlib import Path

import pytest

from rostra.wire.feature_level import LEVEL
from tests.lab import hosts
from tests.lab.packaged import packages_of
from tests.support.lab.builds import built
from tests.support.lab.collection import Ansible, installed
from tests.support.lab.packages import UNITS, bundle_of, install
from tests.support.processes import eventually

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(1800)]

TOKEN = "-token-file=/srv/token"


@pytest.fixture(scope="module")
def package(lab: hosts.Lab) -> Path:
    """As `make deb` builds it, by this checkout."""
    return built("deb")


def another(lab: hosts.Lab, version: str, *, starts: bool = True, level: int = LEVEL) -> Path:
    """A package of the same tree that says it is another version; its servers start or not."""
    return packages_of(bundle_of(lab, version, starts=starts, level=level))[-1]


@pytest.fixture(scope="module")
def host(lab: hosts.Lab) -> hosts.Host:
    return lab.add("p1")


def there(host: hosts.Host) -> set[str]:
    """All files, accounts and units of the host, and processes of ours. Logs and the caches of apt are not counted."""
    not_counted = ("/proc", "/sys", "/run", "/tmp", "/srv", "/var/log", "/var/cache/apt", "/var/lib/apt", "/var/tmp")
    without = [word for place in (*not_counted, "*/.ansible") for word in ("-path", place, "-prune", "-o")]
    files = host.said("find", "/", "-xdev", *without, "-print").splitlines()
    accounts = [line.split(":")[0] for line in host.said("getent", "passwd").splitlines()]
    groups = [f"group {line.split(':')[0]}" for line in host.said("getent", "group").splitlines()]
    units = host.said("systemctl", "list-unit-files", "--no-legend").splitlines()
    return {*files, *accounts, *groups, *units, *host.call("pgrep", "-af", "rostra").stdout.splitlines()}


def purge(host: hosts.Host) -> None:
    """Purge the package, and wait for the transient unit that each stop of the agent starts."""
    host.said("apt-get", "purge", "--yes", "rostra")
    eventually("no transient unit is left", lambda: "run-" not in host.said("ls", "/run/systemd/transient"), 30, 0.5)


def is_running(host: hosts.Host) -> bool:
    return host.call("systemctl", "is-active", *UNITS).stdout.split() == ["active", "active"]


def test_package_starts_nothing_keeps_data_on_upgrade_and_purges_cleanly(
    lab: hosts.Lab, host: hosts.Host, package: Path
) -> None:
    before = there(host)
    next_step = install(host, package)
    assert host.call("systemctl", "is-active", *UNITS).stdout.split() == ["inactive", "inactive"]
    assert "runuser -u rostra -- rostra init " in next_step

    founded = host.said("runuser", "-u", "rostra", "--", "rostra", "init")
    (token,) = re.findall(r"^    ([0-9a-f-]{36})$", founded, re.MULTILINE)
    (host.directory / "root/srv/token").write_text(token)
    host.said("systemctl", "enable", "--now", *UNITS)
    host.said("rostra", "services", "register", TOKEN, "-name=web", "-port=80")
    host.said("sh", "-c", "echo '# of this host' >> /etc/rostra.d/site.hcl")

    install(host, another(lab, "9.9.9"))
    assert is_running(host)
    assert host.said("rostra", "version").startswith("Rostra v9.9.9\n")
    eventually("the service is there", lambda: "web" in host.call("rostra", "catalog", "services", TOKEN).stdout, 20)
    assert host.said("tail", "-1", "/etc/rostra.d/site.hcl") == "# of this host\n"

    purge(host)
    assert there(host) == before


def test_sandboxed_agent_records_the_flows_of_envoy(lab: hosts.Lab, package: Path) -> None:
    host = lab.add("p2")
    install(host, package)
    install(host, built("envoy-deb"))
    configuration = """
        server = true
        bootstrap_expect = 1
        bind_addr = "127.0.0.1"
        data_dir = "/var/lib/rostra"
        connect { enabled = true }
        config_entries { bootstrap = [{ kind = "service-defaults", name = "api", protocol = "http" }] }
        services { name = "api", port = 8500, connect { sidecar_service {} } }
        services {
          name = "web"
          connect { sidecar_service { proxy { upstreams = [{ destination_name = "api", local_bind_port = 9191 }] } } }
        }
    """
    (host.directory / "root/srv/site.hcl").write_text(configuration)
    host.said("install", "--mode=644", "/srv/site.hcl", "/etc/rostra.d/site.hcl")
    host.said("systemctl", "start", *UNITS)

    def is_recorded() -> bool:
        host.call("python3", "-c", "import urllib.request as r; r.urlopen('http://127.0.0.1:9191/probe', timeout=5)")
        return "/probe" in host.call("rostra", "mesh", "tap", "-since=1m").stdout

    eventually("the request is in the flow log", is_recorded, 90)
    assert "cannot reset" not in host.said("rostra", "proxy", "status", "-format=json")


def test_role_installs_the_package_and_rolls_back_if_a_newer_one_does_not_start(
    lab: hosts.Lab, host: hosts.Host, package: Path
) -> None:
    before = there(host)
    installed(lab)
    about = {"ansible_host": host.address, "ansible_user": "root", "ansible_python_interpreter": "/usr/bin/python3"}
    check = {"tcp": "127.0.0.1:22", "interval": "1s"}
    given = {"rostra_package": str(package), "rostra_services": [{"name": "ssh", "check": check}]}
    servers = {"hosts": {host.name: about | given}}
    ansible = Ansible(lab, {"all": {"children": {"rostra_servers": servers}}})

    def version() -> str:
        return host.said("dpkg-query", "--show", "--showformat=${Version}", "rostra").partition("-")[0]

    def play(name: str, *words: str) -> subprocess.CompletedProcess[str]:
        done = ansible.play(name, *words)
        assert done.returncode == 0, done.stdout + done.stderr
        return done

    play("site", "--check", "--diff")
    play("site")
    first = version()
    assert is_running(host)
    again = play("site")
    assert ansible.changed(again) == {host.name: (0, 0)}, again.stdout

    host.said("systemctl", "stop", "rostra-server")
    play("recover")
    assert is_running(host)

    play("upgrade", "-e", f"rostra_package={another(lab, '9.9.10')}")
    assert version() == "9.9.10"
    assert is_running(host) is True
    broken = another(lab, "9.9.11", starts=False)
    failed = ansible.play("upgrade", "-e", f"rostra_package={broken}")
    assert failed.returncode != 0
    assert "p1 was rolled back to rostra_9.9.10-" in failed.stdout, failed.stdout
    assert version() == "9.9.10"
    assert is_running(host) is True
    assert first != "9.9.10"

    # The former version could not read the log of a cluster whose level has risen.
    check["tcp"] = "127.0.0.1:1"
    newer = another(lab, "9.9.12", level=LEVEL + 1)
    failed = ansible.play("upgrade", "-e", f"rostra_package={newer}", "-e", "rostra_upgrade_timeout=10")
    assert "It cannot be rolled back" in failed.stdout, failed.stdout
    assert version() == "9.9.12"
    assert is_running(host) is True

    purge(host)
    assert there(host) == before
