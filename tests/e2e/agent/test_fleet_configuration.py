"""A server and a client that use the settings for fleets together."""

import json
import socket
import ssl
import threading
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from rostra.runtime.clients.client_tls import client_context
from rostra.runtime.tls.secret import generate_secret
from tests.support.processes import ROSTRA, Processes, eventually, free_port, new_host, run

pytestmark = [pytest.mark.e2e, pytest.mark.slow]
MANAGEMENT = "11111111-2222-3333-4444-555555555555"
ACL = 'acl {{ enabled = true, default_policy = "deny", tokens {{ {} }} }}'


def test_client_discovers_its_server_and_recovers_without_it(processes: Processes):
    directory = processes.directory
    host = new_host()
    (directory / "key").write_text(generate_secret())
    shared = f'-hcl=encrypt = {{ file = "{directory}/key" }}'
    server = processes.agent(
        "s1",
        *("-server", "-bootstrap", shared, f"-log-file={directory}/s1.log", "-hcl=auto_encrypt { allow_tls = true }"),
        "-hcl=" + ACL.format(f'initial_management = "{MANAGEMENT}", agent = "{MANAGEMENT}"'),
        data_dir=directory / "s1",
    )
    https = free_port(host)
    processes.env["RESCUE"] = "rescue"
    client = processes.agent(
        "c1",
        *(shared, f"-retry-join=exec=echo {server.host}:{server.ports.serf}", f"-https-port={https}"),
        f"-log-file={directory}/absent/c1.log",
        "-hcl=" + ACL.format('agent_recovery = { env = "RESCUE" }'),
        f'-hcl=auto_encrypt {{ tls = true, dns_san = ["c1.example"], ip_san = ["{host}"] }}',
        host=host,
        data_dir=directory / "c1",
    )
    eventually("it has its certificate", lambda: (directory / "c1" / "auto-encrypt.json").exists(), 15)
    assert client.process.log.count("cannot write log_file") == 1
    assert set(server.process.lines) - set((directory / "s1.log").read_text().splitlines()) == set()
    context = client_context(ca_pem=server.api.get("/v1/connect/ca/roots").json()["Roots"][0]["RootCert"])
    for name in ("localhost", "127.0.0.1", "c1.example"):
        context.wrap_socket(socket.create_connection((host, https)), server_hostname=name).close()

    server.process.stop()
    client.process.stop()
    client = processes.restart(client)
    eventually("it runs again", lambda: "agent is running" in client.process.log, 15)
    request = urllib.request.Request(f"https://{host}:{https}/v1/agent/self", headers={"X-Consul-Token": "rescue"})
    with urllib.request.urlopen(request, context=context, timeout=30) as answer:
        assert json.load(answer)["Config"]["NodeName"] == "c1"


@pytest.mark.long
def test_checks_use_the_agents_certificate_after_a_reload(processes: Processes):
    directory = processes.directory
    for words in (["ca", "create"], ["cert", "create", "-server"]):
        assert run([*ROSTRA, "tls", *words], cwd=directory).status == 0
    ca, cert, key = (
        f"{directory}/{n}.pem" for n in ("consul-agent-ca", "dc1-server-consul-0", "dc1-server-consul-0-key")
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(cert, key)
    context.load_verify_locations(ca)
    context.verify_mode = ssl.CERT_REQUIRED

    class Page(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(204)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Page) as service:
        service.socket = context.wrap_socket(service.socket, server_side=True)
        threading.Thread(target=service.serve_forever, daemon=True).start()
        settings = {
            "tls": {"defaults": {"ca_file": ca, "cert_file": cert, "key_file": key}},
            "check": {"name": "c", "http": f"https://127.0.0.1:{service.server_port}/", "interval": "1s"},
        }
        (file := directory / "agent.json").write_text(json.dumps(settings))
        agent = processes.dev("dev", f"-config-file={file}")

        def check():
            return agent.api.get("/v1/agent/checks").json()["c"]

        try:
            eventually("the CA is unknown", lambda: "CERTIFICATE_VERIFY_FAILED" in check()["Output"])
            file.write_text(json.dumps({**settings, "enable_agent_tls_for_checks": True}))
            agent.api.done("/v1/agent/reload")
            eventually("the check passes", lambda: check()["Status"] == "passing")
            (directory / key).write_text("")
            assert "enable_agent_tls_for_checks" in agent.api.put("/v1/agent/reload").text
        finally:
            service.shutdown()
