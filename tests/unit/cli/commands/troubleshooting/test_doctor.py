"""`rostra doctor` as a person reads it, on a host whose agent does not run."""

import json
import threading
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingUnixStreamServer
from typing import Any

import pytest

from rostra.agent.config import in_force
from rostra.cli.commands.troubleshooting import doctor
from rostra.cli.doctor import host
from rostra.cli.doctor.facts import Process
from rostra.runtime.tls.secret import generate_secret
from tests.support.ports import kept_port


def test_a_fault_says_what_was_found_and_how_to_fix_it(rostra_cli: Any, tmp_path: Path) -> None:
    file = tmp_path / "agent.hcl"
    ports = f"ports {{ http = {kept_port()}, dns = -1 }}"  # doctor must not probe another agent's default ports
    file.write_text(f'data_dir = "{tmp_path}/data"\nencrypt = "{generate_secret()}"\nbind_addr = "127.0.0.1"\n{ports}')
    file.chmod(0o644)
    done = rostra_cli("doctor", f"-config-file={file}")
    assert done.status == 1
    assert f"FAIL  secret-files       {file} contains a secret and is readable by other users\n" in done.out
    assert f"Fix: chmod o-rwx {file}\n" in done.out
    assert "ok    configuration      the configuration is valid\n" in done.out
    assert "SKIP  leader             the agent is not running\n" in done.out
    assert "n/a   https-certificate  HTTPS is disabled\n" in done.out
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize(
    "setting",
    [
        'acl { tokens { replication = "s3cret" } }',
        'service { name = "web", token = "s3cret" }',
        'check { name = "job", ttl = "1m", token = "s3cret" }',
    ],
)
def test_other_tokens_in_a_readable_file_are_found(rostra_cli, tmp_path, setting):
    file = tmp_path / "agent.hcl"
    ports = f"ports {{ http = {kept_port()}, dns = -1 }}"
    file.write_text(f'data_dir = "{tmp_path}/data"\nbind_addr = "127.0.0.1"\n{ports}\n{setting}')
    file.chmod(0o644)
    assert f"{file} contains a secret" in rostra_cli("doctor", f"-config-file={file}").out


def test_json_lists_every_test_by_name(rostra_cli: Any, tmp_path: Path) -> None:
    (tmp_path / "agent.json").write_text('{"data_dri": 1}')
    done = rostra_cli("doctor", f"-config-dir={tmp_path}", "-format=json")
    told = json.loads(done.out)
    assert done.status == 1
    assert told["Healthy"] is False
    first = told["Findings"][0]
    assert first["Name"] == "configuration"
    assert first["Status"] == "fault"
    assert 'data_dri: unknown configuration key; did you mean "data_dir"?' in first["Found"]
    assert {one["Status"] for one in told["Findings"]} == {"fault", "unknown"}
    assert {(one["Skipped"], one["Found"]) for one in told["Findings"] if one["Status"] == "unknown"} == {
        (True, "the configuration cannot be read")
    }


def test_no_token_is_sent_to_another_program_on_the_agents_port(
    rostra_cli: Any, agent: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("CONSUL_HTTP_ADDR", raising=False)
    port = int(agent.address.rpartition(":")[2])
    agent.answers["GET", "/v1/agent/version"] = (200, {"Rostra": "0.2.0"})
    agent.answers["GET", "/v1/status/leader"] = (200, "127.0.0.1:8300")
    agent.answers["GET", "/v1/status/peers"] = (200, ["127.0.0.1:8300"])
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "acl-tokens.json").write_text('{"agent": "of-the-agent"}')
    settings = {
        "data_dir": f"{tmp_path}/data",
        "bind_addr": "127.0.0.1",
        "ports": {"http": port, "dns": -1},
        "acl": {"enabled": True, "enable_token_persistence": True, "tokens": {"default": "by-default"}},
        "services": [{"name": "web", "port": 80, "token": "of-a-service"}],
    }
    (tmp_path / "agent.json").write_text(json.dumps(settings))
    rostra_cli("doctor", f"-config-file={tmp_path}/agent.json")
    assert agent.asked
    assert not {name.lower() for one in agent.asked for name in one.headers} & {"x-consul-token", "authorization"}


@pytest.mark.parametrize("variable", ["CONSUL_HTTP_TOKEN_FILE", "CONSUL_NAMESPACE"])
def test_an_unusable_client_setting_is_named_in_one_line(
    rostra_cli: Any, agent: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    monkeypatch.setenv(variable, f"{tmp_path}/missing")
    settings = {"data_dir": f"{tmp_path}/data", "bind_addr": "127.0.0.91", "client_addr": "127.0.0.91"}
    (tmp_path / "agent.json").write_text(json.dumps(settings))
    done = rostra_cli("doctor", f"-config-dir={tmp_path}", f"-http-addr={agent.address}")
    assert done.status == 2
    assert done.out == ""
    assert done.err.count("\n") == 1
    assert (f"token file {tmp_path}/missing" if variable.endswith("FILE") else variable) in done.err


def test_unresponsive_address_is_the_only_failure_without_a_configuration(
    rostra_cli: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(doctor, "CONFIG_DIR", str(tmp_path))
    address = f"127.0.0.1:{kept_port()}"
    done = rostra_cli("doctor", f"-http-addr={address}", "-format=json")
    (failed,) = (one for one in json.loads(done.out)["Findings"] if one["Status"] == "fault")
    assert done.status == 1
    assert failed["Name"] == "agent"
    assert address in failed["Found"]


@pytest.mark.parametrize(
    ("status", "changed", "is_skipped"),
    [(200, {}, False), (200, {"DNSPort": 1}, True), (200, {"DNSDomain": "other."}, True), (403, {}, True)],
)
def test_defaults_are_assumed_only_if_the_agent_at_the_default_address_confirms_them(
    rostra_cli: Any,
    agent: Any,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    status: int,
    changed: dict[str, object],
    is_skipped: bool,
) -> None:
    defaults = in_force.read_configuration(["-dev", f"-http-port={agent.address.rpartition(':')[2]}", "-dns-port=-1"])
    monkeypatch.setattr(in_force, "read_configuration", lambda _: defaults)
    monkeypatch.setattr(host, "ask_resolver", lambda _: None)
    monkeypatch.setattr(doctor, "CONFIG_DIR", str(tmp_path))
    reported = {"DNSPort": -1, "DNSDomain": "consul.", "DNSAddrs": []} | changed
    agent.answers["GET", "/v1/agent/version"] = (200, {"Rostra": "0.2.0"})
    agent.answers["GET", "/v1/agent/self"] = (status, {"DebugConfig": reported})
    done = rostra_cli("doctor", f"-http-addr={agent.address}")
    assert ("SKIP  dns " in done.out) == is_skipped


def test_no_token_is_sent_to_another_programs_unix_socket(rostra_cli, tmp_path, monkeypatch):
    headers = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            headers.append(str(self.headers))
            self.send_response_only(200 if self.path == "/v1/agent/version" else 500)
            self.end_headers()
            self.wfile.write(b"{}")

    settings = {
        "data_dir": f"{tmp_path}/data",
        "bind_addr": "127.0.0.1",
        "ports": {"http": kept_port(), "dns": -1},
        "acl": {"enabled": True, "tokens": {"agent": "of-the-agent"}},
    }
    (tmp_path / "agent.json").write_text(json.dumps(settings))
    monkeypatch.setattr(host, "holder", lambda _: Process(1, 65536))  # the agent runs without its socket
    monkeypatch.setenv("CONSUL_HTTP_ADDR", f"unix://{tmp_path}/a.sock")
    with ThreadingUnixStreamServer(f"{tmp_path}/a.sock", Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        rostra_cli("doctor", f"-config-file={tmp_path}/agent.json")
        server.shutdown()
    assert headers
    assert "of-the-agent" not in "".join(headers)


def test_another_agent_is_not_tested_in_place_of_a_stopped_one(rostra_cli, agent, tmp_path, monkeypatch):
    monkeypatch.setenv("CONSUL_HTTP_ADDR", agent.address)
    agent.answers["GET", "/v1/agent/version"] = (200, {"Rostra": "0.2.0"})
    settings = {"data_dir": f"{tmp_path}/data", "bind_addr": "127.0.0.1", "ports": {"http": kept_port(), "dns": -1}}
    (tmp_path / "agent.json").write_text(json.dumps(settings))
    done = rostra_cli("doctor", f"-config-dir={tmp_path}")
    assert not agent.asked
    assert "FAIL  agent " in done.out
    assert "SKIP  offline-start      the agent is not running\n" in done.out


def test_script_that_ignores_the_other_hosts_also_ignores_their_servers():
    assert doctor._ignored(["refused-traffic"]) == {"refused-traffic", "server-health"}
    assert doctor._ignored(["disk-sync"]) == {"disk-sync"}
