"""Intentions as a real Envoy enforces them, held against `acl/`, which defines them."""

import json
import socket
import subprocess
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from http.client import HTTPConnection, HTTPException
from itertools import product
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from rostra.acl.headers import is_merged
from rostra.acl.intention import decide
from rostra.acl.permission import HttpRequest, decide_request
from rostra.agent.proxies.xds.program import find_envoy
from rostra.mesh.entries import INTENTIONS
from rostra.mesh.ineffective import ineffective
from rostra.mesh.kinds.intentions import intentions_of
from tests.support.acl.path_evasions import EVASIONS
from tests.support.mesh_entries import SERVICES, entry, intentions, permission, some_intentions, some_request
from tests.support.processes import Agent, EchoServer, Processes, eventually
from tests.support.traffic import ONE_THREAD, App, At, ask, mesh_client, needs_envoy, over_tls, serve, status, write

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_envoy]

PIECES = r"/ / / . .. admin keys x ; ;a %2f %2F %2e %5c \ %25 %252e %3b %3f %00 %23 %61dmin %32%65 % %0a"
HTTP = [entry("service-defaults", name, Protocol="http") for name in "abd"]
RAW_PATHS = entry(
    "mesh", "mesh", HTTP={"Incoming": {"RequestNormalization": {"InsecureDisablePathNormalization": True}}}
)


@dataclass
class Guarded:
    """Envoy stands before all SERVICES; `c` speaks TCP."""

    agent: Agent
    default_allow: bool
    public: dict[str, At]
    clients: dict[str, Any]

    def connect(self, source: str = "b", destination: str = "a") -> closing[HTTPConnection]:
        return closing(over_tls(self.public[destination], self.clients[source], "any"))

    def passes(self, source: str, destination: str, requests: list[HttpRequest]) -> list[bool]:
        with suppress(OSError, HTTPException), self.connect(source, destination) as connection:
            connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # else the first one waits 40 ms
            headers = [{name: value for name, (value,) in one.headers.items()} for one in requests]
            return [ask(connection, one.path, one.method, **its).status == 200 for one, its in zip(requests, headers)]
        return [False] * len(requests)

    def permit(self, *permissions: Any, normalizes: bool = True) -> list[Any]:
        """To `b` at `a`, in force when this returns."""
        mark = {"Name": "x-mark", "Exact": str(hash(repr(permissions)))}
        given = intentions(
            "a", b=[permission("deny", Header=[mark]), *permissions, permission("allow", Methods=["TRACE"])]
        )
        write(self.agent, *HTTP, given, *([] if normalizes else [RAW_PATHS]), only=True)

        def is_in_force() -> bool:
            with self.connect() as connection:
                return ask(connection, x_mark=mark["Exact"]).headers["x-rostra-denied"] == "b => a: Permissions[0]"

        eventually("it is in force", is_in_force)
        return intentions_of(given)


@pytest.fixture(scope="module", params=["deny", "allow"])
def guarded(module_processes: Processes, request: pytest.FixtureRequest) -> Iterator[Guarded]:
    agent = module_processes.dev(request.param, ONE_THREAD, f'-hcl=default_intention_policy = "{request.param}"')
    write(agent, *HTTP)
    apps = [App(agent.host, name) for name in SERVICES]
    public = {app.name: serve(agent, app.name, app, Config={"engine": "envoy"}) for app in apps}
    yield Guarded(agent, request.param == "allow", public, {name: mesh_client(agent, name) for name in SERVICES})
    agent.process.stop()
    for app in apps:
        app.close()


@pytest.mark.seeds(0, long=[1, 2])
def test_envoy_decides_as_acl_does(guarded: Guarded, seed: int) -> None:
    """Each of 13 policies is asked 192 times under each default, which makes 5,000 decisions."""
    chance = Random(2 * seed + guarded.default_allow)
    outcomes = set()

    def agree(asked: list[Any]) -> bool:
        for source, destination, requests, wanted in asked:
            assert guarded.passes(source, destination, requests) == wanted, (source, destination, requests)
        return True

    for _ in range(13):
        entries = [one for key, one in some_intentions(chance).items() if key[0] == INTENTIONS and not ineffective(one)]
        write(guarded.agent, *HTTP, *entries, only=True)
        rules = [rule for one in entries for rule in intentions_of(one)]
        asked = []
        for source, destination in product(SERVICES, SERVICES):
            requests = [some_request(chance) for _ in range(12)]
            wanted = [
                decide_request(source, destination, one, rules, guarded.default_allow).allowed for one in requests
            ]
            if destination == "c":
                wanted = [decide(source, destination, rules, guarded.default_allow).allowed] * len(requests)
            asked.append((source, destination, requests, wanted))
            outcomes.add(frozenset(wanted))
        eventually(f"Envoy agrees about {entries}", partial(agree, asked))
    assert len(outcomes) == 3  # pairs that may send all, nothing, and some


def test_source_that_a_wildcard_list_covers_keeps_its_own_deny_of_unmatched_requests(guarded: Guarded) -> None:
    public = intentions("a", any=[permission("allow", PathExact="/public")])
    write(guarded.agent, *HTTP, public, intentions("*", b="deny"), only=True)
    requests = [HttpRequest(path="/public"), HttpRequest(path="/other")]
    wanted = [[True, False], [True, guarded.default_allow]]
    eventually("Envoy tells them apart", lambda: [guarded.passes(one, "a", requests) for one in "bd"] == wanted)


@pytest.mark.parametrize("action", ["deny", "allow"])
@pytest.mark.parametrize("match", [{"PathPrefix": "/admin/"}, {"PathExact": "/admin/keys"}, {"PathRegex": "/admin/.*"}])
def test_path_is_denied_if_any_interpretation_is_denied(guarded: Guarded, action: str, match: Any) -> None:
    """Under the default policy allow, Envoy does not normalize, as on a connection that is older than the rule."""
    rest = permission("allow" if action == "deny" else "deny", PathPrefix="/")
    rules = guarded.permit(permission(action, **match), rest, normalizes=not guarded.default_allow)
    chance = Random(1)
    pieces = PIECES.split()
    odd = [
        chance.choice(("/", "/admin", "/admin/", "/admin/keys", "/ADMIN", "/Admin/KEYS"))
        + "".join(chance.choices(pieces, k=1 + i % 5))
        for i in range(300)
    ]
    harmless = ["/shop/a%2Fb;v=1", "//shop/100%25"] if action == "deny" else ["/admin/keys", "/admin/keys?a=/../"]
    paths = [*harmless, *odd, *EVASIONS]
    explained = {path for path in paths if decide_request("b", "a", HttpRequest(path=path), rules, False).allowed}
    got = {}
    denied = set()
    while paths:
        with guarded.connect() as connection:
            while paths and connection.sock:  # Envoy closes after a path that is none
                if (answer := ask(connection, path := paths.pop())).status == 200:
                    got[path] = HttpRequest(path=answer.json()["path"])
                elif answer.status == 403:
                    denied.add(path)
    if not guarded.default_allow:
        assert not denied & explained
    assert [path for path, one in got.items() if not decide_request("b", "a", one, rules, False).allowed] == []
    assert got.keys() >= {*harmless}


def send(connection: HTTPConnection, name: str, lines: list[str], path: str = "/") -> Any:
    """The headers that the application got for a request with one header line per value; None if it was denied."""
    connection.putrequest("GET", path, skip_host=name == "host", skip_accept_encoding=True)
    for line in lines:
        connection.putheader(name, line)
    connection.endheaders()
    answer = connection.getresponse()
    body = answer.read()
    assert answer.status in (200, 403), (name, lines, answer.status, body)
    return json.loads(body)["headers"] if answer.status == 200 else None


VALUE_TESTS = [
    {"Present": True},
    *({way: "root"} for way in ("Exact", "Prefix", "Suffix", "Contains")),
    *({way: "Root", "IgnoreCase": True} for way in ("Exact", "Prefix", "Suffix", "Contains")),
    {"Exact": "a,root"},
    {"Exact": "Root.:80"},
    {"Regex": "^ro+t$"},
    {"Regex": "[^z]*root[^z]*"},
]
HEADER_LINES = [
    *([], [""], ["root"], ["ROOT"], ["a"], ["a,root"], ["root,a"], ["a, root"], ["root,"], ["a;root"]),
    *(["a ,\troot , b"], [",, ,"], ["a, b", "c, ROOT"], [",".join(map(str, range(99))) + ", root"]),
    *(["a", "root"], ["root", "a"], ["a", "root", "b"], ["root", "root"], ["a", "ROOT"], ["a", "b"], ["", "root"]),
    *(["root."], ["Root.:080"], ["root:"], ["root:81"], ["a", "root:80"], ["[::1]:0"], ["a@root.."], ["@."]),
    *(["rooted", "roots"], ["uproot", "root"], ["b", "a,root"], ["root", "x" * 4000]),
    *([f"root{i}" for i in range(count)] for count in (4, 5, 32, 33)),
]


@pytest.mark.parametrize("guarded", ["deny"], indirect=True)
@pytest.mark.parametrize("action", ["deny", "allow"])
@pytest.mark.parametrize("name", ["x-role", "user-agent", "cookie", "host"])
def test_envoy_and_explain_agree_on_repeated_headers_and_commas(guarded: Guarded, name: str, action: str) -> None:
    """Envoy keeps the lines of x-role and cookie apart, and merges those of the others while it parses them."""
    tests = [{"Name": name.title(), **test, "Invert": invert} for test in VALUE_TESTS for invert in (False, True)]
    rest = permission("allow" if action == "deny" else "deny", Methods=["GET"])
    each = [permission(action, PathExact=f"/{i}", Header=[test]) for i, test in enumerate(tests)]
    rules = guarded.permit(*each, rest)
    differences = []
    cases = [lines for lines in HEADER_LINES if name != "host" or (lines and all(lines) and " " not in "".join(lines))]
    with guarded.connect() as connection:
        connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for (i, test), lines in product(enumerate(tests), cases):
            wanted = decide_request("b", "a", HttpRequest("GET", f"/{i}", {name: lines}), rules, False).allowed
            if (send(connection, name, lines, f"/{i}") is not None) != wanted:
                differences.append((test, [line[:16] for line in lines], wanted))
    assert differences == []


def test_a_repeated_header_does_not_pass_a_deny_and_reaches_the_application_as_one_line(guarded: Guarded) -> None:
    denies = [permission("deny", Header=[{"Name": name, "Exact": "root"}]) for name in ("X-Role", "Cookie")]
    guarded.permit(*denies, permission("allow", Methods=["GET"]))
    with guarded.connect() as connection:
        assert send(connection, "x-role", ["a", "root"]) is None
        assert send(connection, "x-role", ["a", "b"])["x-role"] == ["a,b"]
        assert send(connection, "cookie", ["a=1", "b=2"])["cookie"] == ["a=1; b=2"]


def test_no_spelling_of_a_host_passes_its_deny(guarded: Guarded) -> None:
    guarded.permit(
        permission("deny", Header=[{"Name": "Host", "Exact": "db.test"}]), permission("allow", Methods=["GET"])
    )
    hosts = ["DB.test", "db.test.", "db.test:80", "db.test..", "a:b@db.test:80", "db.tests"]
    with guarded.connect() as connection:
        assert [host for host in hosts if send(connection, "host", [host])] == ["db.tests"]


def test_every_header_that_envoy_merges_while_parsing_is_known() -> None:
    words = [find_envoy(), "--disable-hot-restart", "--mode", "init_only", "--config-yaml", "{}"]
    log = subprocess.run(words, capture_output=True, text=True, timeout=120).stderr
    names = log.partition("request header map:")[2].splitlines()[0].rpartition(" ")[2].split(",")
    assert "user-agent" in names
    assert [name for name in names if name[0] != ":" and not is_merged(name)] == []


def test_deny_applies_to_an_open_connection(guarded: Guarded) -> None:
    guarded.permit(permission("allow", Methods=["GET"]))
    with guarded.connect() as connection:
        assert ask(connection).status == 200
        write(guarded.agent, intentions("a", b="deny"))
        eventually("it is denied", lambda: ask(connection).headers["x-rostra-denied"] == "b => a")


def test_draining_listener_does_not_bypass_new_permissions(guarded: Guarded) -> None:
    write(guarded.agent, *HTTP, intentions("c", b="allow"), only=True)
    eventually("b passes", lambda: guarded.passes("b", "c", [HttpRequest()]) == [True])
    lost = entry("jwt-provider", "lost", JSONWebKeySet={"Local": {"Filename": "/no/such/file"}})
    asking = intentions("c", b="allow") | {"JWT": {"Providers": {"Name": "lost"}}}
    write(guarded.agent, lost, asking, entry("service-defaults", "c", Protocol="http"))
    eventually("Envoy refuses", lambda: "/no/such/file" in status(guarded.agent, "c")["Problems"][0])
    eventually("b does not pass", lambda: guarded.passes("b", "c", [HttpRequest()]) == [False])


def test_denied_caller_does_not_receive_the_applications_greeting(guarded: Guarded) -> None:
    agent = guarded.agent
    write(agent, intentions("db", a="allow", b="deny", ab="deny"))

    def greeting(source: str) -> bytes:
        with suppress(OSError), guarded.clients[source].wrap_socket(socket.create_connection(at, 60)) as connection:
            return bytes(connection.recv(16))
        return b""

    with closing(EchoServer(agent.host, "db")) as db:
        at = serve(agent, "db", SimpleNamespace(name="db", host=db.host, port=db.port), Config={"engine": "envoy"})
        eventually("a is greeted", lambda: greeting("a"))
        assert greeting("b") == b""
        assert bool(greeting("c")) == guarded.default_allow
