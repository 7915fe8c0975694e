"""The output layer escapes control characters, and no command prints around it."""

import ast
import base64
import json
import subprocess
import unicodedata
from functools import cache
from pathlib import Path

import pytest

import rostra.cli
from rostra.cli.main import main
from rostra.cli.output import as_json, block, columns, note, say

BIDI = "\u061c\u200e\u200f\u202a\u202b\u202c\u202d\u202e\u2066\u2067\u2068\u2069"
CONTROLS = BIDI + "".join(c for c in map(chr, range(0x3000)) if unicodedata.category(c) in ("Cc", "Zl", "Zp"))


@cache
def modules():
    return [(path.name, ast.parse(path.read_text())) for path in Path(rostra.cli.__file__).parent.rglob("*.py")]


def places(is_wrong):
    return [
        f"{name}:{node.lineno}"
        for name, tree in modules()
        for node in ast.walk(tree)
        if name != "output.py" and is_wrong(node)
    ]


def is_call(node, *names):
    return isinstance(node, ast.Call) and ast.unparse(node.func) in names


def test_only_the_output_layer_uses_stdout_and_stderr():
    streams = {"stdout", "stderr", "__stdout__", "__stderr__"}

    def is_wrong(node):
        if isinstance(node, ast.Attribute):
            return ast.unparse(node.value) == "sys" and node.attr in streams
        if isinstance(node, ast.ImportFrom):
            return node.module == "sys" and any(alias.name in streams for alias in node.names)
        if is_call(node, "os.write", "open", "os.fdopen"):
            return ast.unparse(node.args[0]) in ("1", "2", "'/dev/stdout'", "'/dev/stderr'", "'/dev/tty'")
        return is_call(node, "print", "input", "pprint", "Escaped")

    # The stdout of the migration's copier is a pipe to its parent.
    assert [place for place in places(is_wrong) if not place.startswith("worker.py:")] == []


def test_only_kv_get_prints_raw_bytes():
    assert [place.partition(":")[0] for place in places(lambda node: is_call(node, "say_raw"))] == ["kv.py"]


def test_no_command_passes_a_line_break_or_unformatted_json_as_one_line():
    def has_break(node):
        if is_call(node, "joined", "block") or (
            isinstance(node, ast.Call) and ast.unparse(node.func).endswith("split")
        ):
            return False
        if is_call(node, "json.dumps") or (isinstance(node, ast.Constant) and "\n" in str(node.value)):
            return True
        return any(map(has_break, ast.iter_child_nodes(node)))

    assert places(lambda node: is_call(node, "say", "note", "Failed", "UsageError") and has_break(node)) == []


@pytest.mark.usefixtures("terminal")
def test_each_argument_is_printed_as_one_line_without_control_characters(capsys):
    say(CONTROLS, "a\nb\x1b[2J\u202e\udcff")
    note(CONTROLS)
    out, err = capsys.readouterr()
    first, second = out.splitlines()
    assert first.isascii()
    assert first.isprintable()
    assert second == r"a\nb\x1b[2J\u202e\xff"
    assert err == first + "\n"


def test_ordinary_text_is_printed_unchanged(capsys):
    text = "Köln 東京 שלום C:\\new \U0001f468\u200d\U0001f4bb a\u00a0b"
    say(text)
    assert capsys.readouterr().out == text + "\n"


def test_columns_are_aligned_after_escaping():
    assert columns([["a\nb", "x"], ["c", "y\t"]]) == "a\\nb  x\nc     y\\t"


def test_a_block_keeps_only_its_line_breaks_and_tabs():
    assert block("a\r\n\tb\r\x9b") == "a\n\tb\\r\\x9b"


def test_json_keeps_its_value_and_has_no_control_characters(capsys):
    value = {CONTROLS: ["\\" + CONTROLS, "ö\U0001f600\ud800"]}
    say(as_json(value, 2))
    out = capsys.readouterr().out
    assert json.loads(out) == value
    assert set(out) & set(CONTROLS) == {"\n"}


def test_an_error_from_the_agent_cannot_forge_a_message(agent, rostra_cli):
    agent.on("GET", "/v1/catalog/nodes", b"no\x1b[2J\nSuccess", 500)
    assert rostra_cli("catalog", "nodes").err == (
        "Error listing nodes: Unexpected response code: 500 (no\\x1b[2J\n  Success)\n"
    )


@pytest.mark.usefixtures("terminal")
def test_monitor_escapes_the_log_and_keeps_json_valid(agent, rostra_cli):
    agent.on("GET", "/v1/agent/monitor", '{"a": "\x9b\u202e"}\n'.encode())
    assert rostra_cli("monitor").out == '{"a": "\\x9b\\u202e"}\n'
    assert rostra_cli("monitor", "-log-json").out == '{"a": "\\u009b\\u202e"}\n'


def test_audit_entries_are_escaped(agent, rostra_cli):
    entry = {"At": "now", "Actor": "a", "Source": "s", "Kind": "kv.set", "On": ["key=a\x9b\nb"]}
    agent.on("GET", "/v1/operator/audit", json.dumps(entry).encode() + b"\n")
    assert rostra_cli("audit", "tail").out.endswith("key=a\\x9b\\nb  unknown\n")
    assert rostra_cli("audit", "tail", "-format=json").out == json.dumps(entry) + "\n"


@pytest.mark.parametrize("size", [1, 100_000], ids=["buffered", "large"])
@pytest.mark.parametrize("command", ["get", "export"])
def test_a_full_disk_is_reported_in_one_line(agent, rostra_process, command, size):
    agent.on("GET", "/v1/kv/a", [{"Key": "a", "Flags": 0, "Value": "eHh4" * size}])
    with open("/dev/full", "wb") as full:
        process = rostra_process("kv", command, "a", stdout=full, stderr=subprocess.PIPE)
    assert process.communicate(timeout=60)[1] == b"rostra: cannot write to stdout: No space left on device\n"
    assert process.returncode == 1


@pytest.mark.parametrize("words", ["get -datacenter=\udcff a", "put -acquire -session=\udcff a b"])
def test_kv_flag_that_is_not_utf_8_is_left_for_the_agent_to_refuse(agent, rostra_cli, words):
    assert "internal error" not in rostra_cli("kv", *words.split()).err
    assert "=%FF" in agent.asked[-1].target


def test_json_of_audit_entries_and_auth_methods_is_ascii(agent, rostra_cli):
    entry = {"On": ["key=é\U0001f600"]}
    agent.on("GET", "/v1/operator/audit", json.dumps(entry, ensure_ascii=False).encode() + b"\n")
    assert rostra_cli("audit", "tail", "-format=json").out == json.dumps(entry) + "\n"
    agent.on("GET", "/v1/acl/auth-method/m", {"Config": entry})
    assert rostra_cli("acl", "auth-method", "read", "-name=m").out == f"Config:\n{json.dumps(entry, indent=2)}\n"


@pytest.mark.usefixtures("terminal")
def test_listed_kv_values_keep_their_tabs(agent, rostra_cli):
    row = dict.fromkeys(("CreateIndex", "Flags", "LockIndex", "ModifyIndex"), 0)
    agent.on("GET", "/v1/kv/a", [{**row, "Key": "a\t", "Value": base64.b64encode(b"1\t2\n3\x1b\n").decode()}])
    assert rostra_cli("kv", "get", "-recurse", "a").out == "a\\t:1\t2\\n3\\x1b\n\n"
    assert rostra_cli("kv", "get", "-detailed", "a").out.endswith("\nValue            1\t2\\n3\\x1b\n\n")


def test_keyring_shows_each_error_of_the_agent_on_its_own_line(agent, rostra_cli):
    agent.on("GET", "/v1/operator/keyring", b"2 errors occurred:\n\t* one\n\t* two\x1b", 500)
    assert rostra_cli("keyring", "-list").err.startswith(
        "error: Unexpected response code: 500 (2 errors occurred:\n  \t* one\n  \t* two\\x1b)\n"
    )


@pytest.mark.parametrize("value", [bytes(range(256)), b"a\r\nb\n", b"\n", CONTROLS.encode()], ids=len)
def test_a_pipe_gets_listed_kv_values_byte_for_byte(agent, capsysbinary, value):
    row = dict.fromkeys(("CreateIndex", "Flags", "LockIndex", "ModifyIndex"), 0)
    agent.on("GET", "/v1/kv/a", [{**row, "Key": "a\t", "Value": base64.b64encode(value).decode()}])
    main(["kv", "get", "-recurse", "a"])
    assert capsysbinary.readouterr().out == b"a\t:" + value + b"\n"
    main(["kv", "get", "-detailed", "a"])
    assert capsysbinary.readouterr().out.endswith(b"\nValue            " + value + b"\n")


def test_a_pipe_gets_lines_blocks_and_cells_unchanged(capsys):
    say(CONTROLS, block("a\r\n\x1b"), columns([["a\tb", "x"], ["c", "y\n"]]))
    assert capsys.readouterr().out == f"{CONTROLS}\na\r\n\x1b\na\tb  x\nc    y\n\n"


def test_proxy_routes_shows_the_idle_timeout_and_the_single_repeat(agent, rostra_cli):
    plain = {"cluster": "api", "timeout": "0s", "retry_policy": {"num_retries": 6}}
    safe = plain | {"idle_timeout": "300s", "retry_policy": {"num_retries": 6, "retriable_request_headers": []}}
    routes = [{"match": {"prefix": "/"}, "route": action} for action in (safe, plain)]
    table = {"name": "api", "virtual_hosts": [{"domains": ["*"], "routes": routes}]}
    agent.on("GET", "/v1/agent/connect/proxies", [{"ID": "web", "Service": "web"}])
    agent.on("GET", "/v1/agent/connect/envoy/config/web", {"routes": [table]})
    assert rostra_cli("proxy", "routes", "web").out.splitlines() == [
        "Listener  Hosts  Match  To   Timeout  Retries  Repeats  IdleTimeout",
        "api       *      /*     api  -        6        1        300s",
        "api       *      /*     api  -        6        -        -",
    ]


def test_a_pipe_gets_the_expiry_of_a_proxy_under_both_released_headers(agent, rostra_cli):
    proxy = {"ID": "p", "Service": "web", "Engines": [], "Envoy": None, "LeafValidBefore": "2030"}
    agent.on("GET", "/v1/agent/connect/proxies", [proxy | {"Problems": [], "Notes": []}])
    assert rostra_cli("proxy", "status").out.splitlines() == [
        "Proxy  Service  Served by  Envoy  Certificate expires  Leaf ends",
        "p      web      -          -      2030                 2030",
    ]
