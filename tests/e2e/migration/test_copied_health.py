"""The health of an attached host follows its Consul agent through rotated tokens, read failures and a stop."""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.support.migration.host import HOST, MANAGEMENT, OF_CONSUL, UPSTREAM_PORT, Host, ask, ask_consul, mesh_call
from tests.support.migration.host import namespace as namespace
from tests.support.processes import Processes, dig_short, eventually
from tests.support.real_consul import needs_consul

pytestmark = [pytest.mark.long, pytest.mark.e2e, needs_consul]


@pytest.mark.parametrize("home", ["consul", "rostra"])
def test_health_depends_on_no_copied_token(namespace: None, processes: Processes, tmp_path: Path, home: str) -> None:
    host = Host(processes, tmp_path)
    tokens = _new_tokens(host)
    host.migrate("follow", *host.source)
    host.migrate("front", *host.source, *host.files)
    if home == "rostra":
        eventually("the cut-over succeeds", lambda: not host.attempt("cut-over").status, 30, 0.5)
    assert "cache" in ask("GET", "/v1/agent/services")
    assert "cache" not in host.ask("/v1/agent/services"), "Consul's catalog refuses its token"
    _upgrade(host)
    _new_tokens(host)
    host.migrate("follow", *host.source)
    for token in tokens:
        ask("DELETE", f"/v1/acl/token/{token['AccessorID']}")
    assert _resolves()
    eventually("both clusters have deleted them", lambda: tokens[-1]["AccessorID"] not in _acl_objects(host))
    _expect_health_to_follow()
    _lose_permissions(host)
    _stop_consul(host)
    if home == "consul":
        for step in ("front", "attach", "follow"):
            host.migrate(step, "-undo")
        assert "rostra-migration" not in _acl_objects(host)


def test_moved_sidecar_outlives_its_token_and_follows_central_settings(
    namespace: None, processes: Processes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def expect_central(config: dict[str, int]) -> None:
        def timeout_ms() -> object:
            (row,) = host.ask("/v1/catalog/connect/web?merge-central-config")
            return row["ServiceProxy"].get("Config", {}).get("local_connect_timeout_ms")

        ask("PUT", "/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": config})
        eventually("the entry applies", lambda: timeout_ms() == config.get("local_connect_timeout_ms"), 20)

    monkeypatch.setitem(OF_CONSUL, "enable_central_service_config", True)
    host = Host(processes, tmp_path)
    token = ask("PUT", "/v1/acl/token", {"ServiceIdentities": [{"ServiceName": "web"}]})
    proxy = {"Upstreams": [{"DestinationName": "web", "LocalBindPort": UPSTREAM_PORT}]}
    sidecar = {"Proxy": proxy, "Check": {"TTL": "1h", "Status": "passing"}}
    web = {"Name": "web", "Port": 8500, "Connect": {"SidecarService": sidecar}}
    ask("PUT", f"/v1/agent/service/register?token={token['SecretID']}", web)
    ask("PUT", "/v1/agent/service/register", {"Name": "gateway", "Kind": "mesh-gateway", "Port": 8443})
    ask("POST", "/v1/connect/intentions", {"SourceName": "web", "DestinationName": "web", "Action": "allow"})
    host.migrate("follow", *host.source)
    host.migrate("attach", *host.source, *host.files)
    assert host.ask("/v1/catalog/service/gateway")
    expect_central({"local_connect_timeout_ms": 1234})
    host.migrate("sidecar", "web")
    expect_central({"local_connect_timeout_ms": 9999})
    expect_central({})
    ask("DELETE", f"/v1/acl/token/{token['AccessorID']}")
    eventually("both clusters have deleted it", lambda: token["AccessorID"] not in _acl_objects(host))
    eventually("the sidecar works", mesh_call)


def _new_tokens(host: Host) -> list[Any]:
    """Give Consul's agent new default, agent and service tokens, and the commands a new management token."""
    of_web = {"ServiceIdentities": [{"ServiceName": "web"}]}
    of_node = {"NodeIdentities": [{"NodeName": "o", "Datacenter": "dc1"}]}
    bodies = ({"Policies": [{"Name": "global-management"}]}, of_web, of_node, of_web)
    tokens = [ask("PUT", "/v1/acl/token", body) for body in bodies]
    management, service, agent, default = (token["SecretID"] for token in tokens)
    eventually("Consul has them", lambda: all(ask_consul(f"/v1/acl/token/{one['AccessorID']}") for one in tokens))
    (host.directory / "token").write_text(management)
    file = host.directory / "consul.json"
    config = json.loads(file.read_text())
    config["acl"]["tokens"] |= {"agent": agent, "default": default}
    config["services"][1:] = [{"name": "web", "token": service, "check": {"ttl": "1h", "status": "passing"}}]
    file.write_text(json.dumps(config))
    ask("PUT", "/v1/agent/reload")
    eventually("the service resolves", _resolves)
    return tokens


def _upgrade(host: Host) -> None:
    """Restart with a management token in the attachment, as release 454b3492 stored it."""
    host.agent.process.stop()
    file = host.processes.directory / "o/consul-agent.json"
    earlier = {"token": MANAGEMENT, "service_tokens": {"web": MANAGEMENT}, "check_tokens": {"disk": MANAGEMENT}}
    file.write_text(json.dumps(json.loads(file.read_text()) | earlier))
    host.processes.restart(host.agent)
    eventually("the management token is replaced", lambda: MANAGEMENT not in file.read_text(), 60)


def _lose_permissions(host: Host) -> None:
    policy = ask("GET", "/v1/acl/policy/name/rostra-migration-host")
    ask("DELETE", f"/v1/acl/policy/{policy['ID']}")
    eventually("the failure is reported", lambda: "Consul hides service" in str(host.status()["Problems"]), 30)
    assert "rostra migrate attach" in host.status()["Problems"][-1]
    assert _resolves()
    host.migrate("attach", *host.source)
    _expect_health_to_follow()


def _stop_consul(host: Host) -> None:
    host.consul.kill_tree()
    eventually("the host is drained", lambda: not _resolves(), 20, 0.5)
    assert "is stopped" in host.status()["Problems"][0]
    host.processes.start(host.consul.popen.args)
    eventually("the host is back", lambda: _resolves() and not host.status()["Problems"], 60, 0.5)


def _expect_health_to_follow() -> None:
    ask("PUT", "/v1/agent/check/fail/service:web")
    eventually("the failed instance leaves DNS", lambda: not _resolves())
    ask("PUT", "/v1/agent/check/pass/service:web")
    eventually("the instance returns", _resolves)


def _resolves() -> bool:
    return dig_short(HOST, 8600, "web.service.consul") == [HOST]


def _acl_objects(host: Host) -> str:
    return str([read(f"/v1/acl/{kind}") for read in (host.ask, ask_consul) for kind in ("tokens", "policies")])
