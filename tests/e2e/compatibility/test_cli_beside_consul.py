"""Our CLI and Consul's, asked the same of one real Consul agent: same output, same exit status.

Runs where ROSTRA_CONSUL_BIN names a consul binary (1.8 or later).
"""

import json
import os
import re
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.processes import ROSTRA
from tests.support.real_consul import CONSUL, needs_consul, running_consul

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_consul]


def rostra(*words: str, **options: Any) -> subprocess.Popen[bytes]:
    return subprocess.Popen([*ROSTRA, *words], **options)


@pytest.fixture(scope="module")
def consul() -> Iterator[str]:
    with running_consul("-hcl=disable_remote_exec = false") as (host, port):
        address = f"{host}:{port}"
        for words in SEED:
            subprocess.run([CONSUL, *words], check=True, capture_output=True, env=environment(address))
        yield address


def environment(address: str) -> dict[str, str]:
    return {**os.environ, "CONSUL_HTTP_ADDR": address}


SEED = [
    ["kv", "put", "a/b", "1"],
    ["kv", "put", "a/c"],
    ["kv", "put", "-flags=42", "a/d", "xyz"],
    ["kv", "put", "a/ü b", "é<&>\n"],
    ["services", "register", "-name=web", "-id=w1", "-port=80", "-tag=b", "-tag=a", "-meta=k=v"],
    ["services", "register", "-name=api"],
    ["intention", "create", "web", "db"],
    ["intention", "create", "-deny", "-meta=a=b", "*", "db"],
]
READS = """members|members -detailed|members -segment=|members -status=foo|members -status=alive|catalog datacenters
bogus|catalog nodes|catalog nodes -detailed
catalog services|catalog services -tags|catalog services -node=o|catalog services -node=o -tags
catalog services -node=nope|catalog nodes -service=web|catalog nodes -service=web -detailed|catalog nodes -service=no
catalog nodes -node-meta=foo=bar|catalog nodes -near=_agent|catalog nodes -filter Node==o|catalog nodes -datacenter=no
kv get a/b|kv get nope|kv get -detailed a/d|kv get -detailed a/c|kv get -recurse a|kv get -recurse -detailed a/
kv get -keys|kv get -keys a/|kv get -keys -separator= a|kv get -recurse nope|kv get -keys nope|kv get -base64 a/b
kv get -recurse -base64 a|kv get -detailed -base64 a/b|kv get a/c|kv get /a/b|kv get|kv get -recurse|kv get a b
kv get -recurse=maybe a|kv get -bogus a|kv export a|kv export nope|kv put -cas a/b 2|kv put -cas -modify-index=1 a/b 2
kv put l @nope|kv put -acquire l x|kv put -acquire -session=nope l x|kv put /x/y 1|kv put a b c|kv put -flags=x a 1
kv delete -cas a/b|kv delete -cas -modify-index=1 a/b|kv delete -recurse -cas -modify-index=3 a|kv delete
kv import {|kv import|kv import @nope|intention get web db|intention get * db|intention get no such
intention check web db|intention check x db|intention check x|intention match db|intention match -source web
intention match|intention create web db|intention create -allow -deny x y|intention delete no such|info
services register|services deregister|services register x.json|kv|kv bogus|validate
operator raft list-peers|operator raft list-peers -stale|operator raft list-peers -datacenter=no|operator|operator raft
operator raft remove-peer|operator raft remove-peer -address=a -id=b|operator raft remove-peer -id=nope
operator raft remove-peer -address=1.2.3.4:8300|operator autopilot get-config|operator autopilot get-config -stale
operator autopilot set-config -max-trailing-logs=x|operator autopilot set-config -last-contact-threshold=5
operator autopilot set-config|operator autopilot set-config -cleanup-dead-servers=false -last-contact-threshold=1m
operator autopilot get-config|operator autopilot set-config -min-quorum=3 -server-stabilization-time=90s
operator autopilot get-config -datacenter=no|operator autopilot set-config -cleanup-dead-servers=maybe
snapshot save|snapshot save a b|snapshot save /nope/a|snapshot restore|snapshot restore /nope|snapshot inspect
snapshot inspect /nope|snapshot inspect /dev/null|snapshot restore /dev/null
reload|join|join 127.0.0.1:1|members -wan|force-leave|force-leave nope|force-leave a b|keyring|keyring -list
keyring -install=x|keyring -list -use=x|keyring -list -relay-factor=9|keyring -use=x -local-only|keyring -list-primary
maint|maint -enable|maint|maint -disable|maint -service=x|maint -reason=x|maint -enable -service=x
event|event -name=x a b|event -name=x -tag=y|event -name=x -node=((
watch|watch -type=key|watch -type=no|watch -type=nodes -key=x|watch -type=checks -service=a -state=passing
watch -type=service -service=a -passingonly=x|watch -type=nodes false|watch -type=nodes -shell=false no-such-program
watch -type=key -key=a/b echo $CONSUL_INDEX; exit 3|exec|exec -tag=x true|exec -wait=x true|exec -datacenter=no true
kv get -namespace=x a/b|members -segment=x|catalog services -namespace=x|services register -namespace=x -name=z
kv put w/1 -5|kv put -- w/2 1|kv get -recurse w|kv delete w/1|kv delete nope|kv delete -recurse w"""


@pytest.mark.parametrize("words", re.split(r"[|\n]", READS))
def test_output_and_exit_status_match_consul(consul: str, words: str) -> None:
    theirs = subprocess.run([CONSUL, *words.split()], capture_output=True, env=environment(consul), timeout=30)
    ours = rostra(*words.split(), stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=environment(consul))
    out, err = ours.communicate(timeout=30)
    expected = theirs.stdout.decode()
    found = out.decode()
    if words == "info":  # Consul counts on: numbers are compared that stood still meanwhile
        again = subprocess.run([CONSUL, "info"], capture_output=True, env=environment(consul), timeout=30)
        moved = set(expected.splitlines()) ^ set(again.stdout.decode().splitlines())
        moved.add("\tgoroutines =")  # it may go up and come back
        expected, found = (_without({line.partition("=")[0] for line in moved}, text) for text in (expected, found))
    assert found == expected
    assert ours.returncode == theirs.returncode
    passes_lines_on = words.startswith(("join", "keyring"))
    assert err.count(b"\n") <= 1 or passes_lines_on or words in ("kv", "kv bogus", "operator", "operator raft")


def _without(names: set[str], text: str) -> str:
    return "\n".join(line for line in text.splitlines() if line.partition("=")[0] not in names)


WATCHES = """key -key=a/b|key -key=no|keyprefix -prefix=a/|keyprefix -prefix=no|services|nodes|service -service=web
service -service=web -tag=a -tag=b -passingonly=true|service -service=no|checks|checks -state=passing
checks -service=web|event|event -name=no|nodes -stale"""


@pytest.mark.parametrize("words", re.split(r"[|\n]", WATCHES))
def test_watch_output_matches_consul(consul: str, words: str) -> None:
    line = ["watch", *f"-type={words}".split()]
    theirs = subprocess.run([CONSUL, *line], capture_output=True, env=environment(consul), timeout=30)
    ours = rostra(*line, stdout=subprocess.PIPE, env=environment(consul))
    assert json.loads(ours.communicate(timeout=30)[0]) == json.loads(theirs.stdout, object_hook=_as_sent)


def _as_sent(found: dict[str, Any]) -> dict[str, Any]:
    """Consul's program adds empty fields to the definition of a check, which its agent does not send."""
    return {**found, "Definition": {}} if "Definition" in found else found


def test_a_command_is_executed_by_consuls_agent(consul: str) -> None:
    process = rostra("exec", "-wait=50s", "echo a; exit 3", stdout=subprocess.PIPE, env=environment(consul))
    out = process.communicate(timeout=60)[0].decode()
    assert out == "    o: a\n==> o: finished with exit code 3\n1 / 1 node(s) completed / acknowledged\n"
    assert process.returncode == 2


def test_lock_is_acquired_and_released(consul: str) -> Any:
    request = urllib.request.Request(f"http://{consul}/v1/session/create", b"{}", method="PUT")
    with urllib.request.urlopen(request) as answer:
        session = re.search(rb'"ID": *"([^"]+)"', answer.read())
    assert session is not None

    def put(*flags: str) -> tuple[bytes, int]:
        words = ["kv", "put", *flags, f"-session={session[1].decode()}", "lk", "v"]
        process = rostra(*words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, env=environment(consul))
        return process.communicate(timeout=30)[0], process.returncode

    assert put("-acquire") == (b"Success! Lock acquired on: lk\n", 0)
    assert put("-release") == (b"Success! Lock released on: lk\n", 0)
    assert put("-release") == (b"Error! Did not release lock\n", 1)


@pytest.mark.parametrize("holders", [["ours"], ["theirs"], ["ours", "theirs"]], ids="+".join)
def test_both_lock_commands_know_the_same_locks_and_semaphores(consul: str, holders: list[str]) -> None:
    def start(side: str, *words: str) -> subprocess.Popen[bytes]:
        line = ["lock", f"-n={len(holders)}", *words]
        pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "env": environment(consul)}
        if side == "theirs":
            return subprocess.Popen([CONSUL, *line], **pipes)
        process: subprocess.Popen[bytes] = rostra(*line, **pipes)
        return process

    holding = [start(side, "-pass-stdin", "both", "echo up; cat") for side in holders]
    try:
        assert [process.stdout.readline() for process in holding] == [b"up\n"] * len(holders)  # type: ignore[union-attr]
        others = [start(side, "-timeout=100ms", "both", "echo too many") for side in ("ours", "theirs")]
        assert [(other.communicate(timeout=30)[0], other.returncode) for other in others] == [(b"", 1)] * 2
    finally:
        ended = [(process.communicate(timeout=30)[0], process.returncode) for process in holding]
    assert ended == [(b"", 0)] * len(holders)


def test_a_definition_file_registers_the_same_service(consul: str, tmp_path: Path) -> Any:
    file = tmp_path / "svc.hcl"
    file.write_text(
        """service { name = "full" id = "full-1" port = 9 tags = ["x"] meta { a_b = "c" }
          check { http = "http://127.0.0.1/" interval = "10s" header { X_y = ["1"] } }
          connect { sidecar_service { proxy { upstreams = [{ destination_name = "db", local_bind_port = 9191 }] } } }
          weights { passing = 5 warning = 2 } tagged_addresses { lan { address = "10.0.0.1" port = 3 } } }"""
    )

    def registered_by(run: Any) -> bytes:
        run("register")
        with urllib.request.urlopen(f"http://{consul}/v1/agent/service/full-1") as answer:
            seen = bytes(answer.read())
        run("deregister")
        return seen

    def theirs(verb: str) -> None:
        subprocess.run([CONSUL, "services", verb, str(file)], check=True, env=environment(consul))

    def ours(verb: str) -> None:
        assert rostra("services", verb, str(file), env=environment(consul)).wait(timeout=30) == 0

    assert registered_by(ours) == registered_by(theirs)


def test_intentions_are_replaced_and_deleted(consul: str) -> Any:
    def run(*words: str) -> tuple[str, int]:
        process = rostra(*words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, env=environment(consul))
        return process.communicate(timeout=30)[0].decode(), process.returncode

    assert run("intention", "create", "-deny", "p", "q") == ("Created: p => q (deny)\n", 0)
    assert run("intention", "check", "p", "q") == ("Denied\n", 1)
    assert run("intention", "create", "-replace", "-allow", "p", "q") == ("Replaced: p => q (allow)\n", 0)
    assert run("intention", "check", "p", "q") == ("Allowed\n", 0)
    assert run("intention", "delete", "p", "q") == ("Intention deleted.\n", 0)
    assert run("intention", "delete", "p", "q")[1] == 1
