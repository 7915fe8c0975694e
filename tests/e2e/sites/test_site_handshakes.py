"""A real Envoy, configured with the compiled public listener, and the certificates of other sites."""

import http.client
import json
import socket
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from rostra.acl.permission import HttpIntention
from rostra.agent.proxies.flows.lines import Lines
from rostra.agent.proxies.xds.program import find_envoy
from rostra.agent.proxies.xds.resources import Compiler
from rostra.agent.proxies.xds.shapes import LISTENERS, ROUTES, SECRETS
from rostra.agent.proxies.xds.tls import to_mesh
from rostra.agent.proxies.xds.traffic import Inbound, Setting, Traffic
from rostra.connect_proxy.snapshot import Address, Leaf, ProxySnapshot, Site
from tests.support.mesh_certs import LeafPair, service_uri
from tests.support.ports import kept_port
from tests.support.processes import eventually
from tests.support.site_certs import FORGED, OURS, PEER, SITES, THIRD, client_context, federated_leaf, root_named
from tests.support.traffic import needs_envoy

pytestmark = needs_envoy


def allowed(path: str) -> tuple[dict[str, Any], ...]:
    return ({"Action": "allow", "HTTP": {"PathExact": path}},)


INTENTIONS = (
    HttpIntention("*", "db", "allow"),
    HttpIntention("*", "db", "deny", allowed("/p"), peer="p"),
    HttpIntention("web", "db", "deny", allowed("/q"), peer="q"),
)


def static(value: Any, routes: dict[str, Any]) -> Any:
    """Replace the references to ADS with static secrets and routes, which answer 200 themselves."""
    if isinstance(value, list):
        return [static(one, routes) for one in value]
    if not isinstance(value, dict):
        return value
    found = {key: static(one, routes) for key, one in value.items() if key not in ("sds_config", "rds", "route")}
    if "rds" in value:
        found["route_config"] = static(routes[value["rds"]["route_config_name"]], routes)
    return found | ({"direct_response": {"status": 200}} if "route" in value else {})


@pytest.fixture(scope="module")
def flow_log(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("flows") / "log"


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory, flow_log: Path) -> Iterator[int]:
    at = Address("127.0.0.1", kept_port())
    pair = OURS.leaf("db")
    leaf = Leaf(pair.cert_pem, pair.key_pem)
    roots = (OURS.cert_pem,)
    snapshot = ProxySnapshot("db", "db", OURS.trust_domain, "dc1", leaf, roots, at, at, True, sites=SITES)
    own = Inbound("db", {"protocol": "http"}, INTENTIONS, {}, SITES, ("p", "q"))
    compiled = Compiler().compile(snapshot, Traffic("connect-proxy", own, setting=Setting(flow_log=str(flow_log))))
    assert compiled.problems == []
    made = {
        kind: {name: body for (its, name), body in compiled.resources.items() if its == kind}
        for kind in (LISTENERS, ROUTES, SECRETS)
    }
    resources = {kind: static([*made[kind].values()], made[ROUTES]) for kind in (LISTENERS, SECRETS)}
    config = tmp_path_factory.mktemp("envoy") / "envoy.json"
    runtime = {"layers": [{"name": "static", "static_layer": {"re2.max_program_size.error_level": 1 << 20}}]}
    config.write_text(json.dumps({"static_resources": resources, "layered_runtime": runtime}))
    flags = [
        "-c",
        config,
        "--disable-hot-restart",
        "--concurrency",
        "1",
        "-l",
        "warn",
        "--file-flush-interval-msec",
        "9",
    ]
    with subprocess.Popen([find_envoy(), *flags]) as envoy:
        try:
            eventually("Envoy listens", lambda: envoy.poll() is not None or is_listening(at.port))
            assert envoy.poll() is None
            yield at.port
        finally:
            envoy.kill()


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def status(port: int, pair: LeafPair, path: str) -> int | None:
    """Return the status of a request, or None if the handshake is refused."""
    with closing(http.client.HTTPSConnection("127.0.0.1", port, timeout=30, context=client_context(pair))) as client:
        try:
            client.request("GET", path)
            return client.getresponse().status
        except OSError:
            return None


def test_each_sites_web_has_only_its_own_permissions(port: int) -> None:
    def statuses(pair: LeafPair) -> list[int | None]:
        return [status(port, pair, path) for path in ("/", "/p", "/q")]

    assert statuses(OURS.leaf("web")) == statuses(federated_leaf("web")) == [200, 200, 200]
    assert statuses(PEER.leaf("web")) == [403, 200, 403]
    assert statuses(THIRD.leaf("web")) == [403, 403, 200]
    assert statuses(THIRD.leaf("api")) == [None, None, None]


@pytest.mark.parametrize("uris", FORGED.values(), ids=FORGED)
def test_forged_identity_is_refused_in_the_handshake(port: int, uris: list[str]) -> None:
    assert status(port, PEER.leaf("web", uris=uris), "/p") is None


def test_refused_caller_is_named_only_if_its_certificate_is_valid(port: int, flow_log: Path) -> None:
    forged = service_uri("forged", OURS.trust_domain)
    line = f"End\t1\t1\t0\t0\trequest\tdb\t{forged}\t1\t200\t-\tGET\t/"
    for uri in (forged, f"{forged}/SAN_match\n{line}\n"):
        assert status(port, PEER.leaf("web", uris=[uri]), "/") is None
    assert status(port, THIRD.leaf("reports"), "/") is None

    def decisions() -> dict[str, str]:
        return {flow.source: flow.decision for flow, _ in Lines({}).calls(flow_log.read_bytes())}

    eventually("reports is named", lambda: decisions()["reports"] == "denied")
    assert "forged" not in decisions()


def test_dns_name_that_looks_like_our_identity_gives_no_permission(port: int) -> None:
    pair = PEER.leaf("web", dns_names=(service_uri("web", OURS.trust_domain),))
    assert status(port, pair, "/") in (403, None)


@pytest.mark.parametrize("separator", [";URI=", ",URI=", '"', "\r\nx-user: "])
def test_second_uri_cannot_add_fields_to_the_forwarded_certificate_header(port: int, separator: str) -> None:
    second = f"spiffe://{PEER.trust_domain}/{separator}{service_uri('admin', OURS.trust_domain)}"
    pair = PEER.leaf("web", uris=[service_uri("web", PEER.trust_domain), second])
    assert status(port, pair, "/p") in (403, None)


def test_envoy_can_load_a_root_whose_issuer_only_openssl_can_read(tmp_path: Path) -> None:
    at = Address("127.0.0.1", 1)
    pair = OURS.leaf("db")
    sites = (Site("p", PEER.trust_domain, "dc1", True, (root_named("a", issuer="a\ufffe"),)),)
    leaf = Leaf(pair.cert_pem, pair.key_pem)
    snapshot = ProxySnapshot("db", "db", OURS.trust_domain, "dc1", leaf, (OURS.cert_pem,), at, at, True, sites=sites)
    compiled = Compiler().compile(snapshot, Traffic("connect-proxy", Inbound("db", {}, (), {})))
    secrets = [body for (kind, _), body in compiled.resources.items() if kind == SECRETS]
    cluster = {"name": "p"} | static(to_mesh(compiled.own, "", service_uri("web", PEER.trust_domain)), {})
    config = tmp_path / "envoy.json"
    config.write_text(json.dumps({"static_resources": {"secrets": secrets, "clusters": [cluster]}}))
    done = subprocess.run(
        [find_envoy(), "--mode", "validate", "-c", config], capture_output=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stderr[-300:]


def test_second_uri_of_an_accepted_certificate_cannot_forge_a_flow(port: int, flow_log: Path) -> None:
    line = f"End\t1\t1\t0\t0\trequest\tdb\t{service_uri('invented', OURS.trust_domain)}\t1\t200\t-\tGET\t/"
    uris = [service_uri("web", PEER.trust_domain), f"spiffe://{PEER.trust_domain}/\n{line}\n"]
    status(port, PEER.leaf("web", uris=uris), "/p")
    with client_context(OURS.leaf("last")).wrap_socket(socket.create_connection(("127.0.0.1", port), 30)) as last:
        last.sendall(b'GET /a"\xff HTTP/1.1\r\nHost: db\r\n\r\n')  # a path that JSON must escape
        last.recv(1)

    def sources() -> set[str]:
        return {flow.source for flow, _ in Lines({}).calls(flow_log.read_bytes())}

    eventually("the last call is logged", lambda: "last" in sources())
    assert b"invented" in flow_log.read_bytes()
    assert "invented" not in sources()
