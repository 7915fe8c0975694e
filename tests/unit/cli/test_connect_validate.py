"""`rostra connect ca` and `rostra validate`."""

import importlib
import re
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest


def test_the_ca_configuration_is_printed_with_tabs(rostra_cli: Any, agent: Any) -> None:
    agent.on("GET", "/v1/connect/ca/configuration", {"Provider": "consul", "Config": {"LeafCertTTL": "72h"}})
    assert rostra_cli("connect", "ca", "get-config").out == (
        '{\n\t"Provider": "consul",\n\t"Config": {\n\t\t"LeafCertTTL": "72h"\n\t}\n}\n'
    )


@pytest.mark.parametrize(
    ("words", "module", "function"),
    [
        (["agent"], "rostra.agent.main", "main"),
        (["server"], "rostra.agent.run", "main_server"),
        (["connect", "proxy"], "rostra.connect_proxy.run", "main"),
    ],
)
def test_programs_get_their_flags_untouched_and_give_the_exit_status(
    rostra_cli: Any, monkeypatch: pytest.MonkeyPatch, words: Any, module: str, function: str
) -> None:
    seen: list[list[str]] = []

    def program(argv: list[str]) -> int:
        seen.append(argv)
        return 70

    monkeypatch.setattr("rostra.runtime.process.tuning.begin_imports", lambda: None)
    stand_in = ModuleType(module)
    setattr(stand_in, function, program)
    monkeypatch.setitem(sys.modules, module, stand_in)
    package = importlib.import_module(module.rpartition(".")[0])
    monkeypatch.setattr(package, "run", stand_in, raising=False)
    assert rostra_cli(*words, "-node=x", "-hcl", "ports { dns = 53 }").status == 70
    assert seen == [["-node=x", "-hcl", "ports { dns = 53 }"]]


def test_validate_accepts_and_warns(rostra_cli: Any, tmp_path: Path) -> None:
    (tmp_path / "a.hcl").write_text(
        'data_dir = "/nonexistent/d" bind_addr = "127.0.0.1" node_name = "n" raft_protocol = 3'
    )
    done = rostra_cli("validate", f"{tmp_path}")
    assert done.status == 0
    assert done.out == "Configuration is valid!\n"
    assert done.err == "accepted because Consul knows them, without effect here: raft_protocol\n"
    assert rostra_cli("validate", "-quiet", f"{tmp_path}/a.hcl").out == ""


TWO_SIDECARS = "".join(f'service {{ name = "{name}" port = 80 connect {{ sidecar_service {{}} }} }} ' for name in "ab")


@pytest.fixture
def validate(rostra_cli, tmp_path):
    """Return a function that validates a server with further settings, in which `@` is a directory with `file`."""

    def validated(settings):
        (tmp_path / "file").touch()
        (tmp_path / "a.hcl").write_text(f'data_dir = "{tmp_path}/d" bind_addr = "127.0.0.1" server = true')
        (tmp_path / "b.hcl").write_text("bootstrap = true " + settings.replace("@", str(tmp_path)))
        return rostra_cli("validate", str(tmp_path / "a.hcl"), str(tmp_path / "b.hcl"))

    return validated


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ('client_addr = "0.0.0.0 127.0.0.1"', "client_addr: 0.0.0.0 includes 127.0.0.1"),
        ('addresses { dns = "::1 ::" }', "addresses.dns: :: includes ::1"),
        (TWO_SIDECARS + "ports { sidecar_min_port = 21000 sidecar_max_port = 21000 }", "no free port for a sidecar"),
    ],
)
def test_validate_refuses_what_starts_on_no_host(validate, settings, problem):
    done = validate(settings)
    assert done.status == 1
    assert done.err.count(problem) == 1


@pytest.mark.parametrize(
    ("settings", "obstacle"),
    [
        ('client_addr = "192.0.2.1"', "192.0.2.1 is not an address of this host"),
        ('serf_lan = "192.0.2.1"', "serf_lan: 192.0.2.1 is not an address of this host"),
        ('addresses { http = "unix://@/s" } unix_sockets { user = "nouser9" }', 'no user "nouser9"'),
        ('addresses { http = "unix://@/s" } unix_sockets { group = "nogroup9" }', 'no group "nogroup9"'),
        ('pid_file = "@/missing/pid"', "missing is not a directory"),
        ('addresses { http = "unix://@/missing/s" }', "missing is not a directory"),
        ('addresses { http = "unix://@/file" }', "file exists, and is not a socket"),
        ('data_dir = "@/file/d"', "file is not a directory"),
    ],
)
def test_validate_warns_of_what_this_host_lacks(validate, settings, obstacle):
    done = validate(settings)
    assert done.status == 0
    (warning,) = [line for line in done.err.splitlines() if "would not start on this host" in line]
    assert obstacle in warning


@pytest.mark.parametrize(
    "settings",
    [
        'client_addr = "0.0.0.0 ::"',
        'addresses { https = "0.0.0.0 192.0.2.1" }',  # the port is disabled
        'unix_sockets { user = "nouser9" }',
        'addresses { http = "unix://@/d/s" } pid_file = "@/d/pid" unix_sockets { user = "4711" }',
        TWO_SIDECARS + "ports { sidecar_min_port = 21000 sidecar_max_port = 21001 }",
    ],
)
def test_validate_sees_no_obstacle_in_what_starts(validate, settings):
    done = validate(settings)
    assert done.status == 0
    assert "would not start" not in done.err


@pytest.mark.parametrize(
    ("key", "value"),
    [("join_token", "s3cret"), ("encrypt", "s3cret"), ("bind_addr", "192.0.2.1"), ("client_addr", "192.0.2.1")],
)
def test_validate_names_the_place_of_an_unusable_value(validate, tmp_path, key, value):
    done = validate(f'\n{key} = "{value}"')
    assert re.search(rf"{re.escape(str(tmp_path))}/b\.hcl:2:\d+: {key}: (?!{key})", done.err)
    assert "s3cret" not in done.err


def test_validate_tells_one_problem_in_one_line_and_several_in_several(
    rostra_cli: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "a.hcl").write_text('data_dir = "/nonexistent/d"\nbind_addr = "127.0.0.1"\nservr = true\n')
    assert rostra_cli("validate", "a.hcl") == (
        1, "", 'Config validation failed: a.hcl:3:1: servr: unknown configuration key; did you mean "server"?\n',
    )  # fmt: skip
    (tmp_path / "b.json").write_text('{"ports": {"http": "80"}}')
    assert rostra_cli("validate", "a.hcl", "b.json").err.splitlines() == [
        'a.hcl:3:1: servr: unknown configuration key; did you mean "server"?',
        "b.json:1:12: ports.http: must be a port number, not a string",
    ]
    assert rostra_cli("validate").err == "Must specify at least one config file or directory\n"
    assert "No such file or directory" in rostra_cli("validate", "gone.hcl").err


def test_the_help_of_the_proxy_names_all_its_flags(rostra_cli: Any) -> None:
    done = rostra_cli("connect", "proxy", "-h")
    assert done.status == 0
    for flag in ("sidecar-for", "proxy-id", "service", "upstream", "listen", "service-addr", "http-addr", "token"):
        assert f"  -{flag}=" in done.out
