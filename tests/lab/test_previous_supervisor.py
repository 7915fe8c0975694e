"""The proxies' supervisor of 0.7.0 keeps working after the Debian package has replaced its files."""

import json

import pytest

from tests.lab import packaged
from tests.lab.checkout import write_files
from tests.lab.packaged import main_pid, served_connection, service
from tests.support.lab.builds import built
from tests.support.lab.packages import install, released_package
from tests.support.processes import eventually

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(1800)]

UNIT = "rostra-proxies.service"


def test_supervisor_that_never_ran_envoy_starts_and_reloads_one_after_the_upgrade(lab):
    host = lab.add("s1")
    install(host, released_package("0.7.0", lab.directory))
    install(host, built("envoy-deb"))
    packaged.start_application(host, "8080")
    packaged.start_node(host, services=[service("api"), service("web", {"api": 9191})])
    served_connection(host, 9191).close()
    supervisor = main_pid(host, UNIT)

    def log():
        return host.said("journalctl", f"--unit={UNIT}")

    assert "Envoy" not in log()
    install(host, built("deb"))
    defaults = {"Kind": "service-defaults", "Name": "api", "Protocol": "http"}
    write_files(host.directory / "root", {"srv/api.json": json.dumps(defaults)})
    eventually("the entry is written", lambda: host.said("rostra", "config", "write", "/srv/api.json"), 30, 0.5)
    eventually("Envoy runs", lambda: "Envoy started" in log(), 60, 0.5)
    host.said("systemctl", "reload", UNIT)

    eventually("the reload ends", lambda: "Envoy has taken over" in log() or "Traceback" in log(), 60, 0.5)
    assert "Traceback" not in log()
    served_connection(host, 9191).close()
    assert main_pid(host, UNIT) == supervisor
    host.said("apt-get", "remove", "--yes", "rostra")
    assert host.call("test", "-e", "/usr/lib/rostra").returncode == 1
