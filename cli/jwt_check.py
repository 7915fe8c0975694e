"""Judge a JWT as Envoy does, for `rostra intention explain`.

PyJWT verifies the signature. Its checks of claims differ from Envoy's, for example about `iat` and audiences.
"""

import base64
import json
import re
from contextlib import suppress
from typing import NamedTuple

from rostra.acl.claims import signing_keys
from rostra.mesh.fields import Json

_ALGORITHM = re.compile("(?:ES|HS|PS|RS)(?:256|384|512)|EdDSA")


class Judgement(NamedTuple):
    """A token's claims, the reason why a proxy rejects it, and the check that could not be made."""

    claims: Json
    rejection: str = ""
    unverified: str = ""


def judge(token: str, provider: Json, now_s: float) -> Judgement:
    """Check a token against a decoded jwt-provider entry."""
    try:
        header, claims, signature = _parsed(token)
    except ValueError, RecursionError:
        return Judgement({}, "token is malformed")
    if rejection := _claims_rejection(claims, provider, int(now_s)):
        return Judgement({}, rejection)
    try:
        keys = [*map(dict, json.loads(base64.b64decode(provider["JSONWebKeySet"]["Local"]["JWKS"]))["keys"])]
    except KeyError, TypeError, ValueError:
        why = "the entry contains no keys, and a proxy refuses a token whose key it lacks"
        return Judgement(claims, unverified=f"the JWT's signature was not verified: {why}")
    return Judgement(claims, _signature_rejection(token.rpartition(".")[0].encode(), header, signature, keys))


def _parsed(token: str) -> tuple[Json, Json, bytes]:
    """Return a token's header, claims and signature. Raises ValueError."""
    if not re.fullmatch(r"[\w-]+\.[\w-]+\.[\w-]+=*", token, re.ASCII):
        raise ValueError
    *objects, signature = (base64.urlsafe_b64decode(part + "==") for part in token.split("."))
    header, claims = map(json.loads, objects)
    if not (isinstance(header, dict) and isinstance(claims, dict) and _ALGORITHM.fullmatch(str(header.get("alg")))):
        raise ValueError
    texts = [header.get("kid", ""), *(claims.get(name, "") for name in ("iss", "sub", "jti")), *_audiences(claims)]
    times = [claims.get(name, 0) for name in ("iat", "nbf", "exp")]
    if not all(isinstance(one, str) for one in texts):
        raise ValueError
    if not all(type(one) in (int, float) and 0 <= one < 2**64 for one in times):
        raise ValueError
    return header, claims, signature


def _audiences(claims: Json) -> list[str]:
    given = claims.get("aud", [])
    return given if isinstance(given, list) else [given]


def _claims_rejection(claims: Json, provider: Json, now_s: int) -> str:
    skew_s = provider.get("ClockSkewSeconds", 30)
    if "Issuer" in provider and claims.get("iss") != provider["Issuer"]:
        return f"token has the wrong issuer: {claims.get('iss', '')!r} is not {provider['Issuer']!r}"
    if int(claims.get("nbf", 0)) > now_s + skew_s:
        return "token has a start time in the future"
    if 0 < int(claims.get("exp", 0)) < now_s - skew_s:
        return "token has expired"
    wanted = list(provider.get("Audiences", ()))
    if wanted and not {*map(_bare, wanted)} & {*map(_bare, _audiences(claims))}:
        return f"token has the wrong audience: {_audiences(claims)} has none of {wanted}"
    return ""


def _bare(audience: str) -> str:
    return re.sub("^https?://", "", audience).removesuffix("/")


def _signature_rejection(signed: bytes, header: Json, signature: bytes, keys: list[Json]) -> str:
    import jwt

    algorithm = header["alg"]
    keys = signing_keys(keys)
    named = [key for key in keys if not (key.get("kid") and header.get("kid")) or key["kid"] == header["kid"]]
    fitting = [key for key in named if key.get("alg", algorithm) == algorithm]
    verifier = jwt.get_algorithm_by_name(algorithm)
    for key in fitting:
        with suppress(jwt.PyJWTError, AttributeError, KeyError, TypeError, ValueError):  # a key of another type
            if verifier.verify(signed, verifier.from_jwk(key), signature):
                return ""
    return "token has an invalid signature" if fitting else "token has an unknown key"
