"""With a real Envoy: sidecars and gateways follow the keys of a jwt-provider, and never lose the last good ones."""

import http.client
import secrets
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import jwt
import pytest

from tests.support.identity_provider import Provider, running_provider
from tests.support.mesh.gateway_files import Site, site  # noqa: F401
from tests.support.mesh.jwt import FORWARDED, requiring, route
from tests.support.mesh_entries import entry, intentions, permission
from tests.support.processes import eventually
from tests.support.traffic import At, ask, caller, needs_envoy, serve, status, write

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.long, needs_envoy]
WAIT_S = 60
DENY = permission("deny", PathPrefix="/")


@dataclass
class Protected:
    """The service `api`. At `ports[0]` only its sidecar requires a JWT, and at `ports[1]` only a gateway."""

    site: Site
    issuer: Provider
    ports: list[At]

    def configure(self, url: str = "", interval: str = "10m", **fields: Any) -> None:
        keys = {"Remote": {"URI": url or f"{self.issuer.url}/keys", "CacheDuration": interval}}
        write(
            self.site.agent,
            entry("jwt-provider", "Sso", JSONWebKeySet=keys, CacheConfig={"Size": 100}, **fields),
            intentions("api", edge="allow", web=[permission("allow", PathPrefix="/") | requiring("Sso"), DENY]),
            entry("api-gateway", "edge", Listeners={"Name": "first", "Port": self.ports[1][1], "Protocol": "http"}),
            route("first", staff=requiring("Sso")),
        )

    def token(self, key_id: str) -> str:
        return "Bearer " + self.issuer.signed(key_id, exp=time.time() + 3600)

    def expect(self, token: str, passes: bool = True) -> None:
        wanted = [200, 200] if passes else [403, 401]
        eventually(f"the statuses are {wanted}", lambda: statuses(self.ports, token) == wanted, WAIT_S, 0.2)

    @contextmanager
    def connected(self) -> Iterator[list[Any]]:
        """Yield a connection to each port. Its requests fail once it has been closed."""
        with ExitStack() as stack:
            found = [stack.enter_context(closing(http.client.HTTPConnection(*at, timeout=60))) for at in self.ports]
            for connection in found:
                connection.connect()
                connection.auto_open = 0
            yield found


def statuses(targets: list[Any], token: str) -> list[int]:
    return [ask(at, "/staff", authorization=token).status for at in targets]


@pytest.fixture(scope="module")
def ports(site: Site) -> list[At]:  # noqa: F811
    return [*caller(site.agent, "web", "api"), site.gateway("edge", "api-gateway")]


@pytest.fixture
def api(site: Site, ports: list[At]) -> Iterator[Protected]:  # noqa: F811
    with running_provider() as issuer:
        protected = Protected(site, issuer, ports)
        protected.configure()
        protected.expect("", passes=False)
        protected.expect(protected.token("1"))
        yield protected


@pytest.mark.parametrize(("proxy", "key_id"), [(0, "2"), (1, "2"), (1, "1")], ids=["sidecar", "gateway", "same ID"])
def test_unknown_key_is_fetched_and_ends_cached_tokens(api: Protected, proxy: int, key_id: str) -> None:
    old = api.token("1")
    with api.connected() as connections:
        assert statuses(connections, old) == [200, 200]
        api.issuer.keys.clear()
        api.issuer.add_key(key_id)
        new = api.token(key_id)
        eventually("the new key works", lambda: statuses([connections[proxy]], new) == [200], WAIT_S, 0.2)
        api.expect(old, passes=False)
        assert statuses(connections, new) == [200, 200]


def test_unknown_key_ids_cause_few_fetches_and_close_no_connection(api: Protected) -> None:
    started = time.monotonic()
    before = len(api.issuer.requests)
    with api.connected() as connections:
        for _ in range(5000):
            token = jwt.encode({}, api.issuer.keys["1"], "ES256", {"kid": secrets.token_hex(8)})
            assert statuses(connections, f"Bearer {token}") == [403, 401]
        assert statuses(connections, api.token("1")) == [200, 200]
    assert len(api.issuer.requests) - before <= 1 + (time.monotonic() - started) // 10


def test_last_keys_outlast_bad_responses_edits_and_restarts(api: Protected) -> None:
    agent = api.site.agent
    token = api.token("1")
    api.configure(interval="1s")
    for body, cause in ((b"<html>", "not a key set"), ({"keys": [{"kty": "RSA"}]}, "Envoy rejects its key set")):
        api.issuer.responses["/keys"] = 200, body
        api.site.reports("edge", cause)
        assert statuses(api.ports, token) == [200, 200]
    assert "jwt-provider sso" in agent.rostra("doctor").out
    api.configure(interval="2s", Locations=FORWARDED)
    eventually("the edit applies", lambda: token in str(ask(api.ports[1], "/staff", authorization=token).json()))
    api.issuer.responses["/keys"] = 503, b""
    with api.connected() as connections:
        agent.process.stop()
        assert statuses(connections, api.token("1")) == [200, 200]
        api.site.processes.restart(agent)
        for service in ("api", "edge"):
            api.site.reports(service, "(503). The last keys stay in use")
        assert statuses(connections, api.token("1")) == [200, 200]
    name = status(agent, "edge")["Envoy"]["Name"]
    api.site.unit.send(signal.SIGHUP)
    eventually("Envoy is new", lambda: any("taken over" in one and name in one for one in api.site.unit.lines), WAIT_S)
    assert statuses(api.ports, token) == [200, 200]
    api.issuer.responses.clear()
    api.site.reports("edge", "")


def test_keys_of_the_previous_url_are_not_kept(api: Protected) -> None:
    api.issuer.responses["/other"] = 200, {"keys": [{"kty": "RSA"}]}
    api.configure(f"{api.issuer.url}/other")
    api.expect(api.token("1"), passes=False)
    api.site.reports("api", "Its JWTs are refused")
    unusable = [{"alg": "RSA-OAEP", "kty": "RSA"}, {"kty": "future"}]
    api.issuer.responses["/other"] = 200, {"keys": api.issuer.respond("/keys", {}, {})[1]["keys"] + unusable}
    api.expect(api.token("1"))


def test_keys_are_fetched_through_an_upstream(api: Protected) -> None:
    agent = api.site.agent
    serve(agent, "login", SimpleNamespace(name="login", host="127.0.0.1", port=int(api.issuer.url.rpartition(":")[2])))
    ((host, port),) = caller(agent, "reader", "login")
    api.issuer.responses["/keys"] = 404, b""
    api.configure(f"http://{host}:{port}/in-mesh", "1s")
    for key_id in ("2", "3"):
        api.issuer.add_key(key_id)
        api.expect(api.token(key_id))
    api.site.reports("api", "")
