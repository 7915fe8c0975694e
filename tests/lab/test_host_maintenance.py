"""Updates of libraries and reloads of the firewall, on a host with the Debian packages."""

import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.lab import hosts, packaged
from tests.lab.packaged import connect, findings, get, main_pid, served_connection, service
from tests.support.lab.builds import built
from tests.support.mesh_entries import entry
from tests.support.processes import eventually
from tests.support.releases import VERSIONS, release

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(1800)]

UNITS = ("rostra", "rostra-server", "rostra-proxies")
KEEPER = "rostra-redirect-15001"
REDIRECT = ("rostra", "connect", "redirect-traffic")
CONFIRM = (*REDIRECT, "-proxy-id=shop-sidecar-proxy", "-proxy-uid=rostra", "-uid=root", "-confirm")


@pytest.fixture(scope="module")
def host(lab):
    host = packaged.add_host(lab, "h1")
    host.said("ip", "route", "add", "default", "dev", "eth0")
    callers = service("web", {"api": 9191, "db": 9192}), service("shop", mode="transparent")
    entries = {"bootstrap": [entry("service-defaults", "api", Protocol="http")]}
    packaged.start_node(host, services=[service("api"), service("db"), *callers], config_entries=entries)
    return host


def test_needrestart_closes_no_connection_and_doctor_says_what_is_due(host):
    host.install("needrestart")
    with served_connection(host, 9191) as of_envoy, served_connection(host, 9192) as of_builtin:
        assert findings(host, "libraries") == [("healthy", "")]
        before = {unit: main_pid(host, unit) for unit in (*UNITS, "ssh")}
        packaged.replace_libc(host)
        host.said("sh", "-c", "echo '$nrconf{override_rc}{qr(^run-)} = 0;' > /etc/needrestart/conf.d/application.conf")
        host.said("needrestart", "-l", "-r", "a")
        assert [unit for unit, pid in before.items() if main_pid(host, unit) != pid] == ["ssh"]
        assert tuple(text.split()[0] for _, text in findings(host, "libraries")) == UNITS

        for remedy in ("restart rostra-server", "restart rostra", "reload rostra-proxies"):
            host.said("systemctl", *remedy.split())
        assert [text.split()[0] for _, text in findings(host, "libraries")] == ["rostra-proxies"]
        assert get(of_envoy).status == 200
        assert get(of_builtin).status == 200

        host.said("rm", "/etc/needrestart/conf.d/rostra.conf")  # which is all that has protected them
        host.said("needrestart", "-l", "-r", "a")
        for connection in (of_envoy, of_builtin):
            with pytest.raises(ConnectionError):
                get(connection)


def is_redirected(host):
    return "redirect to" in host.said("nft", "list", "ruleset")


def transparent_connection(host):
    def attempt():
        address = host.said("dig", "+short", "@127.0.0.1", "-p8600", "db.virtual.consul").strip()
        connection = connect(host.namespace, 80, address)
        return get(connection).status == 200 and connection

    return eventually("shop reaches db", attempt, 60)


def test_upgrade_keeps_the_redirect_of_a_release_across_firewall_reloads(lab, host):
    shutil.copytree(release(VERSIONS[0], lab.directory)["PYTHONPATH"], host.directory / "root/opt/released")
    host.said("systemctl", "enable", "--now", "nftables")
    (packages,) = host.directory.glob("root/usr/lib/rostra/lib/python3*/site-packages")
    (packages / "released.pth").write_text("import sys; sys.path.insert(0, '/opt/released')")
    assert f"Rostra v{VERSIONS[0]}\n" in host.said("rostra", "version")
    host.said(*CONFIRM)
    (packages / "released.pth").unlink()
    with transparent_connection(host) as connection:
        host.said("dpkg", "--install", f"/srv/{built('deb').name}")
        assert findings(host, "redirect") == [("healthy", "")]
        assert not list(host.directory.glob("root/etc/systemd/system/*.nft"))
        for command in ("systemctl reload nftables", "systemctl restart nftables", "nft flush ruleset"):
            host.said(*command.split())
            eventually("the rules return", lambda: is_redirected(host))
        assert get(connection).status == 200


def test_doctor_fails_while_the_rules_are_missing_and_its_fix_closes_the_bypass(lab, host):
    host.said(*CONFIRM)
    host.said("systemctl", "stop", KEEPER)
    with transparent_connection(host) as broken:
        host.said("nft", "flush", "ruleset")
        host.said("ss", "--kill", "state", "established", "sport = :15001")  # as an untranslated response does
        with connect(lab.controller, 8080, host.address) as bypass:
            assert get(bypass).status == 200
            assert findings(host, "redirect")[0][0] == "fault"
            host.said(*REDIRECT, "-restore")
            for connection in (bypass, broken):
                with pytest.raises(ConnectionError):
                    connection.recv(1)
    assert findings(host, "redirect") == [("healthy", "")]


def test_reload_of_a_firewall_that_includes_the_rules_fails_no_request(host):
    host.said(*CONFIRM)
    host.said(
        "sh", "-c", """cp /etc/nftables.conf /srv; echo 'include "/etc/rostra-redirect-*.nft"' >> /srv/nftables.conf"""
    )
    with transparent_connection(host) as connection, ThreadPoolExecutor() as pool:
        reloads = pool.submit(host.said, "sh", "-ec", "for _ in $(seq 20); do nft -f /srv/nftables.conf; done")
        while not reloads.done():
            assert get(connection).status == 200
        reloads.result()


def test_redirect_survives_a_reboot_and_undo_removes_all_of_it(host):
    host.said(*CONFIRM)
    host.cut_power()
    hosts.run(*hosts.in_namespace(host.namespace, ["nft", "flush", "ruleset"]))  # the lab's network outlives a host
    host.boot()
    eventually("the rules are kept", lambda: findings(host, "redirect") == [("healthy", "")], 30)
    host.said(*REDIRECT, "-undo")
    assert main_pid(host, KEEPER) == "0"
    assert not is_redirected(host)
    assert host.said("find", "/etc", "/run", "-name", f"{KEEPER}*") == ""
