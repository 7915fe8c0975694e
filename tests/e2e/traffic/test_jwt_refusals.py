"""With a real Envoy: which tokens and preflights pass, and how each refusal is explained and counted."""

import base64
import json
import socket
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import jwt
import pytest

from rostra.acl.permission import HttpRequest, decide_request
from rostra.cli.jwt_check import judge
from rostra.mesh.kinds.intentions import intentions_of
from rostra.mesh.proxy_config import PROXY_PROTOCOL_SOURCES
from tests.support.identity_provider import Provider
from tests.support.mesh_entries import all_http, entry, intentions, permission
from tests.support.processes import Agent, Processes, eventually, free_port
from tests.support.traffic import ONE_THREAD, App, At, ask, caller, flow, needs_envoy, reaches, serve, write

pytestmark = [pytest.mark.e2e, pytest.mark.slow, needs_envoy]
CHALLENGE = 'Bearer realm="rostra"'
PREFLIGHT = {"origin": "https://shop.test", "access-control-request-method": "PUT"}
ALLOWED_ORIGIN = {"Access-Control-Allow-Origin": "https://shop.test"}
ISSUER = Provider()
ISSUER.add_key("2")
ISSUER.add_key("encryption")
KEY_SET = ISSUER.respond("/", {}, {})[1]
KEY_SET["keys"][-1]["use"] = "enc"
KEYS = {"Local": {"JWKS": base64.b64encode(json.dumps(KEY_SET).encode()).decode()}}
ISSUER.add_key("unknown")
PROVIDER = entry("jwt-provider", "SSO", Issuer="sso", Audiences=["https://api/"], JSONWebKeySet=KEYS)


def requiring(*claims: Any, **more: Any) -> dict[str, Any]:
    return {"JWT": {"Providers": [{"Name": "SSO", "VerifyClaims": claims}], **more}}


RULES = {
    "/any": requiring(),
    "/cors": requiring({"Path": "c", "Word": "a"}, AllowPreflight=True),
    "/word": requiring({"Path": "c", "Word": "a.b"}),
    "/whole": requiring({"Path": "c", "Value": "a"}),
    "/false": requiring({"Path": "c", "Value": "false"}),
    "/zero": requiring({"Path": "c", "Value": "0"}),
}
PERMISSIONS = [
    permission("deny", PathPrefix="/cors/closed"),
    permission("deny", PathPrefix="/") | requiring({"Path": "email_verified", "Value": False}),
    *(permission("allow", PathPrefix=path) | rule for path, rule in RULES.items()),
    permission("deny", PathPrefix="/"),
]
INTENTIONS = intentions("api", web=PERMISSIONS)


def token(key: str = "1", header: Any = None, **claims: Any) -> str:
    payload = json.dumps({"iss": "sso", "aud": "api", "exp": time.time() + 86_400} | claims).encode()
    return jwt.api_jws.encode(payload, ISSUER.keys[key], "ES256", {"kid": key} if header is None else header)


def is_explained_as_allowed(path: str, text: str = "", method: str = "GET", **headers: str) -> bool:
    judged = judge(text, PROVIDER, time.time())
    lines = {name: [value] for name, value in headers.items()}
    request = HttpRequest(method, path, lines, {} if judged.rejection else {"sso": judged.claims})
    return decide_request("web", "api", request, intentions_of(INTENTIONS), True).allowed


@dataclass
class Site:
    """`web` and `edge` lead to `api`. `outside` and `banned` lead to a service behind a terminating gateway."""

    agent: Agent
    web: At
    outside: At
    banned: At
    edge: At


@pytest.fixture(scope="module")
def site(module_processes: Processes) -> Iterator[Site]:
    agent = module_processes.dev("site", ONE_THREAD)
    port = free_port(agent.host)
    rules = [
        {"Matches": [{"Path": {"Match": "prefix", "Value": path}}], "Filters": rule, "Services": [{"Name": "api"}]}
        for path, rule in RULES.items()
    ]
    rules = [rule | {"ResponseFilters": {"Headers": [{"Set": ALLOWED_ORIGIN}]}} for rule in rules]
    write(
        agent,
        all_http() | {"AccessLogs": {"Enabled": True}},
        PROVIDER,
        INTENTIONS,
        intentions("outside", web="allow", banned="deny") | requiring(AllowPreflight=True),
        entry("terminating-gateway", "exit", Services=[{"Name": "outside"}]),
        entry("api-gateway", "edge", Listeners=[{"Name": "http", "Port": port, "Protocol": "http"}]),
        entry("http-route", "api", Parents=[{"Name": "edge"}], Rules=rules),
    )
    with closing(App(agent.host, "api")) as app:
        serve(agent, "api", app)
        for service in (
            {"Name": "edge", "Kind": "api-gateway"},
            {"Name": "exit", "Kind": "terminating-gateway", "Port": free_port(agent.host)},
            {"Name": "outside", "Address": app.host, "Port": app.port},
        ):
            agent.api.done("/v1/agent/service/register", service)
        listeners = [*caller(agent, "web", "api", "outside"), *caller(agent, "banned", "outside")]
        site = Site(agent, *listeners, (agent.host, port))
        for at in (site.web, site.outside, site.edge):
            eventually("it is served", lambda at=at: ask(at, f"/any?access_token={token()}").status == 200, 60)
        yield site


def is_logged(site: Site, text: str) -> None:
    eventually(f"{text} is logged", lambda: text in site.agent.process.log, 30)


def test_proxies_and_explain_give_the_same_reason_for_each_token(site: Site) -> None:
    later = time.time() + 3600
    table = {
        "": [token(), token("2", {}), token(iat=later), token(exp=0), token(aud=["x", "http://api/"])],
        "token has expired": [token(exp=1)],
        "token has a start time in the future": [token(nbf=later)],
        "token has the wrong issuer": [token(iss="other"), token(iss="")],
        "token has the wrong audience": [token(aud="other"), token(aud=[])],
        "token has an unknown key": [token("unknown"), token("encryption"), token("1", {"kid": "3"})],
        "token has an invalid signature": [token("2", {"kid": "1"}), token("unknown", {})],
        "token is malformed": [
            "a.b.c",
            "x",
            token(sub=1),
            token(exp="1"),
            token(aud=[1]),
            jwt.encode({}, None, "none"),
        ],
    }
    for reason, text in ((reason, text) for reason, texts in table.items() for text in texts):
        assert judge(text, PROVIDER, time.time()).rejection.partition(":")[0] == reason, text
        challenge = f'{CHALLENGE}, error="invalid_token", error_description="{reason}"'
        for at, status in ((site.edge, 401), (site.web, 403), (site.outside, 403)):
            answer = ask(at, "/any/table", authorization=f"Bearer {text}")
            assert (answer.status, answer.headers["www-authenticate"]) == (
                (status, challenge) if reason else (200, None)
            )
    valid = len(table.pop(""))
    denied = sum(map(len, table.values()))
    for ends, rule in {
        "source=edge&destination=api": "edge: {}",
        "source=web&destination=api": "web => api: Permissions[8] ({})",
        "source=web&destination=outside": "web => outside: JWT ({})",
    }.items():
        rules = sorted(map(rule.format, table))
        flow(site.agent, f"{ends}&by=route", Route="/any/table", Requests=valid + denied, Denied=denied, DeniedBy=rules)
        flow(site.agent, f"{ends}&by=decision,rule", Rule=rules[0], Denied=1)
        is_logged(site, f'rule="{rules[0]}"')
        is_logged(site, f'"denied_by":"{rules[0]}"')


@pytest.mark.parametrize(
    ("path", "matching", "others"),
    [
        ("/word", ["a.b", "a.b c", "c a.b", "c  a.b d", ["c", "a.b"]], ["", "axb", "a.bc", "c\ta.b", ["a.b c"], "A.B"]),
        ("/whole", ["a", ["b", "a"]], ["a b", [["a"]], {"a": 1}, None]),
        ("/false", [False, "false", [False]], [True, 0, None, "False"]),
        ("/zero", [0, 0.0, "0", [1, 0]], [False, 0.5, "00", None]),
    ],
)
def test_claims_match_by_word_or_by_their_text(site: Site, path: str, matching: Any, others: Any) -> None:
    for values, wanted in ((matching, (200, None)), (others, (403, f'{CHALLENGE}, error="insufficient_scope"'))):
        for value in values:
            assert is_explained_as_allowed(path, token(c=value)) == (values is matching), value
            for at in (site.edge, site.web):
                answer = ask(at, path, authorization=f"Bearer {token(c=value)}")
                assert (answer.status, answer.headers["www-authenticate"]) == wanted, value
    is_logged(site, "edge: claim c does not match")


def test_deny_of_a_boolean_applies_in_every_spelling_of_the_scheme(site: Site) -> None:
    for scheme in ("Bearer", "bearer", "BEARER", "bEaReR"):
        answer = ask(site.web, "/any", authorization=f"{scheme} {token(email_verified=False)}")
        assert answer.headers["x-rostra-denied"] == "web => api: Permissions[1]"
        for at in (site.web, site.edge):
            answer = ask(at, "/any", authorization=f"{scheme} {token(email_verified=True)}")
            assert "authorization" not in answer.json()["headers"]


def test_challenge_has_no_error_without_a_token_and_is_absent_if_no_token_would_help(site: Site) -> None:
    for at in (site.web, site.edge, site.outside):
        for headers in ({}, {"authorization": f"Basic {token()}"}):
            assert ask(at, "/any", **headers).headers["www-authenticate"] == CHALLENGE
    for path in ("/cors/closed", "/other"):
        answer = ask(site.web, path)
        assert (answer.status, answer.headers["www-authenticate"]) == (403, None)


def test_only_preflights_pass_without_a_token(site: Site) -> None:
    additions = {"origin": "", "authorization": "Bearer x", "content-length": "1", "x-http-method-override": "GET"}
    others = [("GET", PREFLIGHT), *(("OPTIONS", {name: value}) for name, value in PREFLIGHT.items())]
    others += [("OPTIONS", PREFLIGHT | {name: value}) for name, value in additions.items()]
    assert is_explained_as_allowed("/cors", "", "OPTIONS", **PREFLIGHT)
    for at, status in ((site.edge, 401), (site.web, 403), (site.outside, 403)):
        assert ask(at, "/cors", "OPTIONS", **PREFLIGHT).status == 200
        for method, headers in others:
            assert ask(at, "/cors", method, **headers).status == status, headers
            assert not is_explained_as_allowed("/cors", "", method, **headers)
    for at in (site.edge, site.web):
        assert "AllowPreflight" in ask(at, "/any", "OPTIONS", **PREFLIGHT).text
    assert ask(site.web, "/cors/closed", "OPTIONS", **PREFLIGHT).status == 403
    assert eventually("it listens", lambda: ask(site.banned, "/cors", "OPTIONS", **PREFLIGHT).status) == 503
    is_logged(site, "edge: CORS preflight without AllowPreflight")


@pytest.mark.parametrize("chunks", [[], [b"delete", b" all"]])
def test_preflight_with_a_chunked_body_needs_a_token(site: Site, chunks: list[bytes]) -> None:
    for at, refusal in ((site.edge, 401), (site.web, 403), (site.outside, 403)):
        with closing(HTTPConnection(*at, timeout=60)) as connection:
            connection.request("OPTIONS", "/cors", iter(chunks), PREFLIGHT)
            assert connection.getresponse().status == (refusal if chunks else 200)


def test_response_filter_lets_a_browser_read_the_gateways_refusals(site: Site) -> None:
    def origins(status: int, path: str) -> list[str] | None:
        answer = ask(site.edge, path, origin=PREFLIGHT["origin"])
        return answer.headers.get_all("access-control-allow-origin") if answer.status == status else None

    expected = [*ALLOWED_ORIGIN.values()]
    assert origins(200, f"/cors?access_token={token(c='a')}") == expected
    assert origins(401, f"/cors?access_token={token(c='a', exp=1)}") == expected
    assert origins(403, f"/cors?access_token={token(c='b')}") == expected
    rate = {"Routes": [{"PathPrefix": "/cors/limited", "RequestsPerSecond": 1}]}
    write(site.agent, entry("rate-limit", "edge", InstanceLevel=rate))
    assert eventually("the limit applies", lambda: origins(429, "/cors/limited")) == expected


def test_no_log_contains_a_token(site: Site) -> None:
    text = token(exp=1)
    for at in (site.web, site.edge):
        ask(at, f"/any/{text}?access_token={text}&own={text}&kept=1", user_agent=text)
    redacted = "/any/REDACTED?access_token=REDACTED&own=REDACTED&kept=1"
    eventually("all proxies have logged it", lambda: site.agent.process.log.count(redacted) == 3, 30)
    assert text[:20] not in site.agent.process.log


def test_refusals_before_routing_are_counted(site: Site) -> None:
    assert [ask(site.edge, *request).status for request in (["/x"], ["/any//x"], ["/any", "get"])] == [404, 400, 400]
    for cause in ("no route", "ambiguous path", "lower-case method"):
        flow(site.agent, "denied&by=destination,rule", Destination="(unknown)", Rule=f"edge: {cause}")


@pytest.mark.long
def test_ingress_gateway_counts_rate_limits_and_proxy_headers(site: Site) -> None:
    agent = site.agent
    at = agent.host, free_port(agent.host)
    listener = {"Port": at[1], "Protocol": "http", "Services": [{"Name": "api", "Hosts": ["*"]}]}
    write(agent, entry("ingress-gateway", "ingress", Listeners=[listener]))
    proxy = {"Config": {PROXY_PROTOCOL_SOURCES: ["127.255.255.1"]}}
    agent.api.done("/v1/agent/service/register", {"Name": "ingress", "Kind": "ingress-gateway", "Proxy": proxy})
    reaches(at, "api")
    for service in ("ingress", "api"):
        rate = {"Routes": [{"PathPrefix": f"/{service}", "RequestsPerSecond": 1}]}
        write(agent, entry("rate-limit", service, InstanceLevel=rate))
        eventually("the limit applies", lambda path=f"/{service}": ask(at, path).status == 429)
        flow(agent, "source=ingress&by=route", Route=f"/{service}", Denied=1, DeniedBy=[f"{service}: rate limit"])
    with socket.create_connection(at, 60) as connection, suppress(ConnectionError):
        connection.sendall(b"PROXY TCP4 127.9.9.9 127.0.0.1 1 2\r\nGET / HTTP/1.0\r\n\r\n")
        assert not connection.recv(1)
    flow(agent, "by=rule", Rule="ingress: PROXY header from an unlisted address", Denied=1)


@pytest.mark.long
def test_explain_names_the_reason_and_what_it_has_not_verified(site: Site, tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text(token("unknown"))
    command = "intention", "explain", f"-jwt={file}", "-path=/any", "-format=json"
    result = site.agent.rostra(*command, "web", "api")
    assert (result.status, "sso rejects the JWT: token has an unknown key" in result.err) == (1, True)
    assert "gateway edge" in json.loads(site.agent.rostra(*command, "edge", "api").out)["Unverified"][0]
    remote = PROVIDER | {"JSONWebKeySet": {"Remote": {"URI": "https://sso.test"}}}
    assert "signature was not verified" in judge(token("unknown"), remote, time.time()).unverified
