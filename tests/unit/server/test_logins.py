"""Whose signatures count: real keys, and a server that gives them as an identity provider does."""

from __future__ import annotations

import hmac
import http.server
import json
import threading
from base64 import urlsafe_b64encode
from collections.abc import Iterator
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from rostra.acl.auth_method import BadMethod, NotBelieved, Settings
from rostra.server.fetch import Unreachable
from rostra.server.logins import KEYS_AGAIN_S, REST_S, Keys, believed, fetch_json

NOW = 1_800_000_000
CLAIMS = {"sub": "job", "exp": NOW + 60}


class Provider:
    """Its keys, by their names, and how often it was asked for them."""

    def __init__(self) -> None:
        self.keys: dict[str, ec.EllipticCurvePrivateKey] = {"1": ec.generate_private_key(ec.SECP256R1())}
        self.asked = 0
        self.url = ""
        self.answer: bytes | None = None

    def signed(self, key_id: str, **claims: Any) -> str:
        return jwt.encode({**CLAIMS, **claims}, self.keys[key_id], "ES256", {"kid": key_id})

    def shown(self, path: str) -> bytes:
        if path.endswith("/openid-configuration"):
            issuer = path.removesuffix("/.well-known/openid-configuration")
            return json.dumps({"issuer": self.url + issuer, "jwks_uri": f"{self.url}/jwks"}).encode()
        if self.answer is not None:
            return self.answer
        keys = [
            {**jwt.algorithms.ECAlgorithm.to_jwk(key.public_key(), as_dict=True), "kid": name, "alg": "ES256"}
            for name, key in self.keys.items()
        ]
        return json.dumps({"keys": keys}).encode()


@pytest.fixture
def provider() -> Iterator[Provider]:
    found = Provider()

    class Answer(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            found.asked += 1
            body = found.shown(self.path)
            self.send_response(302 if self.path == "/moved" else 200)
            self.send_header("Location", "/jwks")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, format: str, *args: Any) -> None:
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Answer) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        found.url = f"http://127.0.0.1:{server.server_port}"
        yield found
        server.shutdown()


def settings_for(provider: Provider) -> Settings:
    return Settings(jwks_url=f"{provider.url}/jwks", algorithms=("ES256",))


def test_a_key_that_the_provider_begins_to_use_is_found(provider: Provider) -> None:
    now = [100.0]
    keys, settings = Keys(lambda: now[0]), settings_for(provider)
    assert believed(keys, settings, provider.signed("1"), NOW)["sub"] == "job"
    assert believed(keys, settings, provider.signed("1"), NOW)["sub"] == "job"
    assert provider.asked == 1
    provider.keys["2"] = ec.generate_private_key(ec.SECP256R1())
    with pytest.raises(NotBelieved):  # asked just before: whoever sends garbage must not make us ask all the time
        believed(keys, settings, provider.signed("2"), NOW)
    assert provider.asked == 1
    now[0] += KEYS_AGAIN_S
    assert believed(keys, settings, provider.signed("2"), NOW)["sub"] == "job"


def test_issuers_that_share_their_keys_are_told_apart(provider: Provider) -> None:
    settings = Settings(discovery_url=f"{provider.url}/ours", algorithms=("ES256",))
    assert believed(Keys(), settings, provider.signed("1", iss=f"{provider.url}/ours"), NOW)
    for issuer in (f"{provider.url}/others", "", None):
        with pytest.raises(NotBelieved, match="invalid issuer"):
            believed(Keys(), settings, provider.signed("1", **({"iss": issuer} if issuer is not None else {})), NOW)


def test_what_nobody_signed_or_somebody_else_does_not_count(provider: Provider) -> None:
    keys, settings = Keys(), settings_for(provider)
    stranger = jwt.encode(CLAIMS, ec.generate_private_key(ec.SECP256R1()), "ES256", {"kid": "1"})
    changed = provider.signed("1").split(".")
    changed[1] = urlsafe_b64encode(json.dumps({**CLAIMS, "sub": "root"}).encode()).decode().rstrip("=")
    pem = (
        provider.keys["1"]
        .public_key()
        .public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
    )
    parts = [urlsafe_b64encode(json.dumps(part).encode()).rstrip(b"=") for part in ({"alg": "HS256"}, CLAIMS)]
    by_public_key = urlsafe_b64encode(hmac.digest(pem, b".".join(parts), "sha256")).rstrip(b"=")
    confused = b".".join((*parts, by_public_key)).decode()
    for token in (stranger, ".".join(changed), jwt.encode(CLAIMS, "", "none"), confused, "a.b.c", "x" * 9, ""):
        with pytest.raises(NotBelieved):
            believed(keys, settings, token, NOW)
        with pytest.raises(NotBelieved):
            believed(keys, Settings(keys=(pem.decode(),), algorithms=("ES256",)), token, NOW)


@pytest.mark.parametrize("answer", [b"", b"[]", b"{", b"{}", b'{"keys": 1}', b'{"keys": []}', b" " * ((1 << 20) + 1)])
def test_a_provider_that_answers_nonsense_lets_nobody_in(provider: Provider, answer: bytes) -> None:
    token, provider.answer = provider.signed("1"), answer
    with pytest.raises((Unreachable, NotBelieved)):
        believed(Keys(), settings_for(provider), token, NOW)


def test_a_provider_that_gives_no_answer_gets_a_rest() -> None:
    now = [0.0]
    keys = Keys(lambda: now[0])
    settings = Settings(jwks_url="http://127.0.0.1:1/")
    for _ in range(2):
        with pytest.raises(Unreachable, match="refused"):
            keys.of(settings)
    now[0] += REST_S
    with pytest.raises(Unreachable, match="refused"):
        keys.of(settings)


def test_keys_come_from_where_the_settings_say_and_by_http_alone(provider: Provider) -> None:
    for url in (f"{provider.url}/moved", "file:///etc/passwd", "ftp://127.0.0.1/", "http://", "jwks"):
        with pytest.raises(Unreachable):
            fetch_json(url, "")


def test_a_key_that_is_none_is_named() -> None:
    with pytest.raises(BadMethod, match=r"JWTValidationPubKeys\[0\]"):
        Keys().of(Settings(keys=("x",)))
