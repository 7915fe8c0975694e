"""The entry point: top-level commands, help, flags and exit statuses."""

import re
import signal
import socket
import subprocess
import sys
from typing import Any

import pytest

import rostra
from rostra.cli.main import NOUNS

HTTPNOUNS = ("members", "info")
GROUPS = ("catalog", "kv", "services", "intention", "connect", "operator")


def test_version_is_printed(rostra_cli: Any) -> None:
    for words in (["version"], ["--version"], ["-v"], ["-version"]):
        assert rostra_cli(*words).out.splitlines()[0] == f"Rostra v{rostra.__version__}"
    assert '"ConsulAPI"' in rostra_cli("version", "-format=json").out
    assert rostra_cli("version", "-format=xml") == (
        1, "", 'rostra version: -format: "xml" must be pretty or json (rostra version -h)\n'
    )  # fmt: skip


def test_without_words_the_overview_goes_to_stderr(rostra_cli: Any) -> None:
    done = rostra_cli()
    assert done.status == 127
    assert done.out == ""
    assert all(noun in done.err for noun in NOUNS)


@pytest.mark.parametrize("flag", ["-h", "-help", "--help"])
def test_every_noun_and_subcommand_has_help(rostra_cli: Any, flag: str) -> None:
    assert rostra_cli(flag).status == 0
    for noun in NOUNS:
        done = rostra_cli(noun, flag)
        assert done.status == 0, noun
        assert done.err == "", noun
        assert done.out.startswith(f"Usage: rostra {noun}"), noun
    for noun in GROUPS:
        lines = rostra_cli(noun, flag).out.partition("Subcommands:\n")[2].splitlines()
        for line in lines:
            words = line[4:].partition("    ")[0].split()
            done = rostra_cli(noun, *words, flag)
            assert done.status == 0, words
            assert done.err == "", words
            assert done.out.startswith(f"Usage: rostra {noun} {' '.join(words)}"), words


def test_unknown_command_exits_with_127(rostra_cli: Any) -> None:
    assert rostra_cli("bogus") == (127, "", "rostra: there is no command 'bogus' (rostra -h lists them)\n")
    said = "rostra: there is no command 'membrs'; did you mean \"members\"? (rostra -h lists them)\n"
    assert rostra_cli("membrs") == (127, "", said)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["kv", "gett"], "rostra kv: there is no subcommand 'gett'; did you mean \"get\"?"),
        (["kv", "zzz"], "rostra kv: there is no subcommand 'zzz'; there are get, put, delete, export, import,"
            " history, diff, rollback, purge"),
        (["connect", "ca", "x"], "rostra connect ca: there is no subcommand 'x'; there are get-config, set-config, "
         "status, rotate, csr, import"),
        (["connect", "ca", "set-config"], "rostra connect ca set-config: The -config-file flag is required "
         "(rostra connect ca set-config -h)"),
        (["operator", "area"], "rostra operator area: not available in this version; "
         "there are no network areas; `rostra link` connects datacenters"),
        (["kv", "get", "-bogus", "a"], "rostra kv get: flag provided but not defined: -bogus (rostra kv get -h)"),
        (["kv", "get", "-recurs", "a"],
         'rostra kv get: flag provided but not defined: -recurs; did you mean "-recurse"? (rostra kv get -h)'),
        (["kv", "get", "-separator"], "rostra kv get: flag needs an argument: -separator (rostra kv get -h)"),
        (["kv", "get", "-recurse=maybe", "a"],
         'rostra kv get: invalid boolean value "maybe" for -recurse (rostra kv get -h)'),
        (["kv", "put", "-flags=x", "a"],
         'rostra kv put: invalid value "x" for flag -flags: not a whole number (rostra kv put -h)'),
        (["catalog", "nodes", "-node-meta=x"],
         'rostra catalog nodes: invalid value "x" for flag -node-meta: it must have the form key=value '
         "(rostra catalog nodes -h)"),
    ],
)  # fmt: skip
def test_a_wrong_command_line_is_one_line_and_exit_1(rostra_cli: Any, words: Any, message: str) -> None:
    assert rostra_cli(*words) == (1, "", f"{message}\n")


@pytest.mark.parametrize(
    "words",
    [
        *(["members"], ["info"], ["keygen"], ["version"], ["maint"], ["intention", "list"]),
        *(["catalog", name] for name in ("nodes", "services", "datacenters")),
        ["connect", "ca", "get-config"],
        *(["operator", "raft", name] for name in ("list-peers", "transfer-leader")),
        *(["operator", "autopilot", name] for name in ("get-config", "set-config", "state")),
    ],
    ids=" ".join,
)
def test_extra_argument_is_refused(rostra_cli: Any, agent: Any, words: list[str]) -> None:
    done = rostra_cli(*words, "x")
    assert done.status == 1
    assert done.out == ""
    assert "unexpected argument 'x': this command takes only flags" in done.err
    assert not agent.asked


def test_help_before_a_command_is_help_of_that_command(rostra_cli: Any) -> None:
    assert rostra_cli("help", "kv") == rostra_cli("kv", "-h")
    assert rostra_cli("help", "kv", "get") == rostra_cli("kv", "get", "-h")
    assert rostra_cli("help", "bogus").status == 127


def test_a_group_without_a_subcommand_shows_what_there_is(rostra_cli: Any) -> None:
    done = rostra_cli("kv")
    assert done.status == 1
    assert done.out == ""
    assert "Export keys" in done.err


def test_a_refused_connection_says_what_where_and_what_to_do(rostra_cli: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{unused.getsockname()[1]}"
        done = rostra_cli("members", f"-http-addr={address}")
    assert done == (
        1,
        "",
        f"Error retrieving members: cannot reach the agent at http://{address}: connection refused. Is it running? "
        "Start it, or name another with -http-addr or CONSUL_HTTP_ADDR. To try Rostra, run 'rostra agent -dev'\n",
    )


def test_keygen_makes_keys_that_the_agent_accepts(rostra_cli: Any) -> None:
    from rostra.agent.config import load

    key, other = (rostra_cli("keygen").out.strip() for _ in range(2))
    assert key != other
    assert load(["-dev", f"-encrypt={key}"]).encrypt.reveal() == key


def test_internal_error_is_one_line(rostra_cli: Any, agent: Any) -> None:
    agent.on("GET", "/v1/agent/members", [{"no": "name"}])
    done = rostra_cli("members")
    assert done.status == 1
    assert re.fullmatch(r"rostra members: internal error: KeyError at \w+\.py:\d+ \(ROSTRA_DEBUG=1 .*\)\n", done.err)


def test_ctrl_c_is_quiet_and_130(rostra_process: Any) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        process = rostra_process(
            "members", f"-http-addr=127.0.0.1:{silent.getsockname()[1]}", stdout=subprocess.PIPE, stderr=subprocess.PIPE
        )
        connection, _ = silent.accept()
        with connection:
            connection.recv(1000)
            process.send_signal(signal.SIGINT)
            out, err = process.communicate(timeout=60)
    assert process.returncode == 130
    assert out == b""
    assert err == b""


@pytest.mark.parametrize(("command", "status"), [("members", 130), ("monitor", 0)])
def test_ctrl_c_is_quiet_while_a_response_is_being_constructed(agent: Any, command: str, status: int) -> None:
    interrupt = "socket.socket.makefile = lambda *_: signal.default_int_handler(signal.SIGINT, None)"
    code = f"import signal, socket, sys; {interrupt}; from rostra.cli.main import main; sys.exit(main())"

    done = subprocess.run([sys.executable, "-c", code, command, f"-http-addr={agent.address}"], capture_output=True)

    assert (done.returncode, done.stderr) == (status, b"")


def test_closed_pipe_is_not_an_error(rostra_process: Any, agent: Any) -> None:
    agent.on("GET", "/v1/kv/", [f"key-{i:06}" for i in range(50_000)])
    with rostra_process(
        "kv", "get", "-keys", f"-http-addr={agent.address}", stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        assert process.stdout.readline() == b"key-000000\n"
        process.stdout.close()
        assert process.stderr.read() == b""
        assert process.wait(timeout=60) == 141
