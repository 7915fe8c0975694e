"""The client of identity providers: discovery, signing keys, verification of JWTs, and OIDC's code exchange.

It follows OpenID Connect Core 1.0 and Discovery 1.0. Everything here blocks, so `server/methods/login.py` calls it in
threads. A `deadline` is a value of `time.monotonic()`; all requests of one login share it.
"""

import base64
import json
import math
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple
from urllib.parse import quote_plus, urlencode

from msgspec import Struct, field

from rostra.acl.auth_method import ALGORITHMS, BadMethod, LoginRejected, Settings, check_claims
from rostra.acl.claims import signing_keys
from rostra.runtime.caches.limited_map import LimitedMap
from rostra.runtime.clients.http_client import Unreachable, fetch
from rostra.runtime.concurrency.token_bucket import TokenBucket
from rostra.runtime.observability.log import RateLimited, get

#: The time that a provider has for one login. An agent waits 10 s for the result.
PROVIDER_S = 8.0
#: Keys and the discovery document are cached for KEYS_FRESH_S. While they cannot be fetched, the last copy is used
#: until it is KEYS_STALE_S old.
KEYS_FRESH_S = 300.0
KEYS_STALE_S = 24 * 3600.0
#: A signature that no cached key verifies causes a fetch at once. Anybody can send one, so the rate is limited.
REFETCH_BURST = 5
REFETCH_EVERY_S = 2.0
#: After a failed fetch, the URL is not requested for REST_S, or for STALE_REST_S if there is a copy to use meanwhile.
REST_S = 2.0
STALE_REST_S = 10.0
_CACHED_MAX = 256
_BASIC = "client_secret_basic"
_POST = "client_secret_post"
_SIGNATURE_ONLY = {f"verify_{what}": False for what in ("aud", "exp", "iat", "iss", "jti", "nbf", "sub")}


class ErrorResponse(Unreachable):
    """The provider responded, but with an error."""


class User(NamedTuple):
    """The claims about a user who logged in. If the userinfo endpoint's claims are missing, `userinfo_error`
    says why.
    """

    claims: dict[str, object]
    userinfo_error: str = ""


class _Cached(Struct):
    """The last good copy of a document, and when its URL may be requested again."""

    document: dict[str, object] | None = None
    fetched_at: float = -math.inf
    error: str = ""
    rests_until: float = -math.inf
    refetches: TokenBucket = field(default_factory=lambda: TokenBucket(rate=1 / REFETCH_EVERY_S, burst=REFETCH_BURST))


class Providers:
    """A server's client for all identity providers, with a cache of their keys and discovery documents. Thread-safe."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._cache: LimitedMap[tuple[str, str, str], _Cached] = LimitedMap(_CACHED_MAX)
        #: By token endpoint and client ID: the client authentication that last succeeded.
        self._accepted: LimitedMap[tuple[str, str], str] = LimitedMap(_CACHED_MAX)
        self._log = RateLimited(get("acl"), 60.0, now=clock)

    def check(self, settings: Settings, deadline: float) -> None:
        """Check that an auth method has a usable key. Raises Unreachable, BadMethod."""
        if not self._keys(settings, "", deadline) and not self._keys(settings, "", deadline, refetch=True):
            raise Unreachable("the provider's key set has no usable keys")

    def discovery(self, settings: Settings, deadline: float) -> dict[str, object]:
        """Return the provider's discovery document. Raises Unreachable."""
        issuer = settings.discovery_url.rstrip("/")
        found = self._document(f"{issuer}/.well-known/openid-configuration", settings.discovery_ca, "issuer", deadline)
        if str(found["issuer"]).rstrip("/") != issuer:
            raise Unreachable(f"{issuer}: it calls itself {str(found['issuer'])[:200]!r}")
        return found

    def verify(self, settings: Settings, token: str, now_s: float, deadline: float) -> dict[str, object]:
        """Return the claims of a JWT that is valid at `now_s`. Raises LoginRejected, Unreachable, BadMethod."""
        claims = self._signed_claims(settings, token, deadline)
        check_claims(settings, claims, now_s)
        # Issuers may share their keys, so the signature does not tell which of them issued the token.
        if settings.discovery_url and claims.get("iss") != self.discovery(settings, deadline)["issuer"]:
            raise LoginRejected("error validating claims: validation failed, invalid issuer claim (iss)")
        return claims

    def exchange(
        self, settings: Settings, grant: Mapping[str, str], nonce: str, wall: Callable[[], float], deadline: float
    ) -> User:
        """Exchange an authorization code for the user's claims. Raises LoginRejected, Unreachable, BadMethod.

        As in Consul, a failure of the userinfo endpoint does not fail the login. The caller must log the result's
        `userinfo_error`.
        """
        provider = self.discovery(settings, deadline)
        tokens = self._request_tokens(settings, provider, grant, deadline)
        if not settings.audiences:
            settings = replace(settings, audiences=(settings.client_id,))
        claims = self.verify(settings, str(tokens.get("id_token") or ""), wall(), deadline)
        if claims.get("nonce") != nonce:
            raise LoginRejected("error validating claims: the token belongs to another login")
        if not provider.get("userinfo_endpoint"):
            return User(claims)
        try:
            more = self._userinfo(settings, provider, str(tokens.get("access_token") or ""), deadline)
        except (Unreachable, LoginRejected) as e:
            return User(claims, str(e))
        if not more.get("sub") or more["sub"] != claims.get("sub"):  # Core 5.3.2: these claims must not be used
            return User(claims, "the userinfo response does not have the ID token's subject (sub)")
        return User({**more, **claims})

    # -- the token and userinfo endpoints -------------------------------------------------------------------------

    def _request_tokens(
        self, settings: Settings, provider: Mapping[str, object], grant: Mapping[str, str], deadline: float
    ) -> dict[str, object]:
        """Post the grant to the provider's token endpoint, and return the tokens.

        The client secret is sent with HTTP Basic, the default (OIDC Core, section 9), or in the form body. If the
        provider refuses one method, the other is tried. The discovery document only decides which is tried first,
        because it lists what the provider supports, not what this client is registered for.
        """
        url = str(provider.get("token_endpoint", ""))
        supported = provider.get("token_endpoint_auth_methods_supported")
        prefers_post = isinstance(supported, list) and _BASIC not in supported and _POST in supported
        first = self._accepted.get((url, settings.client_id), _POST if prefers_post else _BASIC)
        second = _POST if first == _BASIC else _BASIC
        methods = (first, second) if settings.client_secret else ("none",)
        # RFC 6749, 2.3.1: both parts are form-encoded before base64.
        basic = base64.b64encode(f"{quote_plus(settings.client_id)}:{quote_plus(settings.client_secret)}".encode())
        secrets = settings.client_secret, quote_plus(settings.client_secret), basic.decode()
        errors = []
        for method in methods:
            form = dict(grant)
            headers = {"Content-Type": "application/x-www-form-urlencoded"}
            if method == _BASIC:
                headers["Authorization"] = f"Basic {basic.decode()}"
            else:
                form["client_id"] = settings.client_id
            if method == _POST:
                form["client_secret"] = settings.client_secret
            try:
                body = _request(url, settings.discovery_ca, deadline, headers, urlencode(form), secrets)
                tokens = _json_object(url, body)
                if error := _oauth_error(body, secrets):  # some providers send it with status 200
                    raise ErrorResponse(f"{url[:200]}: {error}")
            except ErrorResponse as e:
                errors.append(f"{e} (client authentication: {method})")
                continue
            if settings.client_secret:
                with self._lock:
                    self._accepted[url, settings.client_id] = method
            return tokens
        raise ErrorResponse("; ".join(errors))

    def _userinfo(
        self, settings: Settings, provider: Mapping[str, object], access_token: str, deadline: float
    ) -> dict[str, object]:
        """Return the claims of the userinfo endpoint, which sends JSON or a signed JWT (Core 5.3.2)."""
        if not (access_token and access_token.isascii() and access_token.isprintable()):
            raise Unreachable("the token response has no usable access_token")
        url = str(provider["userinfo_endpoint"])
        headers = {"Authorization": f"Bearer {access_token}", "Accept": "application/json, application/jwt"}
        body = _request(url, settings.discovery_ca, deadline, headers, secrets=(access_token,)).strip()
        if body.startswith(b"{") or body.count(b".") != 2:
            return _json_object(url, body)
        claims = self._signed_claims(settings, body.decode(errors="replace"), deadline)
        audience = claims.get("aud", settings.client_id)
        is_for_us = settings.client_id in (audience if isinstance(audience, list) else [audience])
        if not is_for_us or claims.get("iss", provider["issuer"]) != provider["issuer"]:
            raise LoginRejected("the signed userinfo response is of another issuer (iss) or client (aud)")
        return claims

    # -- keys -----------------------------------------------------------------------------------------------------

    def _signed_claims(self, settings: Settings, token: str, deadline: float) -> dict[str, object]:
        """Verify a JWT's signature, and nothing else."""
        import jwt

        if not token:
            raise LoginRejected("missing jwt")
        try:
            header = jwt.get_unverified_header(token)
        except jwt.PyJWTError as e:
            raise LoginRejected(f"error parsing token: {e}") from None
        key_id = str(header.get("kid", ""))
        algorithms = list(settings.algorithms or (("RS256",) if settings.discovery_url else ALGORITHMS))  # as in Consul
        if header.get("alg") in ALGORITHMS and header["alg"] not in algorithms:
            raise LoginRejected(
                f"the token's signature has the algorithm {header['alg']}, "
                f"but the auth method accepts only {', '.join(algorithms)}: see its JWTSupportedAlgs"
            )
        for refetch in (False,) if settings.keys else (False, True):
            for key in self._keys(settings, key_id, deadline, refetch=refetch):
                with suppress(jwt.PyJWTError, TypeError, ValueError):
                    verifier = jwt.Key.load(key, str(header.get("alg")))
                    return dict(jwt.decode(token, verifier, algorithms, _SIGNATURE_ONLY))  # type: ignore[arg-type]
        raise LoginRejected("no known key successfully validated the token signature")

    def _keys(self, settings: Settings, key_id: str, deadline: float, *, refetch: bool = False) -> list[Any]:
        """Return the identity provider's public keys that match `key_id`, or all of its keys if none matches.

        If the auth method has static keys, all of those are returned instead.
        """
        import jwt

        if settings.keys:
            return [_static_key(at, pem) for at, pem in enumerate(settings.keys)]
        url = settings.jwks_url
        ca_pem = settings.jwks_ca
        if settings.discovery_url:
            url = str(self.discovery(settings, deadline).get("jwks_uri", ""))
            ca_pem = settings.discovery_ca
        listed = self._document(url, ca_pem, "keys", deadline, refetch=refetch)["keys"]
        known = []
        for entry in signing_keys(listed) if isinstance(listed, list) else ():
            with suppress(jwt.PyJWTError, AttributeError, LookupError, TypeError, ValueError):  # RFC 7517, 5: skip it
                known.append(jwt.PyJWK(entry))
        return [key.key for key in known if key.key_id == key_id] or [key.key for key in known]

    def _document(
        self, url: str, ca_pem: str, required: str, deadline: float, *, refetch: bool = False
    ) -> dict[str, object]:
        """Return the JSON object at `url`, from the cache if possible. `required` names a key that the object must
        contain.

        If the provider is unreachable, an outdated cached copy is returned. `refetch` means that the caller has already
        tried the cached copy without success. In that case a failed fetch raises Unreachable instead.
        """
        now = self._clock()
        key = (url, ca_pem, required)
        with self._lock:
            cached = self._cache.setdefault(key, _Cached())
            age_s = now - cached.fetched_at
            copy = cached.document if age_s < KEYS_STALE_S else None
            is_resting = now < cached.rests_until
            if copy and age_s < KEYS_FRESH_S and not (refetch and (is_resting or cached.refetches.take(now))):
                return copy
        fallback = None if refetch else copy
        if not is_resting:
            try:  # with a copy to fall back on, a provider that hangs gets only half of the login's time
                until = (time.monotonic() + deadline) / 2 if fallback else deadline
                document = _json_object(url, _request(url, ca_pem, until))
                if required not in document:
                    raise Unreachable(f'{url[:200]}: the response has no "{required}"')
            except Unreachable as e:
                cached.error = str(e)
                cached.rests_until = self._clock() + (STALE_REST_S if fallback else REST_S)
            else:
                cached.document = document
                cached.fetched_at = now
                return document
        if fallback is None:
            raise Unreachable(cached.error)
        with self._lock:
            event = "cannot reach an identity provider; using its cached keys and settings"
            self._log.warn(event, key=url, reason=cached.error, expires_in_s=round(KEYS_STALE_S - age_s))
        return fallback


def _static_key(at: int, pem: str) -> Any:
    from cryptography.hazmat.primitives.serialization import load_pem_public_key
    from cryptography.x509 import load_pem_x509_certificate

    try:
        data = pem.encode()
        return load_pem_x509_certificate(data).public_key() if "BEGIN CERTIFICATE" in pem else load_pem_public_key(data)
    except ValueError:
        what = "data does not contain any valid RSA, ECDSA, or ED25519 public keys"
        raise BadMethod(f"error parsing public key JWTValidationPubKeys[{at}]: {what}") from None


def _request(
    url: str,
    ca_pem: str,
    deadline: float,
    headers: Mapping[str, str] | None = None,
    posted: str | None = None,
    secrets: tuple[str, ...] = (),
) -> bytes:
    """Return the body of a 200 response. Raises Unreachable, whose message shows none of `secrets`."""
    left_s = deadline - time.monotonic()
    if left_s <= 0:
        raise Unreachable(f"{url[:200]}: not requested, because the login's {PROVIDER_S:g} s are used up")
    status, body, _ = fetch(url, ca_pem, {"Accept": "application/json", **(headers or {})}, posted, timeout_s=left_s)
    if 300 <= status <= 399:
        raise Unreachable(f"{url[:200]}: status {status}; redirects are not followed, so configure the final URL")
    if status != 200:
        raise ErrorResponse(f"{url[:200]}: status {status}, {_oauth_error(body, secrets) or f'{len(body)} bytes'}")
    return body


def _json_object(url: str, body: bytes) -> dict[str, object]:
    with suppress(ValueError, RecursionError):
        if isinstance(found := json.loads(body), dict):
            return found
    raise Unreachable(f"{url[:200]}: the response is not a JSON object")


def _oauth_error(body: bytes, secrets: tuple[str, ...]) -> str:
    """Describe an OAuth error response (RFC 6749, 5.2), or return "" for any other body.

    Other bodies must not leak: the URL can point at any service that the server can reach, and anybody may attempt a
    login and read the error.
    """
    try:
        found = _json_object("", body)
    except Unreachable:
        return ""
    error = found.get("error")
    description = found.get("error_description")
    if not error or not isinstance(error, str):
        return ""
    text = f"{error}: {description}" if description and isinstance(description, str) else error
    for secret in filter(None, secrets):
        text = text.replace(secret, "***")
    return f"error {text[:300]!r}"
