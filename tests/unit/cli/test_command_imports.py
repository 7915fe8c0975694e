"""A command imports only what it uses, because imports take most of its time.

Each client of the agent runs its first example up to its first request. The other commands are only loaded.
"""

import re
import shlex
import subprocess
import sys
from collections.abc import Collection
from typing import NamedTuple

import pytest

from rostra.cli.help import example_lines
from rostra.cli.main import NOUNS, commands_of, module_of
from tests.support import command_imports
from tests.support.ports import kept_port

COMMANDS = {f"{noun} {name}".strip(): command for noun in NOUNS for name, command in commands_of(noun).items()}

#: The standard modules that every command needs, and those that every client needs. They and their imports differ
#: between versions of Python, so no limit counts them.
BASE = ("contextlib", "re", "signal")
CLIENT_BASE = (*BASE, "http.client", "json")

#: These are slow to import, like every library.
SLOW = {
    *("argparse", "asyncio", "concurrent", "ctypes", "dataclasses", "difflib", "encodings.idna", "hashlib", "inspect"),
    *("http.client", "json", "logging", "pathlib", "random", "shutil", "socket", "ssl", "subprocess", "tarfile"),
    *("tempfile", "traceback", "typing", "uuid"),
    *("rostra.agent", "rostra.connect_proxy", "rostra.mesh.fields", "rostra.server"),
}
LIBRARY = "a library"
TEMPORARY_FILE = {"random", "shutil", "tempfile"}
ANYTHING = {*SLOW, LIBRARY}
DATACLASSES = {"dataclasses", "inspect", "typing"}
SCHEMAS = {"rostra.mesh.fields", "difflib", "hashlib", *DATACLASSES}
THREAD_POOL = {"concurrent", "logging", "pathlib", "traceback", *DATACLASSES}
#: The loader of the agent's configuration. The library is msgpack.
LOADER = {"rostra.agent", "rostra.mesh.fields", "difflib", "pathlib", LIBRARY, *DATACLASSES}


class Limit(NamedTuple):
    """The number of modules that a command may import, and the slow ones among them."""

    modules_max: int
    slow: Collection[str] = ()


USUAL = Limit(48)
#: The commands that need more, as regular expressions. The first match applies.
#: On Python 3.15, a context manager that decorates a function imports `inspect`.
EXCEPTIONS = {
    # They check for FIPS mode with hashlib, and most of them run other programs.
    "connect envoy": Limit(105, {"hashlib", "pathlib", "shutil", "subprocess", "typing", "rostra.agent"}),
    "connect (keep-redirect|redirect-traffic)": Limit(100, {"hashlib", "pathlib", "shutil", "subprocess", "typing"}),
    "init": Limit(85, {"hashlib", "inspect", "pathlib", "subprocess", "typing"}),
    "connect .*": Limit(48, {"hashlib"}),
    # They read or write files, and some run other programs.
    "audit (tail|search)": Limit(75, {"inspect", "pathlib", "typing"}),
    "audit export": Limit(82, {"inspect", "pathlib", "typing", *TEMPORARY_FILE}),
    "completion.*|login|openapi": Limit(48, {"pathlib"}),
    "recovery-key status|snapshot (restore|verify|inspect|decode)": Limit(65, {"pathlib", "typing"}),
    "dns .*": Limit(75, {"pathlib", "subprocess", "typing"}),
    "recover (report|compare|plan|apply)": Limit(95, {"inspect", "pathlib", "subprocess", "typing", "uuid"}),
    "lock.*": Limit(75, {"inspect", "subprocess", "typing"}),
    # They retry after random delays. The agent defines the types of watches.
    "watch": Limit(52, {"random", "rostra.agent"}),
    "snapshot agent": Limit(82, {"pathlib", "random", "subprocess", "typing"}),
    # They send requests in parallel, and `debug` packs the responses.
    "troubleshoot .*": Limit(100, THREAD_POOL),
    "debug": Limit(105, {"tarfile", *TEMPORARY_FILE, *THREAD_POOL}),
    # They suggest the name of a template.
    "acl templated-policy (read|preview)": Limit(65, {"difflib", "typing"}),
    # They decode configuration entries.
    "config (validate|schema)|intention (explain|suggest)": Limit(145, SCHEMAS),
    # They use the built-in proxy's code to test calls.
    "mesh wait": Limit(130, ANYTHING),
    # They validate files with the agent's code.
    "services register": Limit(140, LOADER),
    "config (write|diff|apply)|intention (lint|plan|simulate)": Limit(150, {"rostra.agent", *SCHEMAS}),
    # They read the files of agents and servers, or handle their keys.
    "recovery-key create": Limit(120, ANYTHING),
    "audit verify": Limit(220, ANYTHING),
    "migrate .*": Limit(340, ANYTHING),
    "snapshot save": Limit(400, ANYTHING),
    "doctor|recover rebuild": Limit(650, ANYTHING),
    # They declare named tuples or typed dictionaries.
    "(connections|explain|health|history|link|mesh|peering|session|tls|trace|traffic) .*": Limit(68, {"typing"}),
    "(kv|acl policy|config|intention) (history|diff|compare|rollback|purge)": Limit(55, {"typing"}),
    "rtt|validate|version": Limit(48, {"typing"}),
}


@pytest.fixture
def imports_of(child_environment, tmp_path):
    """A function that returns the modules of each command, apart from those of `base`."""

    def run(lines, base):
        agent = {"ROSTRA_HTTP_ADDR": f"127.0.0.1:{kept_port()}", "ROSTRA_HTTP_TOKEN": "secret"}
        done = subprocess.run(
            [sys.executable, "-BP", command_imports.__file__, *base],
            input="\n".join("\t".join([name, *words]) for name, words in lines.items()),
            env=child_environment | agent,
            cwd=tmp_path,
            capture_output=True,
            text=True,
            check=True,
        )
        rows = (line.partition(":") for line in done.stdout.splitlines())
        found = {name: set(modules.split()) for name, _, modules in rows}
        assert found.keys() == lines.keys(), done.stderr
        return found

    return run


def test_command_without_a_client_starts_with_few_modules(imports_of):
    lines = {"version": ["version"], "keygen": ["keygen"], "agent": [], "server": [], "tls ca create": []}

    found = imports_of(lines, BASE)

    assert "rostra.cli.main" in found["version"]
    assert [problem for name in lines for problem in excess(name, found[name], Limit(35, {"typing"}))] == []


def test_offline_commands_import_no_event_loop(imports_of, tmp_path):
    (tmp_path / "agent.json").write_text('{"data_dir": "data", "bind_addr": "127.0.0.1"}')
    lines = {"validate": ["validate", "agent.json"], "tls ca create": ["tls", "ca", "create"]}

    found = imports_of(lines, BASE)

    assert "rostra.agent.startup_checks" in found["validate"]
    assert not found["validate"] & {"asyncio", "cryptography", "rostra.server"}
    assert "rostra.runtime.tls.enrolment_ca" in found["tls ca create"]
    assert not found["tls ca create"] & {"asyncio", "logging"}


@pytest.mark.parametrize(("has_file", "limit"), [(False, USUAL), (True, Limit(140, LOADER))])
def test_root_finds_the_agents_socket_with_at_most_the_loader(child_environment, tmp_path, has_file, limit):
    if has_file:
        (tmp_path / "agent.hcl").write_text(f'data_dir = "{tmp_path}/data"\nbind_addr = "127.0.0.1"')
    program = f"""
import os, sys, {", ".join(CLIENT_BASE)}
preloaded = set(sys.modules)
from rostra.cli.command import Command, parse
from rostra.cli.commands.shared import local_agent
os.geteuid = lambda: 0
local_agent.CONFIG_DIR = sys.argv[1]
local_agent.as_root(parse([], Command("", "", http_flags="agent")))
print(*sys.modules.keys() - preloaded)
"""

    output = subprocess.check_output([sys.executable, "-BPc", program, tmp_path], env=child_environment, text=True)

    modules = set(output.split())
    assert ("rostra.agent.settings.local_socket" in modules) == has_file
    assert list(excess("as_root", modules, limit)) == []


@pytest.mark.slow
def test_each_command_stays_within_its_limit(imports_of):
    found = imports_of({name: example_of(name) for name in COMMANDS}, CLIENT_BASE)

    assert "rostra.cli.commands.data.kv" in found["kv get"]
    assert [problem for name in COMMANDS for problem in excess(name, found[name], limit_of(name))] == []


def test_each_exception_applies_to_a_command():
    used = [limit_of(name) for name in COMMANDS]

    assert [pattern for pattern, limit in EXCEPTIONS.items() if not any(limit is one for one in used)] == []


def test_tables_list_every_deferred_subcommand():
    for noun in NOUNS:
        listed = {name: load for name, load in module_of(noun).COMMANDS.items() if callable(load)}

        assert {name: load for load in listed.values() for name in load()} == listed


def example_of(name):
    """Return the words of a client's first example, or no words for another command."""
    command = COMMANDS[name]
    if not command.http_flags:
        return []
    matches = (re.search(rf"(?:^|[|(] ?)rostra ({name}.*?)(?: [|><].*|\))?$", line) for line in example_lines(command))
    return shlex.split(next(filter(None, matches))[1])


def limit_of(name):
    return next((limit for pattern, limit in EXCEPTIONS.items() if re.fullmatch(pattern, name)), USUAL)


def excess(name, modules, limit):
    """Yield each way in which the modules of a command exceed its limit."""
    packages = {module.partition(".")[0] for module in modules if not module.startswith("_")}
    slow = modules & SLOW
    if packages - {*sys.stdlib_module_names, "rostra"}:
        slow.add(LIBRARY)
    if forbidden := slow.difference(limit.slow):
        yield f"{name} imports {', '.join(sorted(forbidden))}"
    if len(modules) > limit.modules_max:
        yield f"{name} imports {len(modules)} modules (limit {limit.modules_max})"
