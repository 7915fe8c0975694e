"""Decide whether Envoy can load a jwt-provider's keys, CAs and URI. No error message quotes a key."""

import base64
import json
import re
import ssl
from collections.abc import Iterator
from string import punctuation
from urllib.parse import quote

from rostra.acl.claims import signing_keys
from rostra.acl.headers import ascii_host
from rostra.mesh.fields import FieldError, Json
from rostra.mesh.kinds.parts import is_changeable
from rostra.runtime.parsing.inputs import decode_lossily

#: The members of a key that Envoy reads.
_MEMBERS = ("kty", "kid", "alg", "crv", "n", "e", "x", "y", "k")
_CURVES = {"ES256": "P-256", "ES384": "P-384", "ES512": "P-521"}
_RSA_BITS_MIN = 512
_RSA_BITS_MAX = 16384
_URI = re.compile(r"(https?://)([^/?#]*@)?(\[[^/?#]*\]|[^/?#:]*)(?:(:[0-9]+)|:)?([/?#].*)?", re.DOTALL)
_HOST = re.compile(r"[\w.-]+|\[[0-9a-fA-F:.]+(?:%[\w.%~-]+)?\]", re.ASCII)
#: A key set that verifies no token. Nobody knows the private key of a point that was chosen for its small `x`.
NOBODYS = json.dumps(
    {"keys": [{"kty": "EC", "crv": "P-256", "x": "A" * 42 + "U", "y": "RZJDuapYGAb-kTvOmYF63hHKUDxk2aPFM0FcCDJI-8w"}]}
)


def errors_in(provider: Json) -> Iterator[FieldError]:
    """Yield an error for each field of a jwt-provider entry that Envoy would reject."""
    keys = provider["JSONWebKeySet"]
    if "JWKS" in keys.get("Local", ()):
        errors = [*map(_error_in_key, _keys_in(keys["Local"]["JWKS"]))]
        if all(errors):
            first = f": in the first key, {errors[0]}" if errors else ": encryption keys are ignored"
            yield FieldError(f"JWKS has no key that Envoy can use{first}", ("JSONWebKeySet", "Local", "JWKS"))
    remote = keys.get("Remote", {})
    if remote and not ascii_uri(remote["URI"]):
        yield FieldError("URI must have a host name or an IP address", ("JSONWebKeySet", "Remote", "URI"))
    if not is_changeable(provider.get("Forwarding", {}).get("HeaderName", "")):
        yield FieldError("HeaderName must not be Host or a pseudo-header", ("Forwarding", "HeaderName"))
    trusted = remote.get("JWKSCluster", {}).get("TLSCertificates", {}).get("TrustedCA", {})
    for name in trusted.keys() & {"InlineString", "InlineBytes"}:
        if remote["URI"].startswith("https:") and not has_certificates(trusted[name], is_encoded=name == "InlineBytes"):
            path = ("JSONWebKeySet", "Remote", "JWKSCluster", "TLSCertificates", "TrustedCA", name)
            yield FieldError(f"{name} must be complete certificates in PEM format", path)


def local_key_set(encoded: str) -> str:
    """Return a base64-encoded key set with only what Envoy reads, because its JSON parser is stricter than Python's."""
    return json.dumps({"keys": _keys_in(encoded)})


def ascii_uri(uri: str) -> str:
    """Return the URI of a key set with its host in Punycode and the rest percent-encoded, or "" if it is invalid."""
    found = _URI.fullmatch(uri)
    if not found:
        return ""
    scheme, user, host, port, rest = found.groups("")
    host = ascii_host(host)
    rest = "/" + rest if rest.startswith("#") else rest  # Envoy's parser needs a path before a fragment
    user = user and quote(user[:-1], "%;:&=+$,!*'()") + "@"
    return scheme + user + host + port + quote(rest, punctuation) if _HOST.fullmatch(host) else ""


def has_certificates(text: str, *, is_encoded: bool = False) -> bool:
    """Return whether PEM text, which may be base64-encoded, has a certificate and no damaged block."""
    try:
        data = base64.urlsafe_b64decode(text + "==") if is_encoded else text.encode()
        pem = re.sub(rb"[\x80-\xff]", b"?", data).decode()
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=pem)
    except ValueError, ssl.SSLError:
        return False
    return True


def _keys_in(encoded: str) -> list[dict[str, str]]:
    try:
        data = base64.b64decode(encoded)
        keys = json.loads(decode_lossily(data))["keys"]
        return [
            {name: key[name].encode(errors="replace").decode() for name in _MEMBERS if isinstance(key.get(name), str)}
            for key in signing_keys(keys)
            if isinstance(key, dict)
        ]
    except ValueError, LookupError, TypeError, RecursionError:
        return []


def _error_in_key(key: dict[str, str]) -> str:
    """Return why Envoy skips this key (RFC 7518, 6; RFC 8037, 2), or ""."""
    algorithm = key.get("alg", "")
    match key.get("kty"):
        case "RSA":
            fits = algorithm[:2] in ("", "RS", "PS")
            error = _error_in_rsa(key)
        case "EC":
            curve = key.get("crv") or _CURVES.get(algorithm, "P-256")
            fits = not algorithm or _CURVES.get(algorithm) == curve
            error = "" if _is_on_curve(key, curve) else "x and y must be a point of P-256, P-384 or P-521, in base64url"
        case "OKP":
            fits = algorithm in ("", "EdDSA")
            is_valid = key.get("crv") == "Ed25519" and len(_decoded(key.get("x", ""))) == 32
            error = "" if is_valid else "x must be an Ed25519 key, in base64url"
        case "oct":
            fits = algorithm in ("", "HS256", "HS384", "HS512")
            error = "" if _decoded(key.get("k", "")) else "k must be a secret in base64url"
        case _:
            return "kty must be RSA, EC, OKP or oct"
    return error or ("" if fits else "alg must be a signature algorithm for this type of key")


def _error_in_rsa(key: dict[str, str]) -> str:
    modulus = _number(key, "n")
    if modulus % 2 == 0 or not _RSA_BITS_MIN <= modulus.bit_length() <= _RSA_BITS_MAX:
        return f"n must be a modulus of {_RSA_BITS_MIN} to {_RSA_BITS_MAX} bits, in base64url"
    return "" if _number(key, "e") in (3, 65537) else "e must be 3 or 65537, in base64url"


def _is_on_curve(key: dict[str, str], name: str) -> bool:
    from cryptography.hazmat.primitives.asymmetric import ec

    curve = {"P-256": ec.SECP256R1(), "P-384": ec.SECP384R1(), "P-521": ec.SECP521R1()}.get(name)
    if curve is None:
        return False
    size = (curve.key_size + 7) // 8
    try:
        point = b"\4" + _number(key, "x").to_bytes(size) + _number(key, "y").to_bytes(size)
        ec.EllipticCurvePublicKey.from_encoded_point(curve, point)
    except ValueError, OverflowError:
        return False
    return True


def _number(key: dict[str, str], name: str) -> int:
    return int.from_bytes(_decoded(key.get(name, "")))


def _decoded(text: str) -> bytes:
    """Decode base64url as Envoy does, with white space and with optional padding of `=` or `.`. Invalid text is b""."""
    found = re.fullmatch(r"([\w-]*)([=.]*)", re.sub(r"\s", "", text, flags=re.ASCII), re.ASCII)
    if not found or len(found[1]) % 4 == 1 or len(found[2]) not in (0, -len(found[1]) % 4):
        return b""
    return base64.urlsafe_b64decode(found[1] + "==")
