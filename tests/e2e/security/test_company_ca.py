"""A company's CA and its servers work with the mesh, its gateways and health checks."""

import json
import ssl
import tempfile
from contextlib import closing
from pathlib import Path

import pytest
from cryptography import x509

from rostra.runtime.parsing.inputs import in_memory
from tests.support.company_ca import authority, constraints, deliveries, issue, leaf
from tests.support.mesh_entries import entry
from tests.support.processes import eventually, free_port
from tests.support.tls_servers import HOST, Case, serving
from tests.support.traffic import ONE_THREAD, App, ask, caller, needs_envoy, over_tls, reaches, serve, status, write

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


@pytest.fixture
def files():
    """Write a file that Envoy's user can read, and return its path."""
    with tempfile.TemporaryDirectory() as directory:
        Path(directory).chmod(0o755)

        def write_file(name, content):
            Path(directory, name).write_bytes(content.encode() if isinstance(content, str) else content)
            return f"{directory}/{name}"

        yield write_file


def wait_for_root(agent, root):
    def is_active():
        return any(one["Active"] and one["RootCert"] == root.pem for one in roots()["Roots"])

    def roots():
        return agent.api.get("/v1/connect/ca/roots").json()

    eventually("the root signs", is_active, 60)


def import_under(agent, files, root, *limits):
    """Import an intermediate below an issuing CA with these constraints, from files in an unusual order."""
    issuing = authority("issuing", root, *limits)
    request = x509.load_pem_x509_csr(agent.said("connect", "ca", "csr").encode())
    own = issue("mesh", issuing, x509.BasicConstraints(True, 0), public_key=request.public_key())
    paths = files("root.cer", root.der), files("chain.p7b", deliveries(issuing, own)["PKCS #7"])
    return agent.rostra("connect", "ca", "import", *paths)


def ingress(port, *hosts):
    listener = {"Port": port, "Protocol": "http", "Services": [{"Name": "api", "Hosts": hosts}]}
    return entry("ingress-gateway", "edge", TLS={"Enabled": True}, Listeners=[listener])


@needs_envoy
@pytest.mark.long
@pytest.mark.parametrize("path_length", [None, 0])
def test_subordinate_ca_is_the_only_root_of_the_mesh(processes, path_length):
    agent = processes.dev("site", ONE_THREAD)
    root = authority("root")
    subordinate = authority("subordinate", root, path_length=path_length, key_type="RSA-2048")
    given = {"PrivateKey": subordinate.key_pem, "RootCert": root.pem + subordinate.pem}

    agent.said("connect", "ca", "set-config", "-config-file=-", stdin=json.dumps({"Config": given}).encode())

    wait_for_root(agent, subordinate)
    assert root.pem not in agent.api.get("/v1/connect/ca/roots").text.replace("\\n", "\n")
    with closing(App(agent.host, "web")) as web, closing(App(agent.host, "db")) as db:
        write(agent, entry("service-defaults", "web", Protocol="http"))
        serve(agent, "web", web)
        serve(agent, "db", db)
        for at, name in zip(caller(agent, "client", "web", "db"), ("web", "db")):
            reaches(at, name)
    assert agent.api.get("/v1/connect/ca/health").text == "passing"


@needs_envoy
def test_host_that_the_ca_forbids_never_reaches_a_gateway(processes, files):
    agent = processes.dev("site", ONE_THREAD)
    root = authority("root")
    port = free_port(agent.host)
    write(agent, entry("service-defaults", "api", Protocol="http"), ingress(port, "shop.example.test"))
    refused = import_under(agent, files, root, constraints(["consul"]))
    assert "the host shop.example.test, because the CA CN=issuing permits only DNS:consul" in refused.err
    assert import_under(agent, files, root, constraints(["example.test"])).status == 0
    wait_for_root(agent, root)

    added = agent.api.put("/v1/config", ingress(port, "shop.example.test", "shop.example.org"))

    assert added.status == 500
    assert "the host shop.example.org, because the CA CN=issuing permits only DNS:example.test" in added.text
    with closing(App(agent.host, "api")) as api:
        serve(agent, "api", api)
        agent.api.done("/v1/agent/service/register", {"Name": "edge", "Kind": "ingress-gateway", "Address": agent.host})
        context = ssl.create_default_context(cadata=root.pem)
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT

        def is_served():
            with closing(over_tls((agent.host, port), context, "shop.example.test")) as connection:
                return ask(connection, host="shop.example.test").status == 200

        eventually("the gateway serves the permitted host", is_served, 60, 0.2)


def test_import_names_a_file_without_a_certificate(processes, files):
    done = processes.rostra(
        "connect", "ca", "import", files("a.pem", authority("a").pem), files("root.cer", b"\x30\x82")
    )

    assert done.status == 1
    assert "root.cer has no certificate as PEM, DER or PKCS #7" in done.err


@needs_envoy
def test_terminating_gateway_reports_why_a_handshake_fails(processes, files):
    agent = processes.dev("site", ONE_THREAD)
    name = "app.example.test"
    cases = {
        "good": Case(version="1.2", key="P-384", names=(f"{name}.", name)),
        "misnamed": Case(names=(name, "db.example.test")),
        "old": Case(version="1.1", names=(name, name)),
    }
    with serving(cases.values()) as servers:
        links = []
        for service, server in zip(cases, servers):
            instance = {"Service": service, "Port": server.port}
            agent.api.done("/v1/catalog/register", {"Node": "far", "Address": HOST, "Service": instance})
            ca_file = files(service, ssl.PEM_cert_to_DER_cert(server.ca_pem))
            links.append({"Name": service, "CAFile": ca_file, "SNI": server.case.names[0]})
        write(agent, entry("service-defaults", "misnamed", Protocol="http"))
        write(agent, entry("terminating-gateway", "exit", Services=links))
        gateway = {"Name": "exit", "Kind": "terminating-gateway", "Port": free_port(agent.host)}
        agent.api.done("/v1/agent/service/register", gateway)
        good, *failing = caller(agent, "web", *cases)
        eventually("the good server responds", lambda: ask(good).status == 200, 60, 0.2)

        def problems():
            for at in failing:
                with pytest.raises((AssertionError, OSError)):
                    assert ask(at).status == 200
            return len(found := status(agent, "exit")["Problems"]) == 2 and found

        misnamed, old = eventually("both are reported", problems, 60, 0.5)

    assert "the server of misnamed failed" in misnamed
    assert "db.example.test" in misnamed
    assert "PROTOCOL" in old
    assert "TLS handshake with an external server failed" in agent.process.log


def test_check_has_its_own_ca_client_certificate_and_statuses(processes, files):
    root = authority("root")
    served, client, renewed = leaf(root, HOST), leaf(authority("other"), "client"), leaf(root, "client")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_verify_locations(cadata=root.pem)
    context.verify_mode = ssl.CERT_REQUIRED
    with in_memory(served.pem + served.key_pem) as path:
        context.load_cert_chain(path)
    with closing(App(HOST, "app", context)) as app:
        app.status = lambda: 401
        check = {"name": "own", "http": f"https://{HOST}:{app.port}/", "interval": "1s", "expected_statuses": [401]}
        own = {"tls_ca_file": files("ca", root.der), "tls_cert_file": files("cert", client.pem)}
        own["tls_key_file"] = files("key", client.key_pem)
        agent = processes.dev("site", f"-config-file={files('check.json', json.dumps({'check': check | own}))}")

        def result():
            found = agent.api.get("/v1/agent/checks").json()["own"]
            return found["Output"] and found["Status"]

        assert eventually("the check has run", result) == "critical"
        files("cert", renewed.pem)
        files("key", renewed.key_pem)
        eventually("the renewed certificate applies", lambda: result() == "passing")
        files("key", "")
        eventually("a broken file is reported", lambda: "keeps using the previous version" in agent.process.log)
        assert result() == "passing"
        app.status = lambda: 200
        eventually("only the expected status passes", lambda: result() == "critical")

    for path, body in {
        "check": check | own,
        "service": {"name": "a", "check": check | own},
    }.items():
        refused = agent.api.put(f"/v1/agent/{path}/register", body)
        assert refused.status == 400
        assert "only the agent's configuration files may set tls_ca_file" in refused.text
    sidecar = {"name": "a", "port": 1, "connect": {"sidecar_service": {"check": check | own}}}
    assert agent.api.put("/v1/agent/service/register", sidecar).status == 400
    agent.api.done("/v1/agent/check/register", check | {"name": "over HTTP"})
