"""Every command that reads a user's text file accepts and refuses the same things."""

import ast
import json
import sys
from itertools import repeat
from pathlib import Path

import pytest

import rostra.cli
from tests.support.saved_files import SAVED_AS, stdin_of

RULES = 'key "köln" {\n  policy = "read"\n}\n'
ENTRY = 'Kind = "service-defaults"\nName = "web"\nMeta { city = "Köln" }\n'
SERVICE = 'service {\n  name = "web"\n  tags = ["Köln"]\n}\n'
SPAN = {"traceId": "a", "spanId": "b", "name": "Köln", "startTimeUnixNano": 1, "endTimeUnixNano": 2}
#: The command line, in which {} stands for the file, and a valid content.
OF_JSON = {
    "kv import @{}": '[\n{"key": "köln", "flags": 1, "value": "eA=="}\n]\n',
    "query set @{}": '{"Name": "köln"}\n',
    "intention create -file {}": '{"SourceName": "köln",\n"DestinationName": "db"}\n',
    "connect ca set-config -config-file={}": '{"Provider": "köln"}\n',
    "acl auth-method create -name=m -type=jwt -config=@{}": '{"BoundIssuer": "köln"}\n',
}
OF_HCL = {
    "acl policy lint {}": RULES,
    "config write {}": ENTRY,
    "intention lint {}": ENTRY,
    "services register {}": SERVICE,
    "validate {}": 'data_dir = "data"\nbind_addr = "127.0.0.1"\n' + SERVICE,
}
READERS = {
    **OF_JSON,
    **OF_HCL,
    "acl policy create -format=json -name=p -rules=@{}": RULES,
    "kv put -base64 k @{}": "eHh4\neA==\n",
    "kv put -token-file={} k": "s3cret\n",
    "login -method=m -token-sink-file=sink -bearer-token-file={}": "a.b.c\n",
    "trace list {}": json.dumps({"resourceSpans": [{"scopeSpans": [{"spans": [SPAN]}]}]}) + "\n",
}


@pytest.fixture
def run(agent, rostra_cli, tmp_path, monkeypatch):
    """Runs a command line with a file of this content; returns its result and the requests that it made."""
    monkeypatch.chdir(tmp_path)
    for path in ("kv/k", "kv/köln", "config", "connect/intentions/exact", "connect/ca/configuration"):
        agent.on("PUT", f"/v1/{path}", True)
    for path in ("agent/service/register", "acl/policy", "acl/auth-method", "agent/token/agent"):
        agent.on("PUT", f"/v1/{path}", {})
    agent.on("GET", "/v1/query", [])
    agent.on("POST", "/v1/query", {"ID": "1"})
    agent.on("POST", "/v1/acl/login", {"SecretID": "s"})

    def run(line, data):
        if data is not None:
            Path("input.hcl").write_bytes(data)
        agent.asked.clear()
        return rostra_cli(*line.format("input.hcl").split()), list(agent.asked)

    return run


@pytest.mark.parametrize("line", READERS)
def test_a_file_reads_the_same_however_it_was_saved(run, line):
    clean = run(line, READERS[line].encode())
    assert clean[0].status == 0, clean
    for form, save in SAVED_AS.items():
        assert run(line, save(READERS[line])) == clean, form


def assert_refused(result, reason):
    done, asked = result
    (message,) = (done.out + done.err).splitlines()
    assert done.status != 0
    assert "input.hcl" in message
    assert reason.lower() in message.lower()
    assert asked == []


@pytest.mark.parametrize("line", READERS)
def test_an_unreadable_file_is_one_line_that_names_it(run, line):
    assert_refused(run(line, None), "no such file")
    assert_refused(run(line, "# Köln".encode("cp1252")), "not UTF-8 text: it has the byte 0xf6")
    assert_refused(run(line, bytes(100)), "it is not text")


@pytest.mark.parametrize("line", OF_JSON | OF_HCL)
def test_long_numbers_and_deep_nesting_are_one_line_that_names_the_file(run, line):
    for value, reason in (
        ("9" * 9000, "a number has 9000 characters"),
        ("1e999", "is too large"),
        ("[" * 9000 + "]" * 9000, "nested more than 100 levels deep"),
        ('"\\ud800"', "half of a surrogate pair"),
    ):
        assert_refused(run(line, f'{{"a": {value}}}'.encode()), reason)


@pytest.mark.parametrize("flags", ["Infinity", "NaN", "-1", "1.5", "true", str(2**64)])
def test_kv_import_writes_nothing_if_any_flags_are_invalid(run, flags):
    done, asked = run("kv import @{}", f'[{{"key": "k"}}, {{"key": "k", "flags": {flags}}}]'.encode())
    assert done.status == 1
    assert asked == []
    assert done.err.startswith("Cannot import data: ")


def test_a_kv_value_stays_bytes(run):
    data = SAVED_AS["powershell"]("a\n") + b"\0\xff"
    assert run("kv put k @{}", data)[1][0].body == data


@pytest.mark.parametrize(
    "line", ["kv put k -", "exec -", "query set -", "config write -", "acl set-agent-token agent -"]
)
def test_endless_stdin_is_refused_at_a_limit(run, monkeypatch, line):
    monkeypatch.setattr(sys, "stdin", stdin_of(repeat(b"y" * 4096)))
    done, asked = run(line, None)
    assert done.status == 1
    assert asked == []
    assert "stdin" in done.err
    assert "has more than" in done.err


def test_an_agent_token_on_stdin_may_come_from_powershell(run, monkeypatch):
    monkeypatch.setattr(sys, "stdin", stdin_of([SAVED_AS["powershell"]("s3cret\n")]))
    assert run("acl set-agent-token agent -", None)[1][0].json() == {"Token": "s3cret"}


@pytest.mark.parametrize("token", ["s3cret\nmore", "s3cret\udcff"])
def test_an_invalid_token_does_not_appear_in_the_error(agent, rostra_cli, monkeypatch, token):
    by_flag = rostra_cli("members", f"-token={token}")
    monkeypatch.setenv("CONSUL_HTTP_TOKEN", token)
    by_variable = rostra_cli("members")
    assert "CONSUL_HTTP_TOKEN" in by_variable.err
    assert by_flag.status == by_variable.status == 1
    assert "s3cret" not in by_flag.err + by_variable.err


def test_no_command_reads_stdin_or_a_text_file_by_itself():
    #: Files of the host that are edited in place, a log of our own, and files in /proc.
    exempt = {"completion.py", "dns.py", "init.py", "mesh_probes.py"}
    found = [
        f"{path.name}:{node.lineno}"
        for path in Path(rostra.cli.__file__).parent.rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Attribute)
        if ast.unparse(node) == "sys.stdin" or (node.attr in ("read_text", "read_bytes") and path.name not in exempt)
        if not ast.unparse(node).startswith("inputs.")
        if not path.match("migration/worker.py")  # its stdin is a pipe from its parent
        if not path.match("doctor/*.py")  # it examines the host's files
    ]
    assert found == []


@pytest.mark.parametrize(
    "line",
    [
        "members -http-addr=a:{digits}",
        "members -http-addr=a:\N{SUPERSCRIPT TWO}",
        "members -status=a{{{digits}}}",
        "members -status={deep}",
        "kv put -flags={digits} k",
        "lock -timeout={digits}s k true",
        "services register -name=a -tagged-address=lan=a:{digits}",
        "tls ca create -days=99999999999",
    ],
)
def test_a_huge_number_in_a_flag_is_an_ordinary_error(run, line):
    done, asked = run(line.format(digits="9" * 5000, deep="(" * 5000).replace("{", "{{").replace("}", "}}"), None)
    assert done.status == 1
    assert asked == []
    assert len(done.err.splitlines()) == 1
    assert "internal error" not in done.err
