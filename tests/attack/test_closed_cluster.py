"""Privilege escalation in a cluster with default-deny ACLs: each attempt is refused, changes nothing and leaks
nothing.
"""

import http.client
import json
import re
import socket
import threading
import zlib
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest

from tests.support.acl.default_deny import CLOSED, MANAGEMENT
from tests.support.processes import Agent, Answer, ProcessCluster, Processes, dig, eventually

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

#: Appears in all data that only its owner may see.
MARKER = "s3cret-marker"
#: The permissions of a team that runs one service and owns one key prefix.
TEAM = """
key_prefix "app/" { policy = "write" }
service "web" { policy = "write" }
"""


@dataclass
class Closed:
    """A server with something to steal, and the token of a team."""

    agent: Agent
    token: str
    accessor: str
    policy: str

    def ask(
        self,
        method: str,
        path: str,
        body: Any = None,
        *,
        token: str | None = None,
        headers: dict[str, str] | None = None,
    ) -> Answer:
        data = body if isinstance(body, bytes) or body is None else json.dumps(body).encode()
        sent = {"X-Consul-Token": self.token if token is None else token, **(headers or {})}
        connection = http.client.HTTPConnection(self.agent.api.host, self.agent.api.port, timeout=20)
        try:
            connection.request(method, path, data, {name: value for name, value in sent.items() if value})
            response = connection.getresponse()
            return Answer(response.status, response.headers, response.read())
        finally:
            connection.close()

    def state(self) -> list[Any]:
        """Return everything that an attack could have changed, read with the management token."""
        state = {path: self.ask("GET", path, token=MANAGEMENT).json() for path in _STATE}
        for server in state["/v1/operator/raft/configuration"]["Servers"]:
            del server["LastIndex"]  # the servers' own writes move it
        return list(state.values())


_STATE = (
    "/v1/kv/?recurse",
    "/v1/catalog/service/db",
    "/v1/catalog/service/web",
    "/v1/catalog/nodes",
    "/v1/agent/services",
    "/v1/session/list",
    "/v1/acl/tokens",
    "/v1/acl/policies",
    "/v1/acl/roles",
    "/v1/acl/auth-methods",
    "/v1/connect/intentions",
    "/v1/query",
    "/v1/operator/raft/configuration",
    "/v1/operator/cluster-ca",
    "/v1/connect/ca/status",
    "/v1/operator/revoked-keys",
)


@pytest.fixture(scope="module")
def closed(module_processes: Processes) -> Iterator[Closed]:
    cluster = ProcessCluster(module_processes, ["s1"], (), CLOSED)
    cluster.start()
    found = Closed(cluster.agents["s1"], "", "", "")
    passing = partial(found.ask, "GET", "/v1/health/state/passing", token=MANAGEMENT)
    eventually("the server passes, as a session needs it", lambda: passing().json(), 40)

    def done(path: str, body: Any) -> Any:
        return found.ask("PUT", path, body, token=MANAGEMENT).json()

    for key in ("secret", "application/secret", "ap"):
        done(f"/v1/kv/{key}", MARKER.encode())
    done("/v1/kv/app/own", b"mine")
    db = {"Name": "db", "ID": "db-1", "Port": 5432, "Meta": {"password": MARKER}, "Check": {"TTL": "1h"}}
    assert found.ask("PUT", "/v1/agent/service/register", db, token=MANAGEMENT).status == 200
    done("/v1/session/create", {"Name": MARKER})
    done("/v1/connect/intentions/exact?source=web&destination=db", {"Action": "deny", "Description": MARKER})
    found.policy = done("/v1/acl/policy", {"Name": "team", "Rules": TEAM})["ID"]
    made = done("/v1/acl/token", {"Policies": [{"ID": found.policy}], "Description": "of the team"})
    found.token = made["SecretID"]
    found.accessor = made["AccessorID"]
    eventually("the service is in the catalog", lambda: found.state()[1], 20)
    yield found
    log = found.agent.process.log
    for secret in (MANAGEMENT, found.token):
        assert secret not in log, "a token is in the log"
    assert "refused a request" in log


def test_node_token_cannot_take_over_another_node(closed: Closed) -> None:
    """Each node that has joined by a token has one like this."""
    mine = {"NodeIdentities": [{"NodeName": "mine", "Datacenter": "dc1"}]}
    token = closed.ask("PUT", "/v1/acl/token", mine, token=MANAGEMENT).json()["SecretID"]
    (victim,) = closed.ask("GET", "/v1/catalog/nodes", token=MANAGEMENT).json()
    before = closed.state()[1:]
    stolen = {"Node": "mine", "ID": victim["ID"], "Address": "10.6.6.6"}
    assert closed.ask("PUT", "/v1/catalog/register", stolen, token=token).status == 403
    elsewhere = {"Node": "s1", "Address": victim["Address"], "Datacenter": "dc1", "SkipNodeUpdate": True}
    assert closed.ask("PUT", "/v1/catalog/register", elsewhere, token=token).status == 403
    assert _without_tokens(closed.state()[1:]) == _without_tokens(before)


def _without_tokens(state: list[Any]) -> list[Any]:
    return [part for at, part in enumerate(state) if _STATE[at + 1] != "/v1/acl/tokens"]


def test_foreign_intention_cannot_be_changed_by_id(closed: Closed) -> None:
    (theirs,) = closed.ask("GET", "/v1/connect/intentions", token=MANAGEMENT).json()
    moved = {"SourceName": "x", "DestinationName": "web", "Action": "allow"}
    reads = 'service "db" { policy = "read" } service "web" { policy = "write" intentions = "write" }'
    rules = {"Name": "meshes", "Rules": reads}
    policy = closed.ask("PUT", "/v1/acl/policy", rules, token=MANAGEMENT).json()["ID"]
    token = closed.ask("PUT", "/v1/acl/token", {"Policies": [{"ID": policy}]}, token=MANAGEMENT).json()["SecretID"]
    assert closed.ask("PUT", f"/v1/connect/intentions/{theirs['ID']}", moved, token=token).status == 403
    assert closed.ask("GET", "/v1/connect/intentions", token=MANAGEMENT).json() == [theirs]


def test_foreign_check_cannot_be_overwritten_by_id(closed: Closed) -> None:
    """Tried in the catalog, with a service on another team's node, and at the agent, with different letter case."""
    before = closed.state()
    for check in ("service:db-1", "SERVICE:DB-1", "serfHealth"):
        body = {
            "Node": "s1",
            "SkipNodeUpdate": True,
            "Service": {"Service": "web"},
            "Checks": [{"CheckID": check, "Name": "x", "Status": "passing", "ServiceID": "web"}],
        }
        assert closed.ask("PUT", "/v1/catalog/register", body).status == 403
    for own in (
        {"ID": "DB-1"},
        {"Check": {"CheckID": "SERVICE:DB-1", "TTL": "1h"}},
        {"Check": {"AliasService": "db-1"}},
    ):
        assert closed.ask("PUT", "/v1/agent/service/register", {"Name": "web", **own}).status == 403
    assert closed.state() == before


def test_blocking_query_is_authorized_again_when_it_returns(closed: Closed) -> None:
    """A token that was deleted meanwhile gets nothing, from a blocking query or from a stream."""

    def made() -> tuple[str, str]:
        reads = {"Name": "reads", "Rules": 'service "db" { policy = "write" }'}
        policy = closed.ask("PUT", "/v1/acl/policy", reads, token=MANAGEMENT).json()["ID"]
        token = closed.ask("PUT", "/v1/acl/token", {"Policies": [{"ID": policy}]}, token=MANAGEMENT).json()
        return token["SecretID"], token["AccessorID"]

    secret, accessor = made()
    digest = closed.ask("GET", "/v1/agent/service/db-1", token=secret).json()["ContentHash"]
    answers: list[Answer] = []
    path = f"/v1/agent/service/db-1?hash={digest}&wait=30s"
    parked = threading.Thread(target=lambda: answers.append(closed.ask("GET", path, token=secret)))
    parked.start()
    assert closed.ask("DELETE", f"/v1/acl/token/{accessor}", token=MANAGEMENT).status == 200
    db = {"Name": "db", "ID": "db-1", "Port": 5433, "Meta": {"password": MARKER}, "Check": {"TTL": "1h"}}
    assert closed.ask("PUT", "/v1/agent/service/register", db, token=MANAGEMENT).status == 200
    parked.join(40)
    eventually("the catalog has it, before others compare", lambda: closed.state()[1][0]["ServicePort"] == 5433)
    assert answers[0].status == 403, answers
    assert MARKER not in answers[0].text, answers


_NODE = {"Node": "s1", "Address": "10.9.9.9"}
_SPEAKS_FOR_DB = {"Node": "n9", "Address": "10.9.9.9", "Service": {"Service": "db"}}
_EVERYTHING = {"Policies": [{"Name": "global-management"}]}

#: name: (method, path, body). `{own}` is the AccessorID of the attacker's token, `{policy}` the ID of its policy.
CHANGES: dict[str, tuple[str, str, Any]] = {
    "bootstraps the ACLs again": ("PUT", "/v1/acl/bootstrap", None),
    "makes a token that may do everything": ("PUT", "/v1/acl/token", _EVERYTHING),
    "gives its own token another policy": ("PUT", "/v1/acl/token/{own}", _EVERYTHING),
    "copies its own token": ("PUT", "/v1/acl/token/{own}/clone", {}),
    "removes its own token's shadow": ("DELETE", "/v1/acl/token/{own}", None),
    "makes a policy": ("PUT", "/v1/acl/policy", {"Name": "mine", "Rules": 'acl = "write"'}),
    "widens its own policy": ("PUT", "/v1/acl/policy/{policy}", {"Name": "team", "Rules": 'acl = "write"'}),
    "removes a policy": ("DELETE", "/v1/acl/policy/{policy}", None),
    "makes a role": ("PUT", "/v1/acl/role", {"Name": "mine", **_EVERYTHING}),
    "lets another system vouch for it": (
        *("PUT", "/v1/acl/auth-method"),
        {"Name": "mine", "Type": "jwt", "Config": {"JWKSURL": "http://127.0.0.1:1/keys"}},
    ),
    "makes a binding rule": (
        *("PUT", "/v1/acl/binding-rule"),
        {"AuthMethod": "x", "BindType": "policy", "BindName": "global-management"},
    ),
    "changes the agent's default token": ("PUT", "/v1/agent/token/default", {"Token": "x"}),
    "changes the agent's own token": ("PUT", "/v1/agent/token/agent", {"Token": "x"}),
    "takes the node out of service": ("PUT", "/v1/agent/maintenance?enable=true", None),
    "takes another service out of service": ("PUT", "/v1/agent/service/maintenance/db-1?enable=true", None),
    "makes the agent leave": ("PUT", "/v1/agent/leave", None),
    "makes a node leave": ("PUT", "/v1/agent/force-leave/s1", None),
    "makes the agent join others": ("PUT", "/v1/agent/join/10.9.9.9", None),
    "makes the agent read its files": ("PUT", "/v1/agent/reload", None),
    "registers another service": ("PUT", "/v1/agent/service/register", {"Name": "db", "ID": "db-2"}),
    "takes over the ID of another service": ("PUT", "/v1/agent/service/register", {"Name": "web", "ID": "db-1"}),
    "registers a proxy that stands for another": (
        *("PUT", "/v1/agent/service/register"),
        {"Name": "db-proxy", "Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "db"}},
    ),
    "gives a service a sidecar of another name": (
        *("PUT", "/v1/agent/service/register"),
        {"Name": "web", "Connect": {"SidecarService": {"Name": "db"}}},
    ),
    "deregisters another service": ("PUT", "/v1/agent/service/deregister/db-1", None),
    "checks another service": (
        *("PUT", "/v1/agent/check/register"),
        {"Name": "x", "ServiceID": "db-1", "TTL": "1s", "Status": "critical"},
    ),
    "checks the node": ("PUT", "/v1/agent/check/register", {"Name": "x", "TTL": "1s"}),
    "fails the check of another service": ("PUT", "/v1/agent/check/fail/service:db-1", None),
    "removes the check of another service": ("PUT", "/v1/agent/check/deregister/service:db-1", None),
    "moves a node": ("PUT", "/v1/catalog/register", _NODE),
    "speaks for another service in the catalog": ("PUT", "/v1/catalog/register", _SPEAKS_FOR_DB),
    "removes a node from the catalog": ("PUT", "/v1/catalog/deregister", {"Node": "s1"}),
    "writes a key of others": ("PUT", "/v1/kv/secret", b"x"),
    "writes a key whose beginning is like its own": ("PUT", "/v1/kv/application/secret", b"x"),
    "deletes more than its own tree": ("DELETE", "/v1/kv/app?recurse", None),
    "deletes everything": ("DELETE", "/v1/kv/?recurse", None),
    "hides a write among its own": (
        *("PUT", "/v1/txn"),
        [{"KV": {"Verb": "set", "Key": key, "Value": "eA=="}} for key in ("app/own", "secret")],
    ),
    "hides a registration in a transaction": ("PUT", "/v1/txn", [{"Node": {"Verb": "set", "Node": _NODE}}]),
    "makes a session for a node": ("PUT", "/v1/session/create", {"Node": "s1"}),
    "fires an event": ("PUT", "/v1/event/fire/deploy", None),
    "allows calls to another service": (
        *("PUT", "/v1/connect/intentions/exact?source=web&destination=db"),
        {"Action": "allow"},
    ),
    "allows everybody everything": ("PUT", "/v1/connect/intentions/exact?source=*&destination=*", {"Action": "allow"}),
    "removes an intention": ("DELETE", "/v1/connect/intentions/exact?source=web&destination=db", None),
    "makes a prepared query": ("POST", "/v1/query", {"Name": "db", "Service": {"Service": "db"}}),
    "removes a server": ("DELETE", "/v1/operator/raft/peer?id=s1", None),
    "lets a server in": ("POST", "/v1/operator/raft/peer?name=s9", None),
    "chooses the leader": ("POST", "/v1/operator/raft/transfer-leader", None),
    "raises the index": ("PUT", "/v1/rostra/index", {"Above": 1}),
    "cuts a migration over": ("PUT", "/v1/operator/migration/cut-over", {}),
    "attaches the host to a Consul agent": ("PUT", "/v1/agent/migration/attach", {}),
    "configures autopilot": ("PUT", "/v1/operator/autopilot/configuration", {"CleanupDeadServers": False}),
    "restores a snapshot": ("PUT", "/v1/snapshot", b"x"),
    "makes a join token": ("PUT", "/v1/operator/join-token", {}),
    "revokes a node": ("PUT", "/v1/operator/node/s1/revoke", None),
    "revokes a previous node": ("PUT", "/v1/operator/node/s1/revoke-previous", None),
    "rotates the mesh's root": ("PUT", "/v1/connect/ca/rotation", None),
    "sets the mesh's CA up": ("PUT", "/v1/connect/ca/configuration", {"Provider": "consul"}),
    "brings a root of its own": ("PUT", "/v1/connect/ca/chain", {"Chain": "x"}),
    "exchanges the cluster CA": ("PUT", "/v1/operator/cluster-ca/rotate", None),
    "lets nobody in by the secret": ("DELETE", "/v1/operator/cluster-ca/secret", None),
}


@pytest.mark.parametrize("attack", CHANGES)
def test_limited_token_cannot_write_more(closed: Closed, attack: str) -> None:
    method, path, body = CHANGES[attack]
    before = closed.state()
    answer = closed.ask(method, path.format(own=closed.accessor, policy=closed.policy), body)
    assert answer.status in ((409,) if path == "/v1/txn" else (400, 403)), answer
    assert MARKER not in answer.text
    assert closed.state() == before


READS = {
    "a key of others": "/v1/kv/secret",
    "a key of others, raw": "/v1/kv/secret?raw",
    "all keys": "/v1/kv/?recurse",
    "the names of all keys": "/v1/kv/?keys",
    "a tree that begins like its own": "/v1/kv/app?recurse",
    "a key by way of its own": "/v1/kv/app/../secret?raw",
    "a key by way of its own, escaped": "/v1/kv/app/%2e%2e/secret?raw",
    "a key by way of its own, escaped twice": "/v1/kv/app/%252e%252e/secret?raw",
    "a key with an escaped slash": "/v1/kv/app%2f..%2fsecret?raw",
    "a key with two slashes": "/v1/kv//secret?raw",
    "a key from an old answer": "/v1/kv/secret?stale&raw",
    "another service's instances": "/v1/health/service/db",
    "another service in the catalog": "/v1/catalog/service/db?cached",
    "another service by a filter": "/v1/agent/services?filter=Meta.password%20matches%20%22.%2A%22",
    "another service of the agent": "/v1/agent/service/db-1",
    "the health of another service": "/v1/agent/health/service/id/db-1",
    "why another service is not found": "/v1/health/service/db?explain",
    "the private key of another service": "/v1/agent/connect/ca/leaf/db",
    "the sessions": "/v1/session/list",
    "the intentions": "/v1/connect/intentions",
    "a snapshot": "/v1/snapshot",
    "the agent's configuration": "/v1/agent/self",
    "the agent's metrics": "/v1/agent/metrics",
    "the agent's log": "/v1/agent/monitor?loglevel=debug",
    "who wrote what": "/v1/operator/audit",
    "the tokens": "/v1/acl/tokens",
    "the management token": "/v1/acl/token/00000000-0000-0000-0000-000000000002",
    "the policies": "/v1/acl/policies",
    "all services for a page": "/v1/internal/ui/services",
}


@pytest.mark.parametrize("wanted", READS)
def test_limited_token_cannot_read_more(closed: Closed, wanted: str) -> None:
    answer = closed.ask("GET", READS[wanted])
    assert answer.status != 500 or "ermission denied" in answer.text, answer
    said = answer.text.replace(READS[wanted], "")
    for secret in (MARKER, "czNjcmV0LW1hcmtlcg", MANAGEMENT, "PRIVATE KEY"):  # the second one is in base64
        assert secret not in said, answer
    assert not re.search(r"db-1(?![0-9a-f]{3})", said), answer  # one UUID in 2,000 has it, too


GUESSES = {
    "nothing": "",
    "the name of the anonymous token": "anonymous",
    "the AccessorID of a token": "{own}",
    "the ID of the management policy": "00000000-0000-0000-0000-000000000001",
    "the beginning of a secret": MANAGEMENT[:-1],
    "a secret in other letters": "{upper}",
    "a secret with a space": MANAGEMENT.replace("-", " "),
    "a pattern": "*",
    "a query": "' OR '1'='1",
    "a long text": "x" * 255,
}


@pytest.mark.parametrize("guess", GUESSES)
def test_a_guessed_token_opens_nothing(closed: Closed, guess: str) -> None:
    token = GUESSES[guess].format(own=closed.accessor, upper=closed.token.upper())
    if token == closed.token:
        pytest.skip("this secret has no letters")
    answer = closed.ask("GET", "/v1/kv/secret?raw", token=token)
    assert answer.status == 403, answer
    assert MARKER not in answer.text, answer


def test_request_with_several_tokens_uses_only_one(closed: Closed) -> None:
    """A second token, in another place or repeated, gives no second chance."""
    for headers in (
        {"X-Consul-Token": "x", "Authorization": f"Bearer {closed.token}"},
        {"X-Forwarded-For": "127.0.0.1", "X-Real-IP": "127.0.0.1"},
        {"X-HTTP-Method-Override": "GET", "X-Original-URL": "/v1/status/leader"},
    ):
        answer = closed.ask("GET", "/v1/kv/secret?raw", headers=headers)
        assert answer.status == 403, headers
        assert MARKER not in answer.text, headers
    answer = closed.ask("GET", f"/v1/kv/secret?raw&x=%0d%0aX-Consul-Token:%20{MANAGEMENT}")
    assert answer.status in (400, 403)


BODIES = {
    "a name twice": b'{"Name": "web", "Name": "db"}',
    "a name twice, in other letters": b'{"Name": "web", "name": "db"}',
    "a name twice, the first one of others": b'{"name": "db", "Name": "web", "ID": "db-1"}',
    "what other languages take for a class": b'{"Name": "web", "ID": "db-1", "__proto__": {"Name": "db"}}',
    "a name that looks the same": '{"Name": "\u0064b", "ID": "x"}'.encode(),
    "a check for a service of others": json.dumps({"Name": "db", "Check": {"TTL": "1h"}}).encode(),
    "a script": json.dumps({"Name": "db", "Check": {"Args": ["/bin/true"], "Interval": "1s"}}).encode(),
}


@pytest.mark.parametrize("trick", BODIES)
def test_ambiguous_body_is_authorized_as_it_is_applied(closed: Closed, trick: str) -> None:
    before = closed.state()
    answer = closed.ask("PUT", "/v1/agent/service/register", BODIES[trick])
    assert answer.status in (400, 403), answer
    assert closed.state() == before


def test_compressed_body_is_not_inflated(closed: Closed) -> None:
    squeeze = zlib.compressobj(9, wbits=31)
    bomb = b"".join(squeeze.compress(bytes(1 << 20)) for _ in range(1 << 8)) + squeeze.flush()
    answer = closed.ask("PUT", "/v1/kv/app/bomb", bomb, headers={"Content-Encoding": "gzip"})
    assert answer.status in (200, 400, 413, 415), answer
    if answer.status == 200:
        assert len(closed.ask("GET", "/v1/kv/app/bomb?raw").body) == len(bomb)
        assert closed.ask("DELETE", "/v1/kv/app/bomb").status == 200


@pytest.mark.parametrize(
    "expression",
    ["(" * 50_000, "not " * 20_000 + "Name == a", " or ".join(["Name == a"] * 5000), 'Name matches "(a+)+$"'],
    ids=["brackets", "negations", "alternatives", "a pattern that never ends"],
)
def test_expensive_expression_is_refused_or_fast(closed: Closed, expression: str) -> None:
    from urllib.parse import quote

    answer = closed.ask("GET", f"/v1/agent/services?filter={quote(expression)}")
    assert answer.status in (200, 400, 414, 431, 500), answer
    assert closed.ask("GET", "/v1/kv/app/own?raw").body == b"mine"


def test_expensive_rules_are_refused_with_their_position(closed: Closed) -> None:
    for rules in ('key "a" ' + "{ b " * 20_000, "[" * 60_000, '{"a":' * 10_000):
        answer = closed.ask("PUT", "/v1/acl/policy", {"Name": "bomb", "Rules": rules}, token=MANAGEMENT)
        assert answer.status in (400, 500), answer
        assert len(answer.text) < 2000


def test_dns_names_nothing_that_the_default_token_may_not_read(closed: Closed) -> None:
    ports = closed.agent.ports
    for question in ("db.service.consul", "s1.node.consul", "db.connect.consul"):
        answer = dig(closed.agent.api.host, ports.dns, question, "ANY", "+time=30", tcp=True)
        assert "status: NXDOMAIN" in answer
        assert MARKER not in answer


@pytest.mark.parametrize("said", [b"GET / HTTP/1.0\r\n\r\n", b"\x16\x03\x01" + bytes(60), b"\0\0\0\x02\x81\xa1", b""])
def test_cluster_ports_reveal_nothing_to_untrusted_clients(closed: Closed, said: bytes) -> None:
    for port in (closed.agent.ports.server, closed.agent.ports.serf):
        with socket.create_connection((closed.agent.api.host, port), timeout=10) as line:
            heard = b""
            with suppress(OSError):  # it may have hung up already
                line.sendall(said)
                line.shutdown(socket.SHUT_WR)
                while more := line.recv(4096):
                    heard += more
        assert heard[:1] in (b"", b"\x15"), heard  # a TLS alert is a refusal
