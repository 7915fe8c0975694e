"""Text that other people have stored cannot control the terminal or forge a line through any command."""

import base64
import json
import unicodedata
from urllib.parse import quote

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from rostra.cli.main import main
from tests.support.processes import ROSTRA, eventually
from tests.support.processes import run as run_program

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

MANAGEMENT = "5d1c1a52-7c4b-4a55-9d0e-0f6f6c3b7a11"
TEXT = "MARK\x1b]0;x\x07\x1b[2J\x7f\x9b\x85\u2028\u202e\r\nFORGED"

#: Commands that show the stored text.
PLAIN = [
    "catalog services -tags",
    "kv get -keys app/",
    "kv get -recurse app/",
    "kv get -detailed app/value",
    "lock why lock",
    "maint",
    "query execute q",
    "config diff {entry}",
    "explain service -tag={text} web",
    "services deregister -id={text}",
    "link status {text}",
    "link establish @/missing{text}",
    "link create -address={text} dc2",
    "link follow {text}",
    "peering generate-token -name={text}",
    "link unblock {text} web",
    "validate {config}",
    "config validate {config}",
    "agent -dev -config-file={config}",
    "connect proxy -proxy-id=p -token-file=/missing{text}",
]
WITH_FORMAT = [
    "acl token list",
    "acl policy list",
    "acl policy read -name=p",
    "acl role list",
    "acl who-can key:read a",
    "acl auth-method list",
    "acl auth-method read -name=m",
    "acl binding-rule list",
    "catalog services",
    "catalog nodes -detailed",
    "explain service web",
    "explain dns web.service.consul",
    "history list",
    "health history web",
    "health history -node=outside",
    "intention get web db",
    "session list",
]
JSON = [
    "kv export",
    "config read -kind=service-defaults -name=web",
    "query explain q",
    "watch -type=service -service=web",
    "watch -type=checks",
]


@pytest.fixture(scope="module")
def agent(module_processes):
    acl = f'acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{MANAGEMENT}" }} }}'
    agent = module_processes.agent("n1", "-dev", f"-hcl={acl}")

    def put(path, body=None, method="PUT"):
        answer = agent.api.request(method, f"/v1/{path}{'&' if '?' in path else '?'}token={MANAGEMENT}", body)
        assert answer.status == 200, (path, answer.text)
        return answer

    eventually("the agent takes writes", lambda: put("kv/app/value", TEXT.encode()), 15)
    eventually("the node is in the catalog", lambda: put("catalog/nodes", method="GET").json())
    put("txn", [{"KV": {"Verb": "set", "Key": f"app/{TEXT}", "Value": base64.b64encode(b"x").decode()}}])
    put("agent/service/register", {"Name": "db", "Port": 1})
    put(f"agent/service/maintenance/db?enable=true&reason={quote(TEXT)}")
    node = {"Node": "outside", "Address": "127.0.0.1", "NodeMeta": {"note": TEXT}}
    check = {"CheckID": TEXT, "Name": TEXT, "Status": "warning", "Output": TEXT, "ServiceID": TEXT}
    put("catalog/register", {**node, "Service": {"Service": "web", "ID": TEXT, "Tags": [TEXT]}, "Check": check})
    put("catalog/register", {**node, "Service": {"Service": TEXT, "ID": "other"}})
    put("acl/policy", {"Name": "p", "Description": TEXT, "Rules": 'key "a" { policy = "read" } # \x1b[2J\x9b'})
    put("acl/role", {"Name": "r", "Description": TEXT})
    put("acl/token", {"Description": TEXT, "Policies": [{"Name": "p"}]})
    key = (
        ec.generate_private_key(ec.SECP256R1())
        .public_key()
        .public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    )
    config = {"JWTValidationPubKeys": [key.decode()], "BoundIssuer": TEXT}
    put("acl/auth-method", {"Name": "m", "Type": "jwt", "Description": TEXT, "Config": config})
    put("acl/binding-rule", {"AuthMethod": "m", "Description": TEXT, "BindType": "role", "BindName": "r"})
    put("connect/intentions/exact?source=web&destination=db", {"Action": "deny", "Description": TEXT})
    put("config", {"Kind": "service-defaults", "Name": "web", "Meta": {"note": TEXT}})
    put("query", {"Name": "q", "Service": {"Service": "web", "Tags": [TEXT]}}, "POST")
    session = put("session/create", {"Name": TEXT, "Node": "outside", "Checks": []}).json()["ID"]
    put(f"kv/lock?acquire={session}")
    return agent


@pytest.fixture
def output_of(agent, tmp_path, monkeypatch, capsysbinary):
    monkeypatch.setenv("CONSUL_HTTP_ADDR", agent.api.address)
    monkeypatch.setenv("CONSUL_HTTP_TOKEN", MANAGEMENT)
    entry = tmp_path / "entry.json"
    config = tmp_path / "config.json"
    entry.write_text(json.dumps({"Kind": "service-defaults", "Name": "web"}))
    config.write_text(json.dumps({"Kind": "service-defaults", "Name": "web", TEXT: 1}))

    def run(line):
        words = [word.format(text=TEXT, entry=entry, config=config) for word in line.split()]
        if words[0] == "agent" or words[:2] == ["connect", "proxy"]:  # these change the process that they run in
            monkeypatch.delenv("CONSUL_HTTP_TOKEN")  # or a proxy would run on without its token file
            done = run_program([*ROSTRA, *words])
            return done.out, done.err
        main(words)
        return tuple(data.decode() for data in capsysbinary.readouterr())

    return run


def assert_harmless(output):
    assert "MARK" in output
    assert {c for c in output if unicodedata.category(c) in ("Cc", "Cf", "Zl", "Zp")} <= {"\n", "\t"}
    assert not any(line.lstrip().startswith("FORGED") for line in output.splitlines())


def strings_in(value):
    if isinstance(value, dict):
        value = [*value, *value.values()]
    return [text for one in value for text in strings_in(one)] if isinstance(value, list) else [str(value)]


def as_json(line):
    """The flag goes before the first other flag or argument."""
    words = line.split()
    at = 3 if words[0] == "acl" and words[1] != "who-can" else 2
    return " ".join([*words[:at], "-format=json", *words[at:]])


@pytest.mark.parametrize("line", PLAIN + WITH_FORMAT)
def test_text_output_makes_control_characters_visible_on_a_terminal(output_of, line, monkeypatch):
    monkeypatch.setattr("rostra.cli.output.is_terminal", lambda: True)
    monkeypatch.setenv("NO_COLOR", "1")
    assert_harmless("".join(output_of(line)))


@pytest.mark.parametrize("line", JSON + [as_json(line) for line in WITH_FORMAT])
def test_json_output_is_harmless_and_keeps_the_value(output_of, line):
    out, _ = output_of(line)
    assert_harmless(out)
    assert any(TEXT in text for text in strings_in(json.loads(out)))


def test_the_bare_value_of_a_key_stays_raw(output_of):
    assert output_of("kv get app/value") == (TEXT + "\n", "")


@pytest.mark.parametrize(
    "line",
    ["catalog services -tags", "kv get -keys app/", "kv get -recurse app/", "maint", "acl role list", "session list"],
)
def test_a_pipe_gets_stored_text_unchanged(output_of, line):
    assert TEXT in output_of(line)[0]
