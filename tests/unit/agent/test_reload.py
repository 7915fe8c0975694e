"""Configuration reloads are atomic, and keep what was registered over HTTP."""

from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from rostra.agent.config import Config, load
from rostra.agent.context import CurrentConfig
from rostra.agent.process.reload import Reload
from rostra.agent.registration.local import LocalAgent
from rostra.runtime.observability import conditions
from rostra.wire.errors import BadRequest, Conflict

TTL = 'check { id = "%s" ttl = "1h" status = "%s" }'


class Running:
    """An agent's registrations and its configuration files."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.argv = ["-dev", "-node=o", f"-config-dir={directory}"]
        self.local = LocalAgent(node="o", random=lambda: 0.0, port_is_busy=lambda address, port: False)
        self.current_config = CurrentConfig(load(self.argv))
        self.reload = Reload(self.local, self.current_config, partial(load, self.argv))

    def write(self, text: str, name: str = "a.hcl") -> None:
        (self.directory / name).write_text(text)

    def statuses(self) -> dict[str, str]:
        return {check_id: check.row.status for check_id, check in sorted(self.local.checks.items())}


@pytest.fixture
async def running(tmp_path: Path) -> AsyncIterator[Running]:
    running = Running(tmp_path)
    await running.local.start()
    yield running
    await running.local.stop()


async def test_services_and_checks_follow_the_files_and_others_stay(running: Running) -> None:
    running.write(f'service {{ name = "a" {TTL % ("a1", "passing")} }} service {{ name = "b" }}')
    await running.reload()
    await running.local.register_service({"Name": "over-http"})
    await running.local.register_check({"Name": "more", "TTL": "1h", "ServiceID": "a"})
    assert set(running.local.services) == {"a", "b", "over-http"}
    running.write(f'service {{ name = "a" port = 5 {TTL % ("a2", "passing")} }} service {{ name = "c" }}')
    await running.reload()
    assert set(running.local.services) == {"a", "c", "over-http"}
    assert running.local.services["a"].row.port == 5
    assert running.statuses() == {"a2": "passing", "more": "critical"}
    running.write("")
    await running.reload()
    assert set(running.local.services) == {"over-http"}
    assert running.statuses() == {}


async def test_check_keeps_its_state_and_keeps_running(running: Running) -> None:
    text = f'service {{ name = "a" }} check {{ service_id = "a" {TTL[8:] % ("c", "critical")}'
    running.write(text)
    await running.reload()
    await running.local.set_ttl_status("c", "passing", "fine")
    check = running.local.checks["c"]
    await running.reload()
    assert running.local.checks["c"] is check
    running.write(text.replace("1h", "2h"))
    await running.reload()
    row = running.local.checks["c"].row
    assert row.status == "passing"
    assert row.output == "fine"


async def test_sidecar_removed_from_its_service_is_deregistered(running: Running) -> None:
    running.write('service { name = "a" port = 1 connect { sidecar_service {} } }')
    await running.reload()
    assert set(running.local.services) == {"a", "a-sidecar-proxy"}
    running.write('service { name = "a" port = 1 }')
    await running.reload()
    assert set(running.local.services) == {"a"}


async def test_a_service_of_a_file_wins_over_one_that_was_registered_over_http(running: Running) -> None:
    await running.local.register_service({"Name": "a", "Port": 9})
    running.write('service { name = "a" port = 1 }')
    await running.reload()
    assert running.local.services["a"].row.port == 1


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ('service { name = "b" ', "a.hcl:1:22: expected '}' to close the block"),
        ('foo = 1 service { name = "b" }', "a.hcl:1:1: foo: unknown configuration key"),
        ('service { name = "b" } service { name = "a" port = 70000 }', "a.hcl:1:24: service: "),
        ('service { name = "b" check { args = ["x"] interval = "9s" } }', "Scripts are disabled on this agent"),
        ('service { name = "b" } log_level = "loud"', 'invalid log level "loud"'),
        ("ports { dns = 8500 }", "DNS"),
    ],
)
async def test_invalid_file_changes_nothing_and_reports_why(running: Running, text: str, said: str) -> None:
    running.write('service { name = "a" port = 1 } log_level = "warn"')
    before = await running.reload()
    running.write(text)
    with pytest.raises(BadRequest) as refused:
        await running.reload()
    assert said in refused.value.message
    assert set(running.local.services) == {"a"}
    assert running.current_config.config == before


async def test_partial_failure_is_rolled_back(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    running.write('service { name = "a" port = 1 }')
    before = await running.reload()
    register = running.local.register_service

    async def failing(definition: Any, **options: Any) -> str:
        if definition["name"] == "full":
            raise Conflict("no port is free")
        return await register(definition, **options)

    monkeypatch.setattr(running.local, "register_service", failing)
    running.write('service { name = "a" port = 2 } service { name = "b" } service { name = "full" }')
    with pytest.raises(BadRequest, match="service: no port is free"):
        await running.reload()
    assert {name: service.row.port for name, service in running.local.services.items()} == {"a": 1}
    assert running.current_config.config is before


async def test_rollback_restores_http_registrations(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    ttl = {"TTL": "1h", "Status": "passing"}
    await running.local.register_service({"Name": "a", "Port": 9, "Check": {"CheckID": "of-a", **ttl}})
    await running.local.register_check({"Name": "alone", **ttl})
    await running.local.set_ttl_status("of-a", "passing", "as it was")
    register = running.local.register_service

    async def failing(definition: Any, **options: Any) -> str:
        if definition["name"] == "full":
            raise Conflict("no port is free")
        return await register(definition, **options)

    monkeypatch.setattr(running.local, "register_service", failing)
    running.write(f'service {{ name = "a" port = 1 }} check {{ name = "alone" {TTL[8:] % ("alone", "critical")}')
    running.write('service { name = "full" }', "b.hcl")
    with pytest.raises(BadRequest, match="no port is free"):
        await running.reload()
    assert {name: service.row.port for name, service in running.local.services.items()} == {"a": 9}
    assert running.statuses() == {"alone": "passing", "of-a": "passing"}


async def test_each_component_is_notified_and_restart_only_settings_are_reported(running: Running) -> None:
    told: list[Config] = []
    running.reload.parts.append(told.append)
    running.write(
        'log_level = "debug" dns_config { node_ttl = "5s" } node_name = "other" ports { http = 1 } '
        'acl { tokens { default = "secret" } } enable_script_checks = true'
    )
    config = await running.reload()
    assert told == [config]
    assert config.log_level == "debug"
    assert config.dns_node_ttl_s == 5.0
    assert config.token_default.reveal() == "secret"
    assert config.node_name == "o"
    assert config.http_port == 8500
    assert config.enable_script_checks is False
    assert set(config.needs_restart) == {"ports.http", "enable_script_checks"}  # -node wins over node_name
    (pending,) = conditions.current()
    assert (pending.part, pending.is_critical) == ("pending restart", False)
    assert "ports.http" in pending.problem
    running.write("")
    assert (await running.reload()).log_level == "info"
    assert conditions.current() == []


async def test_definitions_loaded_at_startup_follow_the_files_too(running: Running) -> None:
    running.write('service { name = "a" }')
    running.current_config.config = load(running.argv)
    await running.reload.begin()
    running.write('service { name = "b" }')
    await running.reload()
    assert set(running.local.services) == {"b"}


def test_removing_a_setting_of_the_first_start_needs_no_restart(tmp_path: Path) -> None:
    flags = ["-server", "-bind=127.0.0.1", f"-data-dir={tmp_path}"]
    assert load(flags, running=load([*flags, "-bootstrap"])).needs_restart == ()
    assert load([*flags, "-bootstrap"], running=load(flags)).needs_restart != ()
