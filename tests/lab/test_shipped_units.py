"""Each feature that runs a program, loads a script or opens a user's file, in the sandbox of the shipped units.

test_migrate_live.py covers the migration's copier, and test_operate.py the backup unit. The lookup of cloud instances
is started like the program of `exec=`. The application stands in for Docker's engine and for an identity provider.
"""

import json
import shutil
import socket
import ssl
from collections import Counter

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from rostra.agent.proxies.xds.shapes import address, extension
from tests.lab import packaged
from tests.lab.checkout import write_files
from tests.lab.packaged import connect, get, service
from tests.support.mesh.extensions import script
from tests.support.mesh_entries import entry
from tests.support.processes import eventually

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(1800)]

KEY = ec.generate_private_key(ec.SECP256R1())
TOKEN = f"Authorization: Bearer {jwt.encode({'iss': 'lab', 'exp': 2**32}, KEY, 'ES256')}\r\n"
CA = "/srv/tls/consul-agent-ca.pem"
CERTIFICATE = "/srv/tls/dc1-server-consul-0.pem"
PRIVATE_KEY = "/srv/tls/dc1-server-consul-0-key.pem"
LUA = "function envoy_on_response(response) response:headers():add('x-ran', 'yes') end"
#: Creates executable memory as a JIT compiler does, and then a file named after its argument.
PROGRAM = """#!/usr/bin/python3
import mmap, sys, tempfile
mmap.mmap(-1, 1, mmap.MAP_PRIVATE, mmap.PROT_WRITE | mmap.PROT_EXEC)
tempfile.TemporaryFile()
open(f"/var/log/consul/ran-{sys.argv[1]}", "w")
"""
PORTS = {"tcp": 9001, "lua": 9002, "local-keys": 9003, "remote-keys": 9004, "outside": 9005, "authorized": 9006}
HATCH_PORT = 9007
GATEWAY_PORT = 9008
HTTPS_PORT = 8501


def files():
    keys = [jwt.algorithms.ECAlgorithm.to_jwk(KEY.public_key(), as_dict=True)]
    return {
        "srv/response": json.dumps({"keys": keys, "Id": "a", "Running": False, "ExitCode": 0}),
        "srv/script.lua": LUA,
        "srv/secret": "U5nMDtFY3HYnsmEwLDyg1p7ZMDPM3bRSS9BKpFwqdbU=",
        "usr/local/bin/program": PROGRAM,
        # The manual asks for these three.
        "etc/systemd/system/rostra.service.d/logs.conf": "[Service]\nLogsDirectory=consul\n",
        "etc/systemd/system/rostra-server.service.d/logs.conf": "[Service]\nLogsDirectory=consul\n",
        "etc/systemd/system/rostra-proxies.service.d/sockets.conf": "[Service]\nReadWritePaths=/srv/mesh\n",
    }


def hatch_with_script_file():
    route = {"match": {"prefix": "/"}, "direct_response": {"status": 200}}
    lua = extension("filters.http.lua.v3.Lua", default_source_code={"filename": "/srv/script.lua"})
    http = extension(
        "filters.network.http_connection_manager.v3.HttpConnectionManager",
        stat_prefix="own",
        route_config={"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": [route]}]},
        http_filters=[lua, extension("filters.http.router.v3.Router")],
    )
    listener = {"address": address("127.0.0.1", HATCH_PORT), "filter_chains": [{"filters": [http]}]}
    return {"local_bind_port": HATCH_PORT, "config": {"envoy_listener_json": json.dumps(listener)}}


def with_upstream(name, upstream, **proxy):
    return {"name": name, "connect": {"sidecar_service": {"proxy": {"upstreams": [upstream], **proxy}}}}


def services():
    yield service("web", PORTS)
    yield from (service(name) for name in PORTS if name != "outside")
    yield {"name": "outside", "port": 8443}
    yield {"name": "exit", "kind": "terminating-gateway", "port": 8445}
    yield {"name": "edge", "kind": "api-gateway", "address": "127.0.0.1"}
    yield with_upstream("hatch", {"destination_name": "lua", **hatch_with_script_file()})
    for engine in ("builtin", "envoy"):
        upstream = {"destination_name": engine, "local_bind_socket_path": f"/srv/mesh/{engine}.sock"}
        yield with_upstream(engine, upstream, config={"engine": engine}) | {"socket_path": f"/run/{engine}.sock"}


def entries():
    yield entry("proxy-defaults", "global", AccessLogs={"Enabled": True, "Type": "file", "Path": "mesh.log"})
    yield entry("service-defaults", "lua", Protocol="http", EnvoyExtensions=[script(LUA)])
    target = {"Config": {"HttpService": {"Target": {"URI": "127.0.0.1:8080", "Timeout": "30s"}}}}
    authorizer = {"Name": "builtin/ext-authz", "Required": True, "Arguments": target}
    yield entry("service-defaults", "authorized", Protocol="http", EnvoyExtensions=[authorizer])
    remote = {"URI": "https://127.0.0.1:8444/", "JWKSCluster": {"TLSCertificates": {"TrustedCA": {"Filename": CA}}}}
    for name, keys in (("local-keys", {"Local": {"Filename": "/srv/response"}}), ("remote-keys", {"Remote": remote})):
        yield entry("service-defaults", name, Protocol="http")
        yield entry("jwt-provider", name, Issuer="lab", JSONWebKeySet=keys)
        sources = [{"Name": "web", "Action": "allow"}]
        yield entry("service-intentions", name, JWT={"Providers": [{"Name": name}]}, Sources=sources)
    outside = {"Name": "outside", "CAFile": CA, "CertFile": CERTIFICATE, "KeyFile": PRIVATE_KEY, "SNI": "localhost"}
    yield entry("terminating-gateway", "exit", Services=[outside])
    yield entry("file-system-certificate", "edge", Certificate=CERTIFICATE, PrivateKey=PRIVATE_KEY)
    tls = {"Certificates": [{"Kind": "file-system-certificate", "Name": "edge"}]}
    yield entry("api-gateway", "edge", Listeners=[{"Name": "a", "Port": GATEWAY_PORT, "Protocol": "http", "TLS": tls}])
    yield entry("http-route", "all", Parents=[{"Name": "edge"}], Rules=[{"Services": [{"Name": "lua"}]}])


CHECKS = {
    "script": {"args": ["program", "check"]},
    "unit": {"os_service": "ssh.service"},
    "docker": {"docker_container_id": "a", "args": ["true"]},
    "client-certificate": {"http": "https://127.0.0.1:8443/"},
}
SETTINGS = {
    "checks": [{"id": name, "name": name, "interval": "10s", **check} for name, check in CHECKS.items()],
    "watches": [{"type": "nodes", "args": ["program", "watch"]}],
    "encrypt": {"file": "/srv/secret"},
    "tls": {"defaults": {"ca_file": CA, "cert_file": CERTIFICATE, "key_file": PRIVATE_KEY}},
    "ports": {"https": HTTPS_PORT},
    "proxy": {"escape_hatches": True},
    "log_file": "/var/log/consul/",
    "pid_file": "/var/lib/rostra/agent.pid",
    "auto_reload_config": True,
    "disable_remote_exec": False,
    "enable_agent_tls_for_checks": True,
    "enable_local_script_checks": True,
    "enable_syslog": True,
}


@pytest.fixture(scope="module")
def host(lab):
    host = packaged.add_host(lab, "u1")
    write_files(host.directory / "root", files())
    host.said("install", "-d", "-o", "rostra", "/srv/tls", "/srv/mesh")
    certify = "cd /srv/tls; rostra tls ca create; rostra tls cert create -server"
    host.said("runuser", "-u", "rostra", "--", "sh", "-ec", certify)
    packaged.start_application(host, "8443", CERTIFICATE, PRIVATE_KEY, CA)
    packaged.start_application(host, "8444", CERTIFICATE, PRIVATE_KEY)
    for name in ("docker", "builtin", "envoy"):
        packaged.start_application(host, f"/run/{name}.sock")
    packaged.start_node(host, services=list(services()), config_entries={"bootstrap": list(entries())}, **SETTINGS)
    return host


def assert_serves_a_thousand_requests(open_connection, has_script=False):
    def responses(count):
        with open_connection() as connection:
            return Counter(
                (one.status, "x-ran" in one.headers) for one in (get(connection, TOKEN) for _ in range(count))
            )

    eventually("it is served", lambda: responses(1) == {(200, has_script): 1}, 60)
    assert sum((responses(100) for _ in range(10)), Counter()) == {(200, has_script): 1000}


def over_tls(host, port):
    context = ssl.create_default_context(cafile=host.directory / f"root{CA}")
    return context.wrap_socket(connect(host.namespace, port), server_hostname="localhost")


@pytest.mark.parametrize("name", PORTS)
def test_upstream(host, name):
    assert_serves_a_thousand_requests(lambda: connect(host.namespace, PORTS[name]), has_script=name == "lua")
    with connect(host.namespace, PORTS[name]) as without_token:
        assert (get(without_token).status in (401, 403)) == name.endswith("keys")


def test_script_file_of_an_escape_hatch(host):
    assert_serves_a_thousand_requests(lambda: connect(host.namespace, HATCH_PORT), has_script=True)


def test_certificate_file_of_a_gateway_and_access_log(host):
    assert_serves_a_thousand_requests(lambda: over_tls(host, GATEWAY_PORT), has_script=True)
    log = "/var/lib/rostra/access-logs/mesh.log"
    eventually("the requests are logged", lambda: int(host.said("grep", "-c", "GET", log)) >= 1000, 30)


@pytest.mark.parametrize("engine", ["builtin", "envoy"])
def test_unix_sockets(host, engine):
    def open_connection():
        connection = socket.socket(socket.AF_UNIX)
        connection.settimeout(60)
        connection.connect(str(host.directory / f"root/srv/mesh/{engine}.sock"))
        return connection

    assert_serves_a_thousand_requests(open_connection)


def test_certificate_file_of_the_api(host):
    assert_serves_a_thousand_requests(lambda: over_tls(host, HTTPS_PORT))


def test_checks(host):
    def all_pass():
        checks = [one for one in json.loads(host.said("rostra", "watch", "-type=checks")) if one["CheckID"] in CHECKS]
        assert [one["Status"] for one in checks] == ["passing"] * len(CHECKS), checks
        return True

    eventually("all pass", all_pass, 30, every_s=1)


def test_programs_of_the_agent(host):
    host.said("rostra", "exec", "-wait=10s", "program exec")
    for name in ("check", "watch", "exec"):
        eventually(f"the program has run for {name}", (host.directory / f"root/var/log/consul/ran-{name}").exists, 30)


def test_reader_of_the_audit_log(host):
    host.said("rostra", "intention", "create", "audited", "tcp")
    eventually("it is found", lambda: "audited" in host.said("rostra", "audit", "search"), 30)


def test_log_outputs_and_watched_configuration(host):
    assert host.said("cat", "/var/log/consul/consul.log")
    assert host.said("journalctl", "--quiet", "--identifier=consul")
    assert host.said("cat", SETTINGS["pid_file"]).strip() == packaged.main_pid(host, "rostra")
    write_files(host.directory / "root", {"etc/rostra.d/added.hcl": 'service { name = "added" }'})
    eventually("it is registered", lambda: "added" in host.said("rostra", "catalog", "services"), 30)


VAULT = """
export VAULT_ADDR=https://127.0.0.1:8200 VAULT_CACERT=/run/secrets/vault-ca.pem VAULT_TOKEN=root
mkdir /run/secrets
systemd-run --setenv=HOME=/root vault server -dev-tls -dev-tls-cert-dir=/run/secrets -dev-root-token-id=root
until vault secrets enable -max-lease-ttl=87600h pki; do sleep 1; done
vault write pki/root/generate/internal common_name=lab key_type=ec ttl=87600h
echo 'path "pki/*" { capabilities = ["read", "update", "sudo"] }' | vault policy write mesh -
vault auth enable approle
vault write auth/approle/role/mesh policies=mesh role_id=mesh
vault write -force -field=secret_id auth/approle/role/mesh/secret-id > /run/secrets/secret-id
chown -R rostra /run/secrets
"""


@pytest.mark.skipif(not shutil.which("vault"), reason="vault is not on the PATH")
def test_server_reads_the_credentials_of_vault(host):
    shutil.copy(shutil.which("vault"), host.directory / "root/usr/local/bin")
    host.said("sh", "-ec", VAULT)
    login = {"Type": "approle", "Params": {"role_id": "mesh", "secret_id_file_path": "/run/secrets/secret-id"}}
    vault = {"Address": "https://127.0.0.1:8200", "CAFile": "/run/secrets/vault-ca.pem", "RootPKIPath": "pki"}
    config = {"Provider": "vault", "Config": vault | {"AuthMethod": login}}
    write_files(host.directory / "root", {"srv/ca.json": json.dumps(config)})
    host.said("rostra", "connect", "ca", "set-config", "-config-file=/srv/ca.json")
    eventually("Vault is the CA", lambda: "vault" in host.said("rostra", "connect", "ca", "get-config"), 60, 1)


def test_client_runs_the_program_that_finds_its_servers(host):
    host.said("systemctl", "stop", "rostra", "rostra-server", "rostra-proxies")
    client = {"data_dir": "/var/lib/rostra/client", "bind_addr": host.address, "encrypt": SETTINGS["encrypt"]}
    client["retry_join"] = ["exec=/usr/local/bin/program join"]
    write_files(host.directory / "root", {"etc/rostra.d/node.json": json.dumps(client)})
    host.said("systemctl", "start", "--no-block", "rostra")
    eventually("it has run", (host.directory / "root/var/log/consul/ran-join").exists, 30)
