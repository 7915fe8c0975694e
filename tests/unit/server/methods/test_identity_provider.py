"""Signatures, key rotation, outages and OIDC's code exchange, with real keys and a provider on loopback."""

import hmac
import json
import time
from base64 import urlsafe_b64encode
from dataclasses import replace
from types import SimpleNamespace

import jwt
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from rostra.acl.auth_method import BadMethod, LoginRejected, Settings
from rostra.runtime.clients.http_client import Unreachable
from rostra.runtime.observability import log
from rostra.server.methods.identity_provider import (
    KEYS_FRESH_S,
    KEYS_STALE_S,
    REFETCH_BURST,
    REFETCH_EVERY_S,
    REST_S,
    STALE_REST_S,
    Providers,
)
from tests.support.identity_provider import CLIENT_ID, CLIENT_SECRET, running_provider

DISCOVERY = "/.well-known/openid-configuration"
BASIC = "client_secret_basic"
POST = "client_secret_post"


def deadline():
    return time.monotonic() + 30


@pytest.fixture
def provider():
    with running_provider() as found:
        yield found


@pytest.fixture
def server(provider):
    """A server's client of `provider`. Its cache runs on the simulated clock `now`."""
    state = SimpleNamespace(now=100.0, jwks=Settings(jwks_url=f"{provider.url}/jwks", algorithms=("ES256",)))
    state.oidc = Settings(
        discovery_url=provider.url, algorithms=("ES256",), client_id=CLIENT_ID, client_secret=CLIENT_SECRET
    )
    providers = Providers(lambda: state.now)
    state.check = lambda settings: providers.check(settings, deadline())
    state.verify = lambda token, settings=state.jwks: providers.verify(settings, token, time.time(), deadline())
    state.log_in = lambda settings=state.oidc: providers.exchange(settings, {"code": "n"}, "n", time.time, deadline())
    return state


# -- keys --------------------------------------------------------------------------------------------------------------


def test_keys_are_cached_and_a_new_key_is_fetched_at_once(provider, server):
    assert server.verify(provider.signed("1"))["sub"] == "ann"
    assert server.verify(provider.signed("1"))["sub"] == "ann"
    assert provider.count("/jwks") == 1
    provider.add_key("2")
    assert server.verify(provider.signed("2"))["sub"] == "ann"
    assert provider.requests[0][1]["User-Agent"].startswith("Rostra/")


def test_any_asymmetric_algorithm_is_accepted_unless_discovery_or_a_list_restricts_it(provider, server):
    token = provider.signed(iss=provider.url)
    public = provider.keys["1"].public_key()
    pem = public.public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo).decode()
    for settings in (Settings(jwks_url=f"{provider.url}/jwks"), Settings(keys=(pem,))):
        assert server.verify(token, settings)["sub"] == "ann"
        for wrong in (
            jwt.encode({}, "", "none"),
            jwt.encode({}, "s" * 32),
            jwt.encode({}, Ed25519PrivateKey.generate(), "EdDSA"),
        ):
            with pytest.raises(LoginRejected):
                server.verify(wrong, settings)
    for settings in (Settings(discovery_url=provider.url), Settings(keys=(pem,), algorithms=("RS256",))):
        with pytest.raises(LoginRejected, match=r"ES256.*RS256.*JWTSupportedAlgs"):
            server.verify(token, settings)


def test_encryption_key_verifies_no_token(provider, server):
    provider.add_key("2")
    signing, other = provider.respond("/", {}, {})[1]["keys"]
    provider.responses = {"/jwks": (200, {"keys": [signing, other | {"use": "enc"}]})}
    assert server.verify(provider.signed("1"))
    with pytest.raises(LoginRejected):
        server.verify(provider.signed("2"))


def test_unknown_keys_cause_a_limited_rate_of_fetches(provider, server):
    server.verify(provider.signed("1"))
    for n in range(20):
        with pytest.raises(LoginRejected):
            server.verify(jwt.encode({}, ec.generate_private_key(ec.SECP256R1()), "ES256", {"kid": f"x{n}"}))
    assert provider.count("/jwks") == 1 + REFETCH_BURST
    provider.add_key("2")
    server.now += REFETCH_EVERY_S
    assert server.verify(provider.signed("2"))


@pytest.mark.parametrize("outage", [(503, b""), (200, b"<html>"), (200, {"message": "maintenance"})])
def test_last_keys_bridge_an_outage_for_a_limited_time(provider, server, outage):
    token = provider.signed(iss=provider.url)
    settings = Settings(discovery_url=provider.url, algorithms=("ES256",))
    server.verify(token, settings)
    provider.responses = {"/jwks": outage, DISCOVERY: outage}
    server.now += KEYS_STALE_S - 1
    logged = []
    stop_following = log.follow(logged.append, "warn")
    assert server.verify(token, settings)
    assert server.verify(token, settings)
    stop_following()
    assert provider.count("/jwks") == 2
    assert "using its cached keys" in logged[0]
    server.now += 1
    with pytest.raises(Unreachable):
        server.verify(token, settings)
    provider.responses = {}
    server.now += STALE_REST_S
    assert server.verify(token, settings)


@pytest.mark.parametrize("others", [[], ["2"]])
def test_withdrawn_key_is_rejected_when_the_cache_expires(provider, server, others):
    token = provider.signed("1")
    server.verify(token)
    provider.keys.clear()
    for key_id in others:
        provider.add_key(key_id)
    server.now += KEYS_FRESH_S
    with pytest.raises(LoginRejected):
        server.verify(token)


def test_unknown_key_during_an_outage_names_the_outage(provider, server):
    server.verify(provider.signed("1"))
    provider.add_key("2")
    provider.responses = {"/jwks": (503, b"")}
    for _ in range(2):
        with pytest.raises(Unreachable, match="status 503"):
            server.verify(provider.signed("2"))
    assert server.verify(provider.signed("1"))


def test_issuers_that_share_their_keys_are_told_apart(provider, server):
    settings = Settings(discovery_url=f"{provider.url}/ours", algorithms=("ES256",))
    assert server.verify(provider.signed(iss=f"{provider.url}/ours"), settings)
    for claims in ({"iss": f"{provider.url}/others"}, {"iss": ""}, {}):
        with pytest.raises(LoginRejected, match="invalid issuer"):
            server.verify(provider.signed(**claims), settings)


def test_unsigned_forged_and_altered_tokens_are_rejected(provider, server):
    claims = {"sub": "ann", "exp": time.time() + 60}
    forged = jwt.encode(claims, ec.generate_private_key(ec.SECP256R1()), "ES256", {"kid": "1"})
    changed = provider.signed("1").split(".")
    changed[1] = urlsafe_b64encode(json.dumps({**claims, "sub": "root"}).encode()).decode().rstrip("=")
    public = provider.keys["1"].public_key()
    pem = public.public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
    parts = [urlsafe_b64encode(json.dumps(part).encode()).rstrip(b"=") for part in ({"alg": "HS256"}, claims)]
    by_public_key = urlsafe_b64encode(hmac.digest(pem, b".".join(parts), "sha256")).rstrip(b"=")
    confused = b".".join((*parts, by_public_key)).decode()
    for token in (forged, ".".join(changed), jwt.encode(claims, "", "none"), confused, "a.b.c", "x" * 9, ""):
        with pytest.raises(LoginRejected):
            server.verify(token)
        with pytest.raises(LoginRejected):
            server.verify(token, Settings(keys=(pem.decode(),), algorithms=("ES256",)))


@pytest.mark.parametrize(
    "body",
    [
        *(b"", b"[]", b"{", b"{}", b'{"keys": 1}', b'{"keys": []}', b'{"keys": [1, null, {}, {"kty": "RSA"}]}'),
        pytest.param(b" " * ((1 << 20) + 1), id="too-large"),
    ],
)
def test_malformed_key_set_admits_nobody(provider, server, body):
    provider.responses = {"/jwks": (200, body)}
    with pytest.raises((Unreachable, LoginRejected)):
        server.verify(provider.signed())
    with pytest.raises(Unreachable):
        server.check(server.jwks)


def test_failed_fetch_is_not_repeated_at_once(provider, server):
    provider.responses = {"/jwks": (503, b"")}
    for requests, wait_s in ((1, 0), (1, REST_S), (2, 0)):
        with pytest.raises(Unreachable, match="status 503"):
            server.check(server.jwks)
        assert provider.count("/jwks") == requests
        server.now += wait_s


def test_keys_come_only_from_the_configured_http_url(provider, server):
    provider.responses = {"/moved": (302, b"")}
    with pytest.raises(Unreachable, match="redirects are not followed"):
        server.check(Settings(jwks_url=f"{provider.url}/moved"))
    for url in ("file:///keys.json", "ftp://127.0.0.1/", "http://", "jwks"):
        with pytest.raises(Unreachable, match="not an http:// or https:// address"):
            server.check(Settings(jwks_url=url))


def test_malformed_static_key_is_named(server):
    with pytest.raises(BadMethod, match=r"JWTValidationPubKeys\[0\]"):
        server.check(Settings(keys=("x",)))


# -- the code exchange -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("announced", "required", "requests"),
    [(None, BASIC, 1), ([POST, BASIC], BASIC, 1), ([POST], POST, 1), ([POST, BASIC], POST, 2), (None, POST, 2)],
)
def test_client_authenticates_as_the_provider_requires(provider, server, announced, required, requests):
    provider.authentication = required
    provider.discovery = {"token_endpoint_auth_methods_supported": announced} if announced else {}
    user = server.log_in()
    assert user.claims["groups"] == ["ops"]
    assert user.userinfo_error == ""
    assert provider.count("/token") == requests
    server.log_in()
    assert provider.count("/token") == requests + 1


def test_public_client_sends_only_its_id(provider, server):
    provider.authentication = "none"
    assert server.log_in(replace(server.oidc, client_secret="")).claims["sub"] == "ann"


def test_wrong_secret_shows_the_providers_error_without_the_secret(server):
    with pytest.raises(Unreachable, match=r"status 401, error 'invalid_client: not with \*\*\*'") as raised:
        server.log_in(replace(server.oidc, client_secret="wrong one"))
    assert "wrong" not in str(raised.value)


def test_error_with_status_200_is_shown(provider, server):
    provider.responses = {"/token": (200, {"error": "bad_verification_code"})}
    with pytest.raises(Unreachable, match="bad_verification_code"):
        server.log_in()


@pytest.mark.parametrize("claims", [{"nonce": "other"}, {"aud": "other"}, {"iss": "other"}])
def test_id_token_of_another_login_is_rejected(provider, server, claims):
    token = provider.signed(**{"iss": provider.url, "aud": CLIENT_ID, "nonce": "n", **claims})
    provider.responses = {"/token": (200, {"id_token": token})}
    with pytest.raises(LoginRejected):
        server.log_in()


def test_signed_userinfo_is_verified_and_used(provider, server):
    provider.userinfo = provider.signed(iss=provider.url, aud=CLIENT_ID, groups=["ops"]).encode()
    assert server.log_in().claims["groups"] == ["ops"]


@pytest.mark.parametrize(
    ("response", "reason"),
    [
        (lambda p: (401, b""), "status 401"),
        (lambda p: (200, b"<html>"), "not a JSON object"),
        (lambda p: (200, {"sub": "bob", "groups": ["ops"]}), "(sub)"),
        (lambda p: (200, {"groups": ["ops"]}), "(sub)"),
        (lambda p: (200, p.signed(sub="bob", groups=["ops"]).encode()), "(sub)"),
        (lambda p: (200, p.signed(aud="other", groups=["ops"]).encode()), "(aud)"),
        (lambda p: (200, p.signed(iss="other", groups=["ops"]).encode()), "(iss)"),
        (lambda p: (200, jwt.encode(p.userinfo, "", "none").encode()), "signature"),
    ],
)
def test_unusable_userinfo_is_left_out_with_the_reason(provider, server, response, reason):
    provider.responses = {"/userinfo": response(provider)}
    user = server.log_in()
    assert user.claims["sub"] == "ann"
    assert "groups" not in user.claims
    assert reason in user.userinfo_error
