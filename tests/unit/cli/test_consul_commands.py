"""Rostra has each of Consul's commands and flags in `consul_commands.txt`, or refuses it by name."""

import re
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest

from rostra.agent.config import ConfigErrors, load
from rostra.cli.main import commands_of
from rostra.connect_proxy import run as proxy
from tests.support.real_consul import CONSUL, needs_consul

CLIENT = "http-addr token token-file ca-file ca-path client-cert client-key tls-server-name"


class Row(NamedTuple):
    words: list[str]
    old_flags: set[str]  # of Consul 1.8.7
    flags: set[str]
    refused: set[str]
    is_new: bool
    is_missing: bool


def read_row(line):
    command, _, flags = line.partition(":")
    flags = flags.replace("SERVER", "CLIENT datacenter stale").replace("CLIENT", CLIENT)
    old, every, refused = (
        set(re.findall(pattern, text))
        for pattern, text in ((r"[\w-]+", flags.partition("|")[0]), (r"[\w-]+", flags), (r"!([\w-]+)", flags))
    )
    return Row(command.lstrip("+!").split(), old, every, refused, "+" in command, "!" in command)


LINES = Path(__file__).with_name("consul_commands.txt").read_text().splitlines()
ROWS = [read_row(line) for line in LINES if line and not line.startswith("#")]
#: Programs that parse their own flags.
PARSERS = {("agent",): load, ("connect", "proxy"): lambda words: proxy.parse_options(words, {})}


def rows(condition):
    return pytest.mark.parametrize("row", [row for row in ROWS if condition(row)], ids=lambda row: " ".join(row.words))


@rows(lambda row: not row.is_missing and tuple(row.words) not in PARSERS)
def test_every_flag_is_supported_or_refused_by_name(row, rostra_cli):
    flags = {flag.name: flag for flag in commands_of(row.words[0])[" ".join(row.words[1:])].all_flags}
    assert row.flags - flags.keys() == set()
    assert {name for name in row.flags if flags[name].refusal} == row.refused
    for name in row.refused:
        done = rostra_cli(*row.words, f"-{name}=1")
        assert done.status == 1, done
        assert f"-{name} is not supported: " in done.err, done


@rows(lambda row: tuple(row.words) in PARSERS)
def test_programs_know_every_flag(row):
    for name in row.flags:
        # The extra argument makes parsing fail before anything is read or looked up.
        with pytest.raises((ConfigErrors, proxy.UsageError)) as caught:
            PARSERS[tuple(row.words)]([f"-{name}=1", "extra"])
        assert "not defined" not in str(caught.value)


@rows(lambda row: row.is_missing)
def test_a_missing_command_says_so_and_why(row, rostra_cli):
    done = rostra_cli(*row.words)
    assert done.status == 1, done
    assert ": not available in this version; " in done.err, done


@needs_consul
@pytest.mark.slow
def test_the_table_matches_the_help_of_the_real_consul():
    found = {}
    groups = [()]
    for words in groups:
        done = subprocess.run([CONSUL, *words, "-h"], capture_output=True, text=True, timeout=60)
        text = done.stdout + done.stderr
        listed = re.search(r"(?:Available commands are|Subcommands):\n((?:    .*\n)+)", text)
        groups += [(*words, line.split()[0]) for line in listed[1].splitlines()] if listed else []
        if (flags := set(re.findall(r"^  -([\w-]+)", text, re.MULTILINE))) or not listed:
            found[words] = flags
    del found["connect", "envoy", "pipe-bootstrap"]  # internal to Consul
    table = {tuple(row.words): row.old_flags for row in ROWS if not row.is_new}
    table["config", "delete"] = set()  # its help lists no flags
    assert table == found
