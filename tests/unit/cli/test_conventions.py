"""The rules that all commands share: flag placement, help, examples, colour and progress."""

import re
import shlex
import sys

import pytest

from docs.generate import cli_page
from rostra.cli import output
from rostra.cli.command import check_arguments, parse
from rostra.cli.errors import UsageError
from rostra.cli.help import example_lines, help_text
from rostra.cli.main import GROUPS, NOUNS, choose, commands_of

COMMANDS = {f"{noun} {name}".strip(): command for noun in NOUNS for name, command in commands_of(noun).items()}
ID = "0b6f3c1e-52a4-4c0b-9d57-3f1c2a7e8d90"


def command_and_words(words):
    name, rest = choose(commands_of(words[0]), words[1:])
    return commands_of(words[0])[name], rest


def parsed(line):
    command, rest = command_and_words(shlex.split(line))
    call = parse(rest, command)
    check_arguments(call, command.max_args)
    return call


@pytest.mark.parametrize(
    ("line", "args", "given"),
    [
        ("kv get a -detailed", ["a"], ["detailed"]),
        ("kv get -- -a", ["-a"], []),
        ("kv put a b -cas -modify-index 3", ["a", "b"], ["cas", "modify-index"]),
        ("kv put a -flags=1 b", ["a", "b"], ["flags"]),
        ("kv put a -5", ["a", "-5"], []),
        ("kv put a -Xmx1g", ["a", "-Xmx1g"], []),
        ("kv put a --", ["a", "--"], []),
        ("kv put a -5 -flags=1", ["a", "-5"], ["flags"]),
        ("kv put a - -flags=1", ["a", "-"], ["flags"]),
        ("kv put -- a -cas", ["a", "-cas"], []),
        ("kv put a -- -cas", ["a", "-cas"], []),
        ("intention create a b -deny", ["a", "b"], ["deny"]),
        ("intention create a.json -file", ["a.json"], ["file"]),
        ("intention delete a -deny", ["a", "-deny"], []),
        (f"intention get {ID} -format=json", [ID], ["format"]),
        (f"intention get {ID} -b", [ID, "-b"], []),
        ("intention check a.json -b", ["a.json", "-b"], []),
        ("rtt a -b", ["a", "-b"], []),
        ("rtt -wan a.dc1 --b.dc1", ["a.dc1", "--b.dc1"], ["wan"]),
        ("rtt a -format=json", ["a"], ["format"]),
        ("rtt a -- -wan", ["a", "-wan"], []),
        ("acl who-can operator:read -format=json", ["operator:read"], ["format"]),
        ("acl who-can key:read -a", ["key:read", "-a"], []),
        ("explain dns web.service.consul -http-addr=host:1", ["web.service.consul"], ["http-addr"]),
        ("services register a.hcl -token=t b.hcl", ["a.hcl", "b.hcl"], ["token"]),
        ("exec -node=a ls -node=b -h", ["ls", "-node=b", "-h"], ["node"]),
        ("watch -type=nodes jq -- -type", ["jq", "--", "-type"], ["type"]),
        ("lock jobs -n=2 head -n 1", ["jobs", "head", "-n", "1"], ["n"]),
        ("connect envoy -sidecar-for=a -- -l debug", ["-l", "debug"], ["sidecar-for"]),
    ],
)
def test_flags_may_follow_arguments_unless_they_are_data(line, args, given):
    call = parsed(line)
    assert call.args == args
    assert call.given == given


@pytest.mark.parametrize("line", ["kv put a -cas -modify-index=0", "kv put a -modify-index=0 -cas"])
def test_flags_that_could_be_the_value_are_refused(line):
    with pytest.raises(UsageError, match="flags must come before the arguments"):
        parsed(line)


@pytest.mark.parametrize("line", ["rtt -b", "rtt a b -c", "rtt a -wann b", "kv get a -b", "lock a -timout=1s b"])
def test_unknown_flag_is_refused_if_it_cannot_be_an_argument(line):
    with pytest.raises(UsageError, match="flag provided but not defined"):
        parsed(line)


def test_program_of_lock_may_start_with_a_dash(tmp_path, monkeypatch):
    (tmp_path / "-job").touch(mode=0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert parsed("lock -shell=false a -job -n 1").args == ["a", "-job", "-n", "1"]


def test_an_unknown_flag_after_an_argument_is_refused_unless_it_names_a_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(UsageError, match="flag provided but not defined"):
        parsed("validate a.hcl -b.hcl")
    (tmp_path / "-b.hcl").touch()
    assert parsed("validate a.hcl -b.hcl").args == ["a.hcl", "-b.hcl"]


@pytest.mark.parametrize("line", ["-token=secret members", "kv -token=secret get a"])
def test_a_flag_before_the_command_is_explained_without_its_value(rostra_cli, line):
    done = rostra_cli(*line.split())
    assert done.status != 0
    assert "flags go after the command" in done.err
    assert "secret" not in done.err


def test_list_and_ls_are_the_same_subcommand():
    listing = [name for name in COMMANDS if name.endswith((" list", " ls"))]
    assert len(listing) > 10
    for name in listing:
        for word in ("list", "ls"):
            assert command_and_words([*name.split()[:-1], word]) == (COMMANDS[name], [])


def test_the_overview_groups_the_commands(rostra_cli):
    assert re.findall(r"^(\w.*):$", rostra_cli("-h").out, re.MULTILINE) == list(GROUPS)
    assert sum(map(len, GROUPS.values())) == len(NOUNS)


def test_help_shows_own_options_with_defaults_before_the_http_options():
    own, _, http = help_text(COMMANDS["join-token create"]).partition("HTTP API Options")
    assert "-format=<pretty|json>\n     Output format. Default: pretty." in own
    assert "-http-addr" in http


def test_every_command_has_a_valid_example():
    for name, command in COMMANDS.items():
        assert f"rostra {name}" in command.example, f"{name} has no example"
        for line in example_lines(command):
            if line.startswith("#"):
                continue
            found = re.search(r"(?:^|[|(] ?)rostra (.*?)(?: [|><].*|\))?$", line)
            assert found, f"{name}: no rostra command in the example {line!r}"
            if not command_and_words(shlex.split(found[1]))[0].program:
                parsed(found[1])  # raises UsageError


def test_the_cli_reference_has_every_command_and_flag():
    groups = {section.partition("\n")[0]: section for section in cli_page.page().split("\n## ")}
    for name, command in COMMANDS.items():
        group = groups[name.split()[0]]
        section = group.split(f"\n### {name}\n")[1] if " " in name else group
        described = section.partition("\n### ")[0]
        assert [flag.name for flag in command.flags if not re.search(rf"`-{flag.name}[`=]", described)] == [], name


@pytest.fixture
def terminal(capsys, monkeypatch):
    monkeypatch.delenv("NO_COLOR", raising=False)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(type(sys.stdout), "isatty", lambda _self: True, raising=False)


def test_colour_keeps_columns_aligned_and_text_escaped(terminal):
    table = output.columns([[output.paint("ok\x1b", "green"), "a"], ["failing!", "b"]])
    assert table == "\x1b[32mok\\x1b\x1b[0m    a\nfailing!  b"


@pytest.mark.parametrize(("name", "value"), [("NO_COLOR", "1"), ("TERM", "dumb")])
def test_the_environment_switches_colour_off(terminal, monkeypatch, name, value):
    monkeypatch.setenv(name, value)
    assert output.paint("ok", "green") == "ok"


def test_a_pipe_gets_neither_colour_nor_progress(capsys):
    output.progress("3 of 5")
    output.say(output.paint("ok", "green"))
    assert capsys.readouterr() == ("ok\n", "")


def test_progress_on_a_terminal_is_erased_before_other_output(terminal, capsys):
    output.progress("3 of 5")
    output.say("done")
    assert capsys.readouterr() == ("done\n", "\r\x1b[K3 of 5\r\x1b[K")
