"""The Debian package and the RPM have the same effects, from the installation over a new revision to the removal.

Both are installed on Debian, the RPM with Debian's `rpm`.
"""

import io
import json
import shutil
import subprocess
import tarfile
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.lab import hosts, packaged
from tests.lab.checkout import write_files
from tests.lab.packaged import get, main_pid, packages_of, served_connection, service, serving_processes
from tests.support.lab.builds import built
from tests.support.lab.packages import UNITS
from tests.support.processes import eventually

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(1800)]

NAMES = ("rostra", "rostra-aws", "rostra-consul", "rostra-envoy")
#: rpm's database is empty on Debian. This package declares what the oldest supported host would have.
SYSTEM_SPEC = """
Name: system
Version: 1
Release: 1
Summary: the system
License: none
BuildArch: noarch
Provides: glibc = 2.30, libgcc_s.so.1()(64bit), libstdc++.so.6()(64bit)
Provides: /bin/sh, /usr/sbin/groupadd, /usr/sbin/useradd, /usr/sbin/runuser
%description
%files
"""
#: A file that the next revision lacks.
DROPPED = "/rostra/agent/ui/static/vendor/SHA256SUMS"


@dataclass
class Installer:
    """A host, and the commands of one package format."""

    host: hosts.Host
    suffix: str

    def install(self, *files: Path, offline: bool = False, again: bool = False) -> subprocess.CompletedProcess[str]:
        """Install, upgrade or downgrade. `again` finishes an upgrade that the package has refused."""
        for file in files:
            shutil.copy(file, self.host.directory / "root/srv")
        paths = [f"/srv/{file.name}" for file in files]
        if self.suffix == "deb":
            words = ["dpkg", "--configure", "--pending"] if again else ["dpkg", "--install", *paths]
        else:
            words = ["rpm", "--reinstall", *paths] if again else ["rpm", "--upgrade", "--oldpackage", *paths]
        return self.host.call("env", f"SYSTEMD_OFFLINE={int(offline)}", *words)

    def remove(self) -> None:
        self.host.said(*(("dpkg", "--remove") if self.suffix == "deb" else ("rpm", "--erase")), *NAMES)


@pytest.fixture(scope="module")
def next_revision(lab: hosts.Lab) -> Path:
    """The archive of this checkout with a higher revision."""
    archive = lab.directory / "next.tar"
    with tarfile.open(built("wheelhouse", "CLOUDS=aws")) as old, tarfile.open(archive, "w") as new:
        for member in old:
            content = old.extractfile(member)
            if member.name == "./runtime.json":
                runtime = json.load(content)
                content = io.BytesIO(json.dumps(runtime | {"revision": runtime["revision"] + 1}).encode())
                member.size = len(content.getvalue())
            if not member.name.endswith(DROPPED):
                new.addfile(member, content)
    return archive


@pytest.fixture(params=["deb", "rpm"])
def installer(lab: hosts.Lab, request: pytest.FixtureRequest, tmp_path: Path) -> Installer:
    installer = Installer(lab.add(request.param), request.param)
    if request.param == "rpm":
        installer.host.install("rpm")
        (tmp_path / "system.spec").write_text(SYSTEM_SPEC)
        hosts.run("rpmbuild", "-bb", f"--define=_topdir {tmp_path}", f"{tmp_path}/system.spec")
        succeeded(installer.install(*tmp_path.glob("RPMS/*/*.rpm")))
    return installer


def test_package_installs_upgrades_to_a_revision_and_is_removed(installer: Installer, next_revision: Path) -> None:
    host = installer.host
    first = list(built(installer.suffix, "CLOUDS=aws").parent.glob(f"*.{installer.suffix}"))
    second = packages_of(next_revision, installer.suffix)

    output = succeeded(installer.install(*first, built(f"envoy-{installer.suffix}")))
    assert "runuser -u rostra -- rostra init " in output
    assert states(host) == ["inactive"] * 3
    assert host.said("getent", "passwd", "rostra").endswith(":/var/lib/rostra:/usr/sbin/nologin\n")
    assert directories(host) == ["rostra:rostra 750", "rostra:rostra 700"]
    host.said("consul", "version")
    host.said("/usr/lib/rostra/bin/python", "-c", "import boto3; boto3.Session")

    packaged.start_application(host, "8080")
    packaged.start_node(host, services=[service("api", config={"engine": "envoy"}), service("web", {"api": 9191})])
    assert host.said("cat", f"/proc/{main_pid(host, 'rostra')}/comm") == "rostra\n"
    host.said("sh", "-ec", "echo '# of this host' >> /etc/rostra.d/site.hcl; chown root /etc/rostra.d")
    with served_connection(host, 9191) as connection:
        check_refused_upgrade_restarts_nothing(installer, second)
        assert get(connection).status == 200
        check_upgrade_restarts_on_the_new_files(installer, second, again=True)
        assert get(connection).status == 200
        check_offline_downgrade_restarts_nothing(installer, first)
        check_upgrade_restarts_on_the_new_files(installer, second)
        assert get(connection).status == 200
    assert "/usr/lib" not in host.call("dpkg" if installer.suffix == "deb" else "rpm", "--verify", *NAMES).stdout

    installer.remove()
    assert states(host) == ["inactive"] * 3
    assert host.said("find", "/usr", "-name", "*rostra*", "-o", "-name", "consul") == ""
    assert directories(host) == ["root:rostra 750", "rostra:rostra 700"]
    assert host.said("ls", "/etc/rostra.d").split() == ["node.json", "site.hcl"]

    succeeded(installer.install(*second))
    assert states(host) == ["inactive"] * 3
    assert host.said("tail", "-1", "/etc/rostra.d/site.hcl") == "# of this host\n"


def check_refused_upgrade_restarts_nothing(installer: Installer, packages: list[Path]) -> None:
    host = installer.host
    before = main_pids(host), serving_processes(host)
    host.said("install", "--mode=600", "/dev/null", "/etc/rostra.d/only-for-root.hcl")
    done = installer.install(*packages)
    assert "only-for-root.hcl" in done.stdout + done.stderr
    assert "nothing was restarted" in done.stdout + done.stderr
    assert (main_pids(host), serving_processes(host)) == before
    host.said("rm", "/etc/rostra.d/only-for-root.hcl")


def check_upgrade_restarts_on_the_new_files(installer: Installer, packages: list[Path], again: bool = False) -> None:
    host = installer.host
    server, agent, supervisor = main_pids(host)
    proxies = serving_processes(host)
    guard = f"[Service]\nExecStartPre=/bin/sh -c '! ls /usr/lib/rostra/lib/*/site-packages{DROPPED}'\n"
    write_files(host.directory / "root", {"etc/systemd/system/rostra-server.service.d/guard.conf": guard})
    succeeded(installer.install(*packages, again=again))
    assert states(host) == ["active"] * 3
    assert host.said("systemctl", "show", "--value", "--property=NRestarts", "rostra-server") == "0\n"
    assert set(main_pids(host)) & {server, agent, supervisor} == {supervisor}
    eventually("a new proxy and a new Envoy run", lambda: len(serving_processes(host) - proxies) >= 2, 60, 0.5)
    served_connection(host, 9191).close()


def check_offline_downgrade_restarts_nothing(installer: Installer, packages: list[Path]) -> None:
    before = main_pids(installer.host)
    succeeded(installer.install(*packages, offline=True))
    assert main_pids(installer.host) == before
    installer.host.said("sh", "-c", f"ls /usr/lib/rostra/lib/*/site-packages{DROPPED}")


def succeeded(done: subprocess.CompletedProcess[str]) -> str:
    """Return the output of an installation. rpm exits with 0 even if one of its last scriptlets fails."""
    output = done.stdout + done.stderr
    assert done.returncode == 0, output
    assert "scriptlet failed" not in output
    return output


def states(host: hosts.Host) -> list[str]:
    return host.call("systemctl", "is-active", *UNITS, "rostra-proxies").stdout.split()


def main_pids(host: hosts.Host) -> list[str]:
    return [main_pid(host, unit) for unit in (*UNITS, "rostra-proxies")]


def directories(host: hosts.Host) -> list[str]:
    return host.said("stat", "--format=%U:%G %a", "/etc/rostra.d", "/var/lib/rostra").splitlines()
