"""An empty or ignored argument never widens a command."""

import shlex
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from rostra.cli.command import Command
from rostra.cli.main import NOUNS, commands_of, main

COMMANDS = {f"{noun} {words}".strip(): one for noun in NOUNS for words, one in commands_of(noun).items()}
#: Flags with these names select what a command acts on.
SELECTORS = {"service", "node", "tag", "source", "destination", "prefix", "path", "selector", "netns", "root", "uid"}
#: These commands only show something.
READS = (
    *("acl explain", "catalog nodes", "catalog services", "connections list", "explain service", "health history"),
    *("history list", "intention explain", "mesh check", "mesh edges", "mesh routes", "mesh stat", "mesh tap"),
    *("mesh top", "watch"),
)
#: In these commands, such a flag is a name to use, or is required.
NO_SELECTORS = {
    "connect envoy": "service",
    "connect expose": "service",
    "exec": "prefix",
    "init": "node",
    "recover rebuild": "node",
    "services register": "tag",
    "snapshot restore": "prefix",
    "tls cert create": "node",
}
#: These commands run programs, need files or change this host, so their examples are not run.
NOT_RUN = ("audit", "completion", "connect", "exec", "lock", "migrate", "mesh wait", "recover", "snapshot", "watch")
#: Here an empty argument is data.
MAY_BE_EMPTY = {("kv put", 1), ("event", 0), ("acl set-agent-token", 1)}


@pytest.fixture
def run(agent: Any, rostra_cli: Any, tmp_path: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Run a command line. Return its result, and the requests with which it would change something."""
    monkeypatch.chdir(tmp_path)

    def run_line(line: str) -> tuple[Any, list[Any]]:
        agent.asked.clear()
        done = rostra_cli(*shlex.split(line))
        return done, [one for one in agent.asked if one.method != "GET"]

    return run_line


@pytest.fixture
def as_consul(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["/usr/local/bin/consul"])


def selectors() -> Iterator[tuple[str, str]]:
    for name, command in COMMANDS.items():
        for flag in command.flags:
            is_selector = flag.name in SELECTORS and flag.kind in ("text", "texts") and not flag.refusal
            if is_selector and name not in READS and NO_SELECTORS.get(name) != flag.name:
                yield name, flag.name


OTHER_LIMITS = [
    ("init", "join"),
    ("session create", "ttl"),
    ("operator raft transfer-leader", "id"),
    ("acl policy update", "rules"),
]


@pytest.mark.parametrize(("name", "flag"), [*selectors(), *OTHER_LIMITS])
def test_empty_selector_is_refused_before_the_command_runs(name, flag, capsys, monkeypatch):
    ran: list[Any] = []
    monkeypatch.setattr("rostra.cli.main.load_command", lambda *_: COMMANDS[name].replace(run=ran.append))

    assert main([*name.split(), f"-{flag}="]) == 1
    assert f"-{flag} is empty" in capsys.readouterr().err
    assert not ran
    assert main([*name.split(), f"-{flag}=x"]) == 0


def with_one_empty_argument(name: str, command: Command) -> Iterator[tuple[int, str]]:
    """Yield each example of a command, with one of its arguments as if it came from an unset variable."""
    for example in command.example.splitlines():
        if example.startswith(f"rostra {name} ") and not set("<>|") & set(example):
            words = shlex.split(example)[1 + len(name.split()) :]
            flags = [word for word in words if word.startswith("-") and word not in ("-", "-preview")]
            arguments = [word for word in words if not word.startswith("-")]
            for at in range(len(arguments)):
                yield at, shlex.join([*name.split(), *flags, "--", *arguments[:at], "", *arguments[at + 1 :]])


def test_no_example_changes_anything_with_an_empty_argument(run, agent):
    agent.on("GET", "/v1/query", [{"ID": "catch-all", "Name": "", "Template": {"Type": "name_prefix_match"}}])
    lines = [
        line
        for name, command in COMMANDS.items()
        if command.http_flags and not name.startswith(NOT_RUN)
        for at, line in with_one_empty_argument(name, command)
        if (name, at) not in MAY_BE_EMPTY
    ]
    assert len(lines) > 50
    assert "\n".join(line for line in lines if run(line)[1]) == ""


@pytest.mark.parametrize("prefix", ["''", "/"])
@pytest.mark.parametrize(
    "command",
    ["kv delete -recurse", "kv purge -recurse -all", "kv rollback -recurse -to=5", "history enable", "history disable"],
)
def test_all_keys_need_force(run, agent, command, prefix):
    agent.on("GET", "/v1/rostra/rollback/kv/", {"To": "5", "Changes": []})
    done, changes = run(f"{command} {prefix}")
    assert done.status == 1
    assert "-force" in done.err
    assert not changes
    assert run(f"{command} -force {prefix}")[1]


def test_preview_of_all_keys_suggests_force(run, agent):
    agent.on("GET", "/v1/rostra/purge/kv/", {"Purged": 1})
    assert run("kv purge -recurse -all -preview ''")[0].out.endswith("rostra kv purge -force -all -recurse ''\n")


@pytest.mark.parametrize(
    ("line", "named"),
    [
        ("kv delete -recurse", "-force"),
        ("kv delete -modify-index=3 a", "-cas"),
        ("kv delete -modify-index=0 a", "-cas"),
        ("kv put -modify-index=3 a x", "-cas"),
        ("kv put -modify-index=0 -cas=false a x", "-cas"),
        ("kv put -session=s a x", "-acquire"),
        ("kv put a -cas", "-cas could be a flag"),
        ("kv put a -datacenter=dc2", "-datacenter could be a flag"),
        ("intention create web -deny", "-deny could be a flag"),
        ("kv import -prefix=/ []", "-prefix"),
        ("config delete -filename=a.hcl -kind=mesh -name=mesh", "-filename"),
        ("intention create -file -open-connections=keep a.json", "-open-connections"),
        ("traffic fault web -stop -source=job", "-source"),
        ("tls ca create -additional-name-constraint=example.com", "-name-constraint"),
        ("acl token create -service-identity=web:", "-service-identity"),
        ("acl policy delete -namespace=team -id=" + "1" * 36, "-namespace"),
        ("query delete -namespace=team db", "-namespace"),
    ],
)
def test_command_that_would_drop_a_limit_is_refused(run, agent, line, named):
    agent.on("GET", "/v1/query", [])
    done, changes = run(line)
    assert done.status == 1
    assert named in done.err
    assert not changes


@pytest.mark.parametrize(
    "line", ["services register -name=web", "services deregister -id=web", "acl set-agent-token agent x"]
)
def test_change_of_the_own_agent_refuses_another_datacenter(run, agent, line):
    agent.on("GET", "/v1/agent/service/web", {})
    agent.on("GET", "/v1/agent/version", {})
    words = line.split(" ", 2)
    line = f"{words[0]} {words[1]} -datacenter=dc2 {words[2]}"
    assert run(line)[1]

    agent.headers = {"X-Rostra-Warning": 'parameter "dc" was ignored'}
    done, changes = run(line)

    assert done.status == 1
    assert "agent in dc2" in done.err
    assert not changes


@pytest.mark.parametrize(
    "line",
    [
        "kv delete -recurse app/",
        "kv delete -cas -modify-index=3 a",
        "kv put -session= a ''",
        "kv put -token= -datacenter= -namespace= a x",
        "kv put -- a -cas",
        "maint -enable -reason=",
        "event -name=deploy ''",
        "services register -name=web -address= -id=",
        "operator guard release",
        "acl policy delete -namespace=default -id=" + "1" * 36,
    ],
)
def test_empty_value_that_widens_nothing_is_accepted(run, line):
    assert run(line)[1]


@pytest.mark.parametrize(
    ("line", "is_sent"),
    [
        ("kv delete -recurse ''", True),
        ("kv delete -recurse", True),
        ("kv delete -modify-index=3 a", False),
        ("kv delete -modify-index=0 a", True),
        ("kv put -modify-index=3 a x", True),
        ("kv put -session=s a x", True),
        ("kv put a -cas", True),
        ("services deregister -datacenter=dc2 -id=web", True),
        ("maint -enable -service=", True),
        ("event -name=deploy -node=", True),
        ("connections kill -source= -destination=db", False),
    ],
)
def test_commands_of_consul_behave_as_its_own_under_its_name(run, agent, as_consul, line, is_sent):
    agent.on("GET", "/v1/agent/service/web", {})
    agent.on("GET", "/v1/agent/version", {})
    agent.headers = {"X-Rostra-Warning": 'parameter "dc" was ignored'}
    assert bool(run(line)[1]) is is_sent
