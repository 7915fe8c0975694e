"""The effect of flags and commands that scripts written for Consul use."""

import base64
import json
import os
import socket
import subprocess
import tarfile

import pytest
from cryptography import x509

from rostra.cli.diagnosis import FAIL, Result
from rostra.server.state.key_value.kv import SetKey
from tests.support.snapshots import snapshot_of
from tests.support.state.log import FOUNDING, Log

ID = "11111111-2222-3333-4444-555555555555"
INDEXES = {"Hash": "q80=", "CreateIndex": 7, "ModifyIndex": 9}
TOKEN = {"AccessorID": ID, "Description": "", "Local": False, "CreateTime": "now", **INDEXES}
WEB = {"TemplateName": "builtin/service", "TemplateVariables": {"Name": "web"}}
DNS = {"TemplateName": "builtin/dns", "TemplateVariables": {"Name": ""}}


def test_a_refused_flag_passes_if_it_asks_for_nothing(rostra_cli, agent):
    agent.on("PUT", "/v1/agent/force-leave/n", b"")
    assert rostra_cli("force-leave", "-wan=false", "-partition=default", "-partition=", "n").status == 0
    done = rostra_cli("force-leave", "-partition=team", "n")
    assert "-partition is not supported: there are no admin partitions" in done.err
    assert len(agent.asked) == 1


def test_meta_adds_the_hash_and_the_indexes(rostra_cli, agent):
    agent.on("GET", "/v1/acl/tokens", [TOKEN])
    agent.on("GET", "/v1/acl/auth-method/m", {"Name": "m", "CreateIndex": 7, "ModifyIndex": 9})
    assert "Index" not in rostra_cli("acl", "token", "list").out
    assert (
        "Hash:          abcd\nCreate Index:  7\nModify Index:  9\n" in rostra_cli("acl", "token", "list", "-meta").out
    )
    assert rostra_cli("acl", "auth-method", "read", "-name=m", "-meta").out.endswith("Modify Index: 9\n")


@pytest.mark.parametrize(
    "text",
    [
        'TemplatedPolicy "builtin/service" { Name = "web" }\nTemplatedPolicy "builtin/dns" {}',
        '{"TemplatedPolicy": {"builtin/service": [{"Name": "web"}], "builtin/dns": [{}]}}',
    ],
)
def test_templated_policies_come_from_a_file(rostra_cli, agent, tmp_path, text):
    (file := tmp_path / "templates").write_text(text)
    agent.on("PUT", "/v1/acl/token", TOKEN)
    assert rostra_cli("acl", "token", "create", f"-templated-policy-file={file}").status == 0
    assert agent.asked[-1].json() == {"TemplatedPolicies": [WEB, DNS]}


@pytest.mark.parametrize("kind", ["token", "role"])
@pytest.mark.parametrize(("verb", "expected"), [("append", [DNS, WEB]), ("replace", [WEB])])
def test_an_update_appends_or_replaces_templated_policies(rostra_cli, agent, tmp_path, kind, verb, expected):
    (file := tmp_path / "web.hcl").write_text('TemplatedPolicy "builtin/service" { Name = "web" }')
    for method in ("GET", "PUT"):
        agent.on(method, f"/v1/acl/{kind}/{ID}", {**TOKEN, "ID": ID, "Name": "r", "TemplatedPolicies": [DNS]})
    assert rostra_cli("acl", kind, "update", f"-id={ID}", f"-{verb}-templated-policy-file={file}").status == 0
    assert agent.asked[-1].json()["TemplatedPolicies"] == expected


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "it has no templated policy"),
        ('Policy "x" {}', ":1:1: unknown key Policy"),
        ("TemplatedPolicy = 1", "must be a block"),
        ('TemplatedPolicy "builtin/service" { Name = 1 }', "the only variable is Name"),
        ('TemplatedPolicy "other" {}', "no such ACL templated policy"),
        ("TemplatedPolicy {", ":1:"),
    ],
)
def test_a_bad_file_of_templated_policies_is_refused(rostra_cli, agent, tmp_path, text, message):
    (file := tmp_path / "bad.hcl").write_text(text)
    done = rostra_cli("acl", "role", "create", "-name=r", f"-templated-policy-file={file}")
    assert done.status == 1, done
    assert message in done.err, done
    assert str(file) in done.err, done
    assert agent.asked == [], done


def test_preview_takes_a_file(rostra_cli, agent, tmp_path):
    (file := tmp_path / "web.hcl").write_text('TemplatedPolicy "builtin/service" { Name = "web" }')
    agent.on("GET", "/v1/acl/templated-policy/name/builtin/service", {"Template": '{"service": "${name}"}'})
    assert json.loads(rostra_cli("acl", "templated-policy", "preview", f"-file={file}").out) == {"service": "web"}


def test_bootstrap_takes_the_secret_from_a_file(rostra_cli, agent, tmp_path):
    agent.on("PUT", "/v1/acl/bootstrap", TOKEN)
    (file := tmp_path / "secret").write_text(f"{ID}\n")
    assert rostra_cli("acl", "bootstrap", str(file)).status == 0
    file.write_text("\n")
    assert "it holds no secret" in rostra_cli("acl", "bootstrap", str(file)).err
    assert [asked.json() for asked in agent.asked] == [{"BootstrapSecret": ID}]


def test_import_puts_keys_below_the_prefix(rostra_cli, agent):
    agent.on("PUT", "/v1/kv/new/a/", True)
    assert rostra_cli("kv", "import", "-prefix=new/", '[{"key": "a/"}]').out == "Imported: new/a/\n"


def test_detailed_peers_show_how_far_each_trails(rostra_cli, agent):
    peers = [
        {"Node": name, "ID": name, "Address": "a", "Leader": name == "s1", "Voter": True, "ProtocolVersion": "3"}
        for name in ("s1", "s2")
    ]
    agent.on("GET", "/v1/operator/raft/configuration", {"Servers": peers})
    state = {"s1": {"LastIndex": 12, "Status": "leader"}, "s2": {"LastIndex": 9, "Status": "voter"}}
    agent.on("GET", "/v1/operator/autopilot/state", {"Servers": state})
    lines = rostra_cli("operator", "raft", "list-peers", "-detailed").out.splitlines()
    assert [line.split()[6:] for line in lines[1:]] == [["12", "-"], ["9", "3", "commits"]]


def test_a_ca_gets_its_common_name_and_cluster_id(rostra_cli, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert "-cluster-id" in rostra_cli("tls", "ca", "create", "-cluster-id=ü").err
    assert rostra_cli("tls", "ca", "create", "-common-name=Ours", "-cluster-id=abc").status == 0
    ca = x509.load_pem_x509_certificate((tmp_path / "consul-agent-ca.pem").read_bytes())
    (uri,) = ca.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert ca.subject.rfc4514_string() == "CN=Ours"
    assert uri.value == "spiffe://abc.consul"


@pytest.fixture
def snapshot(tmp_path):
    log = Log()
    log.do(FOUNDING)
    for key, value in (("app/a/1", b"\xff"), ("app/a/2", b"22"), ("app/b", b""), ("other", b"x")):
        log.do(SetKey(key, value))
    (file := tmp_path / "a.snap").write_bytes(snapshot_of(log.store))
    return file


def test_decode_prints_a_line_for_each_record(rostra_cli, snapshot):
    first, *records = map(json.loads, rostra_cli("snapshot", "decode", str(snapshot)).out.splitlines())
    assert first["Type"] == "SnapshotHeader"
    assert set(first["Data"]) == {"ID", "Size", "Index", "Term", "Version"}
    keys = {one["Data"]["Key"]: base64.b64decode(one["Data"]["Value"] or "") for one in records if one["Type"] == "KVS"}
    assert keys == {"app/a/1": b"\xff", "app/a/2": b"22", "app/b": b"", "other": b"x"}
    snapshot.write_bytes(b"not a snapshot")
    assert rostra_cli("snapshot", "decode", str(snapshot))[:2] == (1, "")


def test_inspect_groups_keys_by_prefix(rostra_cli, snapshot):
    words = ("snapshot", "inspect", "-kvdetails", "-kvfilter=app/")
    found = json.loads(rostra_cli(*words, "-format=json", str(snapshot)).out)
    assert found["StatsKV"] == [{"Name": "app/a", "Sum": 17, "Count": 2}, {"Name": "app/b", "Sum": 5, "Count": 1}]
    assert {"Name": "KVS", "Sum": 28, "Count": 4} in found["Stats"]
    assert "\napp       3      22B\n" in rostra_cli(*words, "-kvdepth=1", str(snapshot)).out
    assert "need -kvdetails" in rostra_cli("snapshot", "inspect", "-kvdepth=1", str(snapshot)).err


def test_save_appends_to_the_file_name(rostra_cli, agent, snapshot):
    agent.on("GET", "/v1/snapshot", snapshot.read_bytes())
    config = {"Version": "1.22.0", "Datacenter": "dc1", "NodeName": "s1"}
    agent.on("GET", "/v1/agent/self", {"Config": config, "Stats": {"consul": {"leader": "true"}}})
    assert rostra_cli("snapshot", "save", "-append-filename=status,node,dc,version", str(snapshot)).status == 0
    assert snapshot.with_name("a-1.22.0-dc1-s1-leader.snap").read_bytes() == snapshot.read_bytes()
    assert 'not "time"' in rostra_cli("snapshot", "save", "-append-filename=time", str(snapshot)).err


def test_debug_archives_what_was_captured(rostra_cli, agent, tmp_path):
    for page in ("self", "metrics"):
        agent.on("GET", f"/v1/agent/{page}", {})
    words = ("debug", "-archive", "-capture=metrics", "-duration=1s", "-interval=1s", f"-output={tmp_path / 'd'}")
    assert rostra_cli(*words).status == 0
    (archive,) = tmp_path.iterdir()
    with tarfile.open(archive) as tar:
        assert sorted(tar.getnames()) == ["d", "d/metrics-1.json", "d/metrics.json"]
    assert archive.name == "d.tar.gz"
    assert archive.stat().st_mode & 0o777 == 0o600
    assert "already exists" in rostra_cli(*words).err
    assert "-capture=pprof is not supported" in rostra_cli("debug", "-capture=pprof").err


def test_troubleshoot_ports_tells_open_from_closed(rostra_cli, agent):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        ports = f"-ports={agent.server.server_port},{closed.getsockname()[1]}"
        first, second = rostra_cli("troubleshoot", "ports", ports).out.splitlines()
    assert first.endswith("on 127.0.0.1 is open.")
    assert second.endswith("Connection refused (source address 127.0.0.1)")
    assert "-ports takes" in rostra_cli("troubleshoot", "ports", "-ports=0").err


def test_troubleshoot_finds_the_proxy_of_an_upstream(rostra_cli, agent, monkeypatch):
    checked = []
    failed = [Result(FAIL, "health", "critical")]
    monkeypatch.setattr(
        "rostra.cli.commands.service_mesh.mesh.run_check", lambda call, *names: checked.append([*names]) or failed
    )
    agent.on("GET", "/v1/agent/connect/proxies", [{"ID": f"{one}-proxy", "Service": one} for one in ("web", "db")])
    agent.on("GET", "/v1/agent/service/db-proxy", {"Proxy": {}})
    upstream = {"DestinationName": "db", "LocalBindPort": 9191}
    agent.on("GET", "/v1/agent/service/web-proxy", {"Proxy": {"Upstreams": [upstream]}})
    assert rostra_cli("troubleshoot", "upstreams").out.splitlines()[1].split() == ["web-proxy", "db", "127.0.0.1:9191"]
    assert rostra_cli("troubleshoot", "proxy", "-upstream-envoy-id=db").status == 2
    assert checked == [["web-proxy", "db"]]
    assert "no proxy with the upstream x" in rostra_cli("troubleshoot", "proxy", "-upstream-envoy-id=x").err


def test_the_hint_of_a_403_names_a_source_that_takes_precedence(rostra_cli, agent, tmp_path, monkeypatch):
    agent.on("GET", "/v1/agent/self", b"Permission denied", 403)
    assert rostra_cli("info", "-token=t").err.endswith("; give another token with -token\n")
    (file := tmp_path / "token").write_text("t")
    monkeypatch.setenv("CONSUL_HTTP_TOKEN_FILE", str(file))
    assert rostra_cli("info").err.endswith(f"; the token file in use is {file}; give another with -token-file\n")


def test_output_is_utf8_whatever_python_is_told(rostra_process, agent):
    agent.on("GET", "/v1/catalog/datacenters", ["zürich"])
    env = {**os.environ, "PYTHONIOENCODING": "ascii"}
    process = rostra_process("catalog", "datacenters", env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    assert process.communicate(timeout=60)[0] == "zürich\n".encode()


@pytest.mark.parametrize(
    ("words", "path"),
    [
        (["members"], "/v1/agent/members"),
        (["config", "list", "-kind=mesh"], "/v1/config/mesh"),
        (["watch", "-type=nodes"], "/v1/catalog/nodes"),
        (["watch", "-type=service", "-service=web"], "/v1/health/service/web"),
    ],
)
def test_a_filter_reaches_the_agent(rostra_cli, agent, words, path):
    agent.on("GET", path, [])
    assert rostra_cli(*words, "-filter=Name==a").err == ""
    assert agent.asked[-1].query["filter"] == "Name==a"


def test_a_service_is_registered_with_its_socket(rostra_cli, agent):
    agent.on("PUT", "/v1/agent/service/register", b"")
    assert rostra_cli("services", "register", "-name=web", "-socket=/run/web.sock").status == 0
    assert agent.asked[-1].json() == {"Name": "web", "SocketPath": "/run/web.sock"}


def test_an_update_keeps_the_token_name_format_of_an_auth_method(rostra_cli, agent):
    for method in ("GET", "PUT"):
        agent.on(method, "/v1/acl/auth-method/m", {"Name": "m", "TokenNameFormat": "ci"})
    assert "TokenNameFormat: ci\n" in rostra_cli("acl", "auth-method", "update", "-name=m", "-description=d").out
    assert agent.asked[-1].json()["TokenNameFormat"] == "ci"
