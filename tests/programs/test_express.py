"""Express behind denies: no request that it routes to a protected handler passes, and its other handlers stay open."""

import socket
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from itertools import product

import pytest

from tests.programs.applications.paths import Paths
from tests.programs.applications.servers import LOOPBACK, Server
from tests.programs.isolation import isolated_network
from tests.programs.site import RECEIVERS, WAIT_S, needs
from tests.support.mesh_entries import intentions, permission
from tests.support.processes import eventually, free_port, processes
from tests.support.traffic import At, ask, needs_envoy, write

pytestmark = [pytest.mark.programs, pytest.mark.long, needs_envoy, needs(RECEIVERS / "node_modules/express")]

PATHS = ("sidecars", "api", "ingress", "terminating")
DENIES = [
    permission("deny", PathExact="/secret"),
    permission("deny", PathPrefix="/admin/"),
    permission("deny", PathRegex="^/users/[^/]+/keys$"),
    permission("deny", PathExact="/report", Methods=["GET"]),
    permission("deny", Header=[{"Name": "X-Role", "Exact": "root"}]),
]
ROUTES = "/secret /admin /admin/users /users/7/keys /report /secrets /administrator /users/7"
REQUESTS = [
    *(
        (method, case(route) + end, "guest")
        for method, route, case, end in product(
            ("GET", "HEAD", "POST"), ROUTES.split(), (str.lower, str.upper, str.title), ("", "/", "//", "/?a=1")
        )
    ),
    *(("GET", "/", role) for role in ("root", "guest,root", "root , guest", "guest,rooted")),
]


@pytest.fixture(scope="module")
def paths() -> Iterator[Paths]:
    with isolated_network(), processes() as started:
        port = free_port(LOOPBACK)
        process = started.start(["node", RECEIVERS / "express_app.js", str(port)])
        eventually("Express listens", partial(socket.create_connection, (LOOPBACK, port)), WAIT_S).close()
        yield Paths(started, [Server("shop", port, {"Protocol": "http"}, process)], PATHS)


def handlers(at: At) -> list[str | None]:
    """Return the handler that ran for each of REQUESTS, or None."""
    with closing(HTTPConnection(*at, timeout=WAIT_S)) as connection:
        return [ask(connection, path, method, x_role=role).headers["x-handler"] for method, path, role in REQUESTS]


@pytest.mark.parametrize("path", PATHS)
def test_denies_close_exactly_the_protected_handlers(paths: Paths, path: str) -> None:
    direct = handlers(paths.at["direct"]["shop"])
    assert set(direct) == {"secret", "admin", "keys", "report", "root", "public", None}
    at = paths.at[path]["shop"]

    write(paths.agent, *(intentions(name, any=DENIES) for name in ("shop", "shop-external")))
    eventually("the denies apply", lambda: ask(at, "/secret").status == 403, WAIT_S)

    wanted = [handler if handler == "public" else None for handler in direct]
    assert [request for request, one, other in zip(REQUESTS, handlers(at), wanted) if one != other] == []


def test_allow_of_one_request_leaves_the_others_to_a_wildcard_deny(paths: Paths) -> None:
    at = paths.at["sidecars"]["shop"]
    allow = permission("allow", PathExact="/secrets", Methods=["GET"])

    write(paths.agent, intentions("*", any="deny"), intentions("shop", client=[allow]))
    eventually("the deny applies", lambda: ask(at, "/").status == 403, WAIT_S)

    assert [request for request, one in zip(REQUESTS, handlers(at)) if one] == [("GET", "/secrets", "guest")]
    paths.agent.api.done("/v1/config/apply", {"Delete": ["service-intentions/*"]})
