"""The conditions of a JWT requirement: its keys, its claims, and the CORS preflights that need no token.

`agent/proxies/xds/authorization/jwt_rules.py` compiles the same conditions for Envoy.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any

Json = dict[str, Any]

PREFLIGHT_HEADERS = ("origin", "access-control-request-method")
#: A browser's preflight has no credentials and no content, and cannot become another request.
NOT_IN_PREFLIGHT = (
    "authorization",
    "content-type",
    "upgrade",
    "x-http-method",
    "x-http-method-override",
    "x-method-override",
)
#: Envoy reads numbers as doubles, in which larger integers are equal to their neighbours.
INTEGER_MAX = 2**53 - 1


def text_of(claim: Json) -> str:
    """Return the `Word` or `Value` of an item of `VerifyClaims`."""
    return str(claim.get("Word", claim.get("Value", "")))


def literal(text: str) -> bool | int | None:
    """Return the boolean or integer that JSON writes as `text`, or None."""
    if text in ("true", "false"):
        return text == "true"
    if re.fullmatch("0|-?[1-9][0-9]{0,15}", text) and abs(int(text)) <= INTEGER_MAX:
        return int(text)
    return None


def holds(claim: Json, payload: object) -> bool:
    """Return whether a token's payload meets an item of `VerifyClaims`."""
    found = payload
    for name in claim["Path"]:
        found = found.get(name) if name and isinstance(found, dict) else None
    if "Word" in claim and isinstance(found, str):
        found = found.split(" ")
    return any(_equals(item, text_of(claim)) for item in (found if isinstance(found, list) else [found]))


def mismatch(claim: Json) -> str:
    """Describe a claim that does not hold."""
    verb = "lacks the word" if "Word" in claim else "is not"
    return f'the claim {".".join(claim["Path"])} {verb} "{text_of(claim)}"'


def is_preflight(method: str, headers: Mapping[str, Sequence[str]]) -> bool:
    """Return whether a request is a CORS preflight. `headers` is keyed by lower-case name."""
    return (
        method == "OPTIONS"
        and all(any(headers.get(name, ())) for name in PREFLIGHT_HEADERS)
        and not any(name in headers for name in NOT_IN_PREFLIGHT)
        and all(length == "0" for length in headers.get("content-length", ()))
    )


def signing_keys(keys: Sequence[Any]) -> list[Any]:
    """Return the keys of a JSON Web Key Set, except those that are marked for encryption (RFC 7517, 4.2 and 4.3).

    Neither Envoy nor PyJWT reads these marks.
    """
    return [key for key in keys if not (isinstance(key, dict) and _is_for_encryption(key))]


def _is_for_encryption(key: Json) -> bool:
    operations = key.get("key_ops")
    if isinstance(operations, list) and operations and "sign" not in operations and "verify" not in operations:
        return True
    return key.get("use") == "enc"


def _equals(item: object, text: str) -> bool:
    if isinstance(item, int | float):
        wanted = literal(text)
        return item == wanted and isinstance(item, bool) == isinstance(wanted, bool)
    return item == text
