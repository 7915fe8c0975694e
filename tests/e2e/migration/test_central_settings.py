"""A proxy's converted definition has only its own settings, although Consul's agent merges central ones into it."""

import json
from contextlib import closing
from pathlib import Path

import pytest

from rostra.cli.api import Client, parse_address
from rostra.cli.migration.host.consul_agent import definitions
from rostra.cli.migration.host.consul_host import ConsulHost, sidecar_in
from tests.support.processes import eventually
from tests.support.real_consul import Asked, needs_consul, running_consul

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_consul]

CONFIG = """
enable_central_service_config = true
service {
  name = "web"
  port = 80
  connect { sidecar_service { proxy {
    config { handshake_timeout_ms = 7 }
    upstreams { destination_name = "db" local_bind_port = 9191 }
  } } }
}
"""
PROXY = {"config": {"handshake_timeout_ms": 7}, "upstreams": [{"destination_name": "db", "local_bind_port": 9191}]}


def test_central_settings_are_not_carried_over(tmp_path: Path) -> None:
    file = tmp_path / "consul.hcl"
    file.write_text(CONFIG)
    central = {"Config": {"local_connect_timeout_ms": 1234, "protocol": "tcp"}, "MeshGateway": {"Mode": "local"}}
    with running_consul(f"-config-file={file}", f"-data-dir={tmp_path}/data") as at, closing(Asked(*at)) as ask:
        ask("PUT", "/v1/config", {"Kind": "proxy-defaults", "Name": "global", **central})
        api = {"name": "api", "port": 81, "connect": {"sidecar_service": {"proxy": PROXY}}}
        ask("PUT", "/v1/agent/service/register", api)
        eventually("Consul merges the entry", lambda: json.dumps(ask("GET", "/v1/agent/services")).count(": 1234") == 2)

        host = ConsulHost(Client(parse_address(f"{at[0]}:{at[1]}")), [str(file)])
        services = definitions(host, takes_over=False).definitions["services"]

    proxies = [sidecar_in(one)["proxy"] for one in services]
    for proxy in proxies:
        proxy["upstreams"][0].pop("destination_type", None)
    assert proxies == [PROXY, PROXY]
