"""Configuration entries from files to real proxies, and the commands that explain and rehearse them."""

import base64
import json
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import jwt
import pytest

from rostra.mesh.entries import title
from tests.support.mesh.routing import greetings, heard, reaches, write
from tests.support.mesh.two_services import Mesh, register
from tests.support.mesh_entries import entry, intentions, permission
from tests.support.processes import Agent, Answer, EchoServer, Processes, eventually, free_port

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

SUBSETS = {"new": {"Filter": "Service.Meta.version == v2"}, "none": {"Filter": "Service.Meta.version == v9"}}


@pytest.fixture(scope="module")
def running(module_processes: Processes) -> Iterator[Mesh]:
    """web calls api. That has a second instance, which greets with `v2`; and there is a service `spare`."""
    agent = module_processes.dev("policy", '-hcl=proxy { shared = true, drain_timeout = "0s" }')
    api, v2, spare = (EchoServer(agent.host, name) for name in ("api", "v2", "spare"))
    mesh = register(agent, api)
    for name, version, server in (("api", "v2", v2), ("spare", "v1", spare)):
        checks = [{"CheckID": name, "Name": "up", "TTL": "1h", "Status": "passing"}]
        sidecar = {"Port": free_port(agent.host), "Checks": checks, "Proxy": {"LocalServiceAddress": agent.host}}
        service = {"ID": name + version, "Name": name, "Port": server.port, "Meta": {"version": version}}
        agent.api.done("/v1/agent/service/register", service | {"Connect": {"SidecarService": sidecar}})
    yield mesh
    for server in (api, v2, spare):
        server.close()


@pytest.fixture
def agent(running: Mesh) -> Agent:
    """Without entries."""
    api = running.agent.api
    there = [one for kind in api.get("/v1/config/schema/").json() for one in api.get(f"/v1/config/{kind}").json()]
    api.done("/v1/config/apply", {"Delete": [title(one) for one in there]})
    return running.agent


@pytest.fixture
def mesh(running: Mesh, agent: Agent) -> Mesh:
    reaches(running, "api", "v2")
    return running


def files(directory: Path, *entries: Any) -> str:
    directory.mkdir(exist_ok=True)
    for one in entries:
        (directory / f"{one['Kind']}.json").write_text(json.dumps(one))
    return str(directory)


def test_connections_follow_subsets_failover_and_redirects(mesh: Mesh, agent: Agent) -> None:
    failover = {"*": {"Targets": [{"ServiceSubset": "none"}, {"Datacenter": "far"}, {"Service": "spare"}]}}
    write(agent, "service-resolver", "api", Subsets=SUBSETS, DefaultSubset="new", Failover=failover)
    reaches(mesh, "v2")
    for status, name in (("fail", "spare"), ("warn", "v2"), ("pass", "v2")):
        agent.api.done(f"/v1/agent/check/{status}/api")
        reaches(mesh, name)
    write(agent, "service-resolver", "api", Redirect={"Service": "spare"})
    reaches(mesh, "spare")
    agent.api.done("/v1/config", intentions("spare", web="deny"))  # those of the service that is reached count
    reaches(mesh, "")


def test_resolver_sets_the_load_balancing_policy(mesh: Mesh, agent: Agent) -> None:
    write(agent, "service-resolver", "api", LoadBalancer={"Policy": "round_robin"})
    eventually("they take turns", lambda: "apiv2" * 14 in "".join(greetings(mesh, 30)), 10)
    write(agent, "service-resolver", "api", LoadBalancer={"Policy": "maglev", "HashPolicies": {"SourceIP": True}})
    eventually("one gets all", lambda: set(greetings(mesh, 30)) in ({"api"}, {"v2"}), 10)


@pytest.mark.parametrize(
    ("name", "limit"),
    [
        ("web", {"UpstreamConfig": {"Defaults": {"Limits": {"MaxConnections": 1}}}}),
        ("api", {"MaxInboundConnections": 1}),
    ],
)
def test_a_connection_above_a_limit_is_refused_until_another_ends(
    mesh: Mesh, agent: Agent, name: str, limit: Any
) -> None:
    write(agent, "service-resolver", "api", Subsets=SUBSETS, DefaultSubset="new")
    reaches(mesh, "v2")
    with mesh.connect() as held:
        assert heard(held) == "v2"
        write(agent, "service-defaults", name, **limit)
        reaches(mesh, "")
    eventually("there is room again", lambda: "v2" in greetings(mesh), 10)


def test_deny_keeps_or_drains_open_connections_as_configured(mesh: Mesh, agent: Agent) -> None:
    with mesh.connect() as held:
        assert heard(held)
        for choice in ("keep", "1h"):
            agent.said("intention", "create", "-replace", "-deny", f"-open-connections={choice}", "web", "api")
            reaches(mesh, "")
            held.sendall(b"still")
            assert heard(held) == "still"
        mesh.intend("allow")
        reaches(mesh, "api", "v2")
        write(agent, "service-intentions", "api", Sources={"Name": "web", "Action": "deny", "OpenConnections": "0.3s"})
        assert heard(held) == ""


def test_shared_proxy_adds_and_removes_a_service_without_closing_connections(mesh: Mesh, agent: Agent) -> None:
    (pid,) = agent.proxy_pids()
    address = (agent.host, free_port(agent.host))

    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(address) == 0

    with mesh.connect() as held:
        assert heard(held)
        guest = {"Name": "guest", "Port": 1, "Connect": {"SidecarService": {"Port": address[1]}}}
        agent.api.done("/v1/agent/service/register", guest)
        eventually("it listens", listens, 10)
        agent.api.done("/v1/agent/service/deregister/guest")
        eventually("it is gone", lambda: not listens(), 10)
        held.sendall(b"still")
        assert heard(held) == "still"
        assert agent.proxy_pids() == [pid]


def test_open_connections_are_listed_and_closed_by_source_and_destination(mesh: Mesh, agent: Agent) -> None:
    def listed(*flags: str) -> list[list[str]]:
        rows = [line.split() for line in agent.said("connections", "ls", "-source=web", *flags).splitlines()[1:]]
        return [[row[0], *row[2:5], row[6]] for row in rows]

    both = [["policy", way, "web", "api", "1"] for way in ("inbound", "outbound")]

    with mesh.connect() as held:
        assert heard(held)
        eventually("both ends", lambda: listed() == listed("-local") == listed("-node=policy") == both, 10)
        assert "no node 'far' has a sidecar" in agent.rostra("connections", "ls", "-node=far").err
        ended = eventually("all proxies answer", lambda: agent.said("connections", "kill", "-destination=spare"))
        assert ended == "Connections ended: 0\n"
        held.sendall(b"still")
        assert heard(held) == "still"
        eventually("they end", lambda: agent.said("connections", "kill", "-source=web", "-destination=api"))
        assert heard(held) == ""
    reaches(mesh, "api", "v2")


def test_permissions_on_a_service_that_speaks_tcp_deny_and_explain_says_why(mesh: Mesh, agent: Agent) -> None:
    body = {"Permissions": [permission("allow", PathPrefix="/")]}
    answer = agent.api.put("/v1/connect/intentions/exact?source=web&destination=api", body)
    assert "api uses tcp" in answer.headers["X-Rostra-Warnings"]
    assert agent.api.get("/v1/config/service-intentions/api").json()["Sources"][0].items() >= body.items()
    reaches(mesh, "")
    done = agent.rostra("intention", "explain", "web", "api")
    assert done.status == 1, done
    assert "has L7 rules, but api uses tcp" in done.out, done


def test_explain_follows_a_request_with_its_token(agent: Agent, tmp_path: Path) -> None:
    key = b"k" * 33
    keys = json.dumps({"keys": [{"kty": "oct", "alg": "HS256", "k": base64.urlsafe_b64encode(key).decode()}]})
    write(agent, "jwt-provider", "sso", JSONWebKeySet={"Local": {"JWKS": base64.b64encode(keys.encode()).decode()}})
    write(agent, "service-defaults", "db", Protocol="http")
    of_ops = {"JWT": {"Providers": {"Name": "sso", "VerifyClaims": {"Path": ["role"], "Value": "ops"}}}}
    rules = [permission("allow", PathPrefix="/admin") | of_ops, permission("deny", PathPrefix="/admin")]
    agent.api.done("/v1/config", intentions("db", web=rules, any="allow"))
    for signed_by, allowed in ((key, True), (key.upper(), False)):
        (tmp_path / "token").write_text(jwt.encode({"role": "ops"}, signed_by))
        words = ("-path=//%61dmin", f"-jwt={tmp_path / 'token'}", "-format=json")
        told = json.loads(agent.rostra("intention", "explain", "web", "db", *words).out)
        assert told["Allowed"] == allowed
        assert told["Overruled"] == ["* => db (allow), precedence 8"]
    assert told["Because"] == [
        "an application may read the path as /admin",
        "Permissions[0] does not match: there is no valid token of sso",
        "Permissions[1] matches, and its action is deny",
    ]


def test_apply_shows_writes_warns_and_prunes_only_its_own(agent: Agent, tmp_path: Path) -> None:
    write(agent, "service-defaults", "theirs")
    splitter = entry("service-splitter", "api", Splits={"Weight": 100, "ServiceSubset": "new"})
    others = entry("service-resolver", "api", Subsets=SUBSETS), entry("service-defaults", "api", Protocol="http")
    directory = files(tmp_path, splitter, *others, intentions("api", web="allow", any="deny"))
    done = agent.rostra("config", "apply", directory)
    assert '+  "Protocol": "http",' in done.out, done
    assert "Subsets.none: it selects none of the 2" in done.err
    assert "Subsets.new" not in done.err
    assert agent.said("config", "diff", directory) == "No changes\n"
    reasons = agent.api.get("/v1/discovery-chain/api?explain").json()["Explanation"].values()
    assert any("service-resolver/api defines the subset new" in of_node for of_node in reasons)
    assert f'belongs to "{tmp_path.name}"' in agent.rostra("config", "apply", "-owner=other", directory).err

    (tmp_path / "service-resolver.json").unlink()
    assert (
        'does not have a subset named "new"'
        in agent.rostra("config", "apply", f"-owner={tmp_path.name}", "-prune", directory).err
    )
    (tmp_path / "service-splitter.json").unlink()
    assert agent.said("config", "apply", f"-owner={tmp_path.name}", "-prune", directory).endswith(
        "Applied: 0 written, 2 deleted\n"
    )
    assert agent.said("config", "list") == "service-defaults/api\nservice-defaults/theirs\nservice-intentions/api\n"


def test_file_errors_name_line_and_column(agent: Agent, tmp_path: Path) -> None:
    file = tmp_path / "a.hcl"
    file.write_text('kind = "service-resolver"\nname = "a"\nsubsets "v" {\n  filter = "Nope == 1"\n}\nredirekt = 1\n')
    done = agent.rostra("config", "validate", str(tmp_path))
    assert [line.split(": ")[0] for line in done.err.splitlines()] == [f"{file}:6:1", f"{file}:4:3"]
    (run,) = json.loads(agent.rostra("intention", "lint", "-format=sarif", str(file)).out)["runs"]
    assert [one["locations"][0]["physicalLocation"]["region"]["startLine"] for one in run["results"]] == [6, 4]


def test_lint_names_a_stored_list_of_allows_that_falls_back_to_a_deny(agent: Agent, tmp_path: Path) -> None:
    allows = intentions("db", web=[permission("allow", PathExact="/public")], any="deny")
    done = agent.rostra("config", "apply", files(tmp_path, entry("service-defaults", "db", Protocol="http"), allows))
    assert "default policy" not in done.err

    (note,) = json.loads(agent.said("intention", "lint", "-format=json"))

    assert note["Where"] == "service-intentions/db"
    assert note["Message"] == "web => db: since 0.8, a request that matches no permission gets the deny of * => db"
    assert agent.rostra("intention", "explain", "-method=DELETE", "-path=/admin", "web", "db").status == 1


def test_a_plan_is_the_same_against_the_cluster_its_snapshot_and_its_files(agent: Agent, tmp_path: Path) -> None:
    http = entry("service-defaults", "db", Protocol="http")
    old = files(tmp_path / "old", http, intentions("db", web="allow", job="deny"))
    new = files(tmp_path / "new", http, intentions("db", web=[permission("deny", PathPrefix="/a", Methods=["PUT"])]))
    agent.said("config", "apply", old)
    agent.said("snapshot", "save", str(tmp_path / "snap"))
    for against in ([], ["-default=allow", f"-snapshot={tmp_path / 'snap'}"], ["-default=allow", f"-against={old}"]):
        done = agent.rostra("intention", "plan", *against, new)
        said = [line.partition(": ")[2] for line in done.out.splitlines()]
        assert said.pop() == "newly-denied: web => db: all connections, at the built-in proxy", done
        assert done.status == 2, done
        assert said == ["newly-allowed: job => db", "newly-denied: web => db: PUT /a…"], done
    assert ElementTree.fromstring(agent.said("intention", "plan", "-format=junit", old)).get("failures") == "0"


@pytest.mark.parametrize(
    "path",
    [
        "discovery-chain/alias",
        "config/service-defaults",
        "config/service-intentions",
        "agent/service/web-sidecar-proxy",
    ],
)
def test_blocking_query_wakes_for_a_relevant_entry(agent: Agent, path: str) -> None:
    write(agent, "service-resolver", "alias", Redirect={"Service": "api"})

    def without_grpc() -> Answer:
        answer = agent.api.get(f"/v1/{path}")
        assert '"grpc"' not in answer.text
        return answer

    seen = eventually("the last test's entries are gone", without_grpc).headers
    known = f"index={seen['X-Consul-Index']}" if seen["X-Consul-Index"] else f"hash={seen['X-Consul-ContentHash']}"
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(agent.api.get, f"/v1/{path}?{known}&wait=5m", timeout_s=60)
        agent.said("intention", "create", "grpc", "db")
        write(agent, "service-defaults", "api", ExternalSNI="grpc")
        write(agent, "service-defaults", "web", Protocol="grpc")
        assert b'"grpc"' in waiting.result().body


def test_agent_refuses_input_that_exceeds_server_limits_once_decoded(agent: Agent) -> None:
    route = {"Destination": {"RetryOnStatusCodes": [500] * 71, "RetryOn": "5xx", "RequestHeaders": {"Remove": "a"}}}
    router = {"Kind": "service-router", "Name": "a", "Routes": [route] * 256}
    assert "the entry is too large" in agent.api.put("/v1/config", router).text
    routers = [router | {"Name": name, "Routes": [route] * 64} for name in "abcd"]
    assert agent.api.put("/v1/config/apply", {"Write": routers}).status == 413
