"""The play `migrate_live` runs every step forwards and backwards on booted hosts, whose redirect survives a reboot."""

import json

import pytest

from tests.support.lab.collection import Ansible
from tests.support.lab.consul import TOKEN
from tests.support.lab.consul import ansible as ansible
from tests.support.processes import eventually
from tests.support.real_consul import needs_consul

pytestmark = [pytest.mark.lab, pytest.mark.long, needs_consul, pytest.mark.timeout(3600)]

TOKEN_FILE = "-token-file=/etc/consul-token"
OWN_PORT = "-http-addr=127.0.0.1:18500"
LONG_HOLD = ("-e", "rostra_migration_flags=-hold=10s")
SIDECAR_UNIT = f"""[Service]
ExecStart=/usr/local/bin/consul connect proxy -sidecar-for=api {TOKEN_FILE}
[Install]
WantedBy=multi-user.target
"""


class Migration:
    def __init__(self, ansible: Ansible) -> None:
        self.ansible = ansible
        self.hosts = list(ansible.lab.hosts.values())
        self.server, self.client = self.hosts

    def step(self, name: str, *words: str, succeeds: bool = True) -> str:
        print("step", name, *words, flush=True)
        done = self.ansible.play("migrate_live", "-e", f"rostra_migration_step={name}", *words)
        assert (done.returncode == 0) == succeeds, done.stdout + done.stderr
        assert TOKEN not in done.stdout
        for host in self.hosts:
            assert host.call("test", "-e", "/run/rostra-consul-token").returncode
        return done.stdout

    def redirected(self, port: int = 8500) -> list[bool]:
        """Return whether the server and the client redirect a port."""
        rules = [host.said("nft", "list", "ruleset").splitlines() for host in self.hosts]
        return [any("dnat" in line and f" {port} " in line for line in lines) for lines in rules]

    def write(self, value: str) -> None:
        eventually("the key is written", lambda: self.client.said("consul", "kv", "put", TOKEN_FILE, "a", value), 60, 1)

    def expect(self, value: str) -> None:
        """Wait until the key has this value, and the sidecar is healthy."""
        read = ("consul", "kv", "get", TOKEN_FILE, "a")
        eventually("the key is read", lambda: self.client.said(*read).strip() == value, 60, 1)
        lookup = ("dig", "+short", "@127.0.0.1", "-p", "8600", "api.connect.consul")
        eventually("the sidecar is healthy", lambda: self.server.said(*lookup).strip() == self.client.address, 30, 1)

    def reboot(self) -> None:
        self.client.said("sync")
        self.client.cut_power()
        self.client.boot()


def test_every_step_runs_forwards_and_backwards(ansible: Ansible) -> None:
    migration = Migration(ansible)
    _install(migration)
    _forwards(migration)
    _backwards(migration)
    _to_the_end(migration)


def _install(migration: Migration) -> None:
    client = migration.client
    inventory = migration.ansible.inventory["all"]
    del inventory["vars"]["rostra_consul_token_file"]
    inventory["vars"] |= {"rostra_consul_token": TOKEN, "rostra_upgrade_hold": 1, "rostra_upgrade_timeout": 20}
    inventory["children"]["rostra_agents"]["hosts"][client.name]["rostra_consul_sidecar_units"] = {"api": "api-sidecar"}
    api = {"service": {"name": "api", "port": 22, "connect": {"sidecar_service": {}}}, "ports": {"grpc": 8502}}
    (client.directory / "root/etc/consul.d/api.json").write_text(json.dumps(api))
    (client.directory / "root/etc/systemd/system/api-sidecar.service").write_text(SIDECAR_UNIT)
    client.said("systemctl", "restart", "consul")
    migration.write("in Consul")
    client.said("systemctl", "enable", "--now", "api-sidecar")
    done = migration.ansible.play("site")
    assert done.returncode == 0, done.stdout + done.stderr


def _forwards(migration: Migration) -> None:
    client = migration.client
    for name in ("share-root", "follow", "sidecars"):
        migration.step(name)
    assert client.call("systemctl", "is-enabled", "api-sidecar").stdout == "disabled\n"
    migration.step("front", "--check")
    client.said("rostra", "services", "register", OWN_PORT, TOKEN_FILE, "-name=stray")
    assert "service stray is missing from Consul's catalog" in migration.step("front", succeeds=False)
    assert migration.redirected() == [False, False]
    client.said("rostra", "services", "deregister", OWN_PORT, TOKEN_FILE, "-id=stray")
    migration.step("front")
    migration.step("grpc", "--limit", client.name)
    migration.reboot()
    migration.expect("in Consul")
    assert migration.redirected() == [True, True]
    assert migration.redirected(8502) == [False, True]
    for command in ("systemctl restart nftables", "systemctl reload nftables", "nft flush ruleset"):
        client.said(*command.split())
        eventually("the redirect is restored", lambda: all(migration.redirected()))
    migration.step("own-ports", "--limit", client.name)
    client.said("systemctl", "restart", "consul")
    migration.expect("in Consul")
    migration.step("own-ports", "--limit", client.name)
    assert migration.redirected() == [True, False]
    migration.step("cut-over", *LONG_HOLD)
    migration.write("in Rostra")


def _backwards(migration: Migration) -> None:
    client = migration.client
    migration.step("go-back", *LONG_HOLD)
    migration.step("undo-own-ports", "--limit", client.name)
    client.said("systemctl", "restart", "consul")
    migration.expect("in Rostra")
    migration.step("undo-grpc", "--limit", client.name)
    assert migration.redirected(8502) == [False, False]
    for name in ("undo-front", "undo-sidecars", "abandon"):
        migration.step(name)
    assert migration.redirected() == [False, False]
    assert client.said("systemctl", "is-active", "api-sidecar") == "active\n"
    assert "rostra-migration" not in client.said("consul", "acl", "policy", "list", TOKEN_FILE)
    migration.expect("in Rostra")


def _to_the_end(migration: Migration) -> None:
    for name in ("follow", "sidecars", "front"):
        migration.step(name)
    migration.step("cut-over", *LONG_HOLD)
    migration.step("finalize")
    migration.reboot()
    migration.expect("in Rostra")
    assert migration.redirected() == [False, False]
    for host in migration.hosts:
        assert host.call("systemctl", "is-active", "consul").stdout == "inactive\n"
        assert not host.said(
            "find", "/etc", "/var/lib/rostra", "-name", "rostra-front*", "-o", "-name", "consul-agent*"
        )
    assert "rostra-migration" not in migration.client.said("consul", "acl", "policy", "list", TOKEN_FILE)
