"""With a real Envoy: rules cover the other forms of their requests, and paths change only for a rule."""

import socket
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from typing import Any, NamedTuple

import pytest

from tests.support.mesh.connections import UPGRADE, echoes
from tests.support.mesh.jwt import KEY, bearer, local_keys, requiring, route
from tests.support.mesh_entries import all_http, entry, intentions, permission
from tests.support.processes import Agent, Processes, eventually, free_port
from tests.support.traffic import ONE_THREAD, App, At, ask, caller, needs_envoy, serve, write

pytestmark = [pytest.mark.e2e, pytest.mark.slow, needs_envoy]

ODD = "/a/./b/../%7Ec"
NORMALIZED = "/a/~c"


class Site(NamedTuple):
    """`web` is an upstream listener for `api`, and `edge` the port of an API gateway."""

    agent: Agent
    web: At
    edge: At


@pytest.fixture(scope="module")
def running(module_processes: Processes) -> Iterator[Site]:
    agent = module_processes.dev("site", ONE_THREAD)
    write(agent, all_http())
    with closing(App(agent.host, "api")) as api, closing(App(agent.host, "pages")) as pages:
        serve(agent, "api", api)
        serve(agent, "pages", pages)
        agent.api.done("/v1/agent/service/register", {"Name": "edge", "Kind": "api-gateway"})
        yield Site(agent, *caller(agent, "web", "api"), (agent.host, free_port(agent.host)))


@pytest.fixture
def site(running: Site) -> Site:
    gateway = entry("api-gateway", "edge", Listeners=[{"Name": "web", "Port": running.edge[1], "Protocol": "http"}])
    sso = entry("jwt-provider", "sso", JSONWebKeySet=local_keys(KEY))
    write(running.agent, all_http(), gateway, route("web"), sso, only=True)
    for at in (running.web, running.edge):
        eventually("the path arrives as it was sent", lambda at=at: received(at) == ODD)
    return running


def received(at: At) -> str:
    response = ask(at, ODD)
    return str(response.json()["path"]) if response.status == 200 else ""


def rule(service: str, *matches: Any, **filters: Any) -> Any:
    return {"Matches": matches, "Filters": filters, "Services": [{"Name": service}]}


def path(match: str, value: str, **more: Any) -> Any:
    return {"Path": {"Match": match, "Value": value}, **more}


@pytest.mark.parametrize("where", ["web", "edge"])
def test_first_rule_on_paths_starts_normalization_and_cuts_no_stream(site: Site, where: str) -> None:
    at = getattr(site, where)
    first = intentions("api", any=[permission("deny", PathPrefix="/admin")]) if where == "web" else route("web", a={})
    with socket.create_connection(at, 60) as websocket:
        websocket.sendall(UPGRADE + b"\r\n")
        assert websocket.recv(4096).startswith(b"HTTP/1.1 101")

        write(site.agent, first)

        eventually("the path is normalized", lambda: received(at) == NORMALIZED)
        assert echoes(websocket)


def test_gateway_refuses_a_parent_segment_on_a_connection_that_is_older_than_its_rule(site: Site) -> None:
    with closing(HTTPConnection(*site.edge, timeout=60)) as older:
        assert ask(older).status == 200
        only_public = [rule("api", path("prefix", "/public"))]

        write(site.agent, entry("http-route", "web", Parents=[{"Name": "edge"}], Rules=only_public))

        eventually("the rule applies", lambda: ask(site.edge, "/x/../public").status == 200 != ask(site.edge).status)
        assert ask(older, "/public/%2e./admin").status == 400


def test_jwt_of_a_gateways_rule_is_needed_for_equivalent_requests_to_its_service(site: Site) -> None:
    guarded = [path("prefix", "/admin/"), path("exact", "/report", Method="GET"), path("regex", ".*/keys")]
    rules = [
        rule("api", *guarded, path("prefix", "/docs/private"), **requiring("sso")),
        rule("api", path("prefix", "/ADMIN/")),
        rule("pages", path("prefix", "/docs")),
        rule("api"),
    ]
    write(site.agent, entry("http-route", "web", Parents=[{"Name": "edge"}], Rules=rules))
    eventually("the rule applies", lambda: ask(site.edge, "/admin/").status == 401)

    closed = "GET /Admin/users, GET /admin, GET /report/, GET /REPORT?a=b, HEAD /report, GET /a/KEYS, GET /a/keys/"
    for method, target in map(str.split, closed.split(", ")):
        assert ask(site.edge, target, method).status == 401, (method, target)
        assert ask(site.edge, target, method, **bearer()["headers"]).status == 200, (method, target)
    still_open = "GET /admins, POST /report/, GET /ADMIN/users, GET /docs/PRIVATE, GET /login?next=/a/keys"
    for method, target in map(str.split, still_open.split(", ")):
        assert ask(site.edge, target, method).status == 200, (method, target)
