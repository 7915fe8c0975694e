"""Running agents obey Consul's keys for TLS, ACLs, the mesh CA and allowed networks."""

import http.client
import json
import os
import socket
import ssl
from contextlib import closing

import pytest

from tests.support.processes import ROSTRA, eventually, free_port, new_host, run

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

CLUSTER_ID = "11111111-2222-3333-4444-555555555555"
DISABLED = (500, "Connect must be enabled in order to use this endpoint")


def test_server_with_the_usual_files_of_consul(tmp_path, processes):
    host = new_host()
    port = free_port(host)

    def tls(*words):
        assert run([*ROSTRA, "tls", *words], env=dict(os.environ), cwd=tmp_path).status == 0

    tls("ca", "create")
    tls("cert", "create", "-server", f"-additional-ipaddress={host}")
    tls("cert", "create", "-cli")
    (tmp_path / "dc1-server-consul-0-key.pem").chmod(0o644)
    settings = tmp_path / "consul.hcl"
    settings.write_text(f"""
        tls {{
          defaults {{
            ca_file = "{tmp_path}/consul-agent-ca.pem"
            cert_file = "{tmp_path}/dc1-server-consul-0.pem"
            key_file = "{tmp_path}/dc1-server-consul-0-key.pem"
            verify_incoming = true
            verify_outgoing = true
          }}
          internal_rpc {{ verify_server_hostname = true }}
        }}
        acl_datacenter = "dc1"
        acl_default_policy = "deny"
        acl_master_token = "{CLUSTER_ID}"
        acl_agent_token = "{CLUSTER_ID}"
        auto_reload_config = true
        autopilot {{ min_quorum = 3 }}
        connect {{ enabled = true ca_config {{ cluster_id = "{CLUSTER_ID}" }} }}
    """)
    agent = processes.server("s1", f"-https-port={port}", f"-config-file={settings}", host=host, wait=False)
    eventually("the agent runs", lambda: "agent is running" in agent.process.log, 20)
    context = ssl.create_default_context(cafile=tmp_path / "consul-agent-ca.pem")

    def ask(method, path, body=None, token=""):
        with closing(http.client.HTTPSConnection(host, port, context=context, timeout=10)) as connection:
            connection.request(method, f"/v1/{path}", body, {"X-Consul-Token": token})
            response = connection.getresponse()
            return response.status, response.read()

    with pytest.raises((ssl.SSLError, ConnectionError)):
        ask("GET", "status/leader")
    context.load_cert_chain(tmp_path / "dc1-cli-consul-0.pem", tmp_path / "dc1-cli-consul-0-key.pem")
    eventually("the management token works", lambda: ask("PUT", "kv/a", "1", CLUSTER_ID)[0] == 200)
    assert ask("PUT", "kv/a", "1")[0] == 403
    assert json.loads(ask("GET", "operator/autopilot/configuration", token=CLUSTER_ID)[1])["MinQuorum"] == 3
    assert "every user of this host can read the private key" in agent.process.log

    eventually("the CA exists", lambda: json.loads(ask("GET", "connect/ca/roots")[1])["TrustDomain"])
    leaf = json.loads(ask("GET", "agent/connect/ca/leaf/web", token=CLUSTER_ID)[1])
    assert leaf["ServiceURI"].startswith(f"spiffe://{CLUSTER_ID}.consul/")
    shown = ask("GET", "connect/ca/configuration", token=CLUSTER_ID)[1]
    assert json.loads(shown)["Config"]["cluster_id"] == CLUSTER_ID
    other = shown.replace(b"11111111", b"99999999").replace(b'"72h"', b'"48h"')
    assert ask("PUT", "connect/ca/configuration", other, CLUSTER_ID)[0] == 200
    changed = json.loads(ask("GET", "connect/ca/configuration", token=CLUSTER_ID)[1])["Config"]
    assert changed["cluster_id"] == CLUSTER_ID
    assert changed["LeafCertTTL"] == "48h"

    settings.write_text(settings.read_text() + 'http_config { block_endpoints = ["/v1/kv"] }')
    eventually("the change is applied", lambda: ask("GET", "kv/a", token=CLUSTER_ID)[0] == 403)


@pytest.mark.long
def test_servers_with_connect_disabled_and_allowed_networks(processes):
    host = new_host()
    of_client = new_host()
    text = f'connect {{ enabled = false }} serf_lan_allowed_cidrs = ["{host}/32", "127.0.0.1/32", "{of_client}/32"]'
    server = processes.server("s1", f"-hcl={text}", host=host)
    client = processes.agent(
        "c1", f"-retry-join={host}:{server.ports.serf}", host=of_client, data_dir=processes.directory / "c1"
    )
    eventually("the client has joined", client.is_registered)
    for agent in (server, client):
        for path in (
            "connect/ca/roots",
            "agent/connect/ca/roots",
            "agent/connect/ca/leaf/web",
            "connect/ca/configuration",
        ):
            answer = agent.api.get(f"/v1/{path}")
            assert (answer.status, answer.text) == DISABLED, path

    for port in (server.ports.serf, server.ports.server):
        with socket.create_connection((host, port), timeout=10, source_address=(new_host(), 0)) as outside:
            assert outside.recv(1) == b""
    eventually("both ports refuse it", lambda: server.process.log.count("not in serf_lan_allowed_cidrs") == 2)
