"""Validate JWT and OIDC claims and map them to ACL bindings.

The settings are Consul's (https://developer.hashicorp.com/consul/docs/secure/acl/auth-method/jwt, and `oidc`).
`server/methods/login.py` verifies the signature; this module interprets the claims.
"""

# ruff: noqa: RUF009  (_named() returns a dataclass field)

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields
from typing import Any, Final, TypedDict

from rostra.acl import templates

TYPES: Final = ("jwt", "oidc")
ALGORITHMS: Final = (
    "RS256", "RS384", "RS512", "ES256", "ES384", "ES512", "PS256", "PS384", "PS512", "EdDSA",
)  # fmt: skip
BIND_TYPES: Final = ("service", "node", "role", "policy", "templated-policy")
#: The maximum items of a list or map.
ENTRIES_MAX = 64
#: The maximum characters of a string. A certificate fits.
CHARS_MAX = 16_384
#: The assumed lifetime of a JWT that states only its start or only its expiry.
_LEEWAY_S: Final = 150.0
_SKEW_S: Final = 60.0
_NAME = re.compile(r"[A-Za-z0-9_-]{1,256}")
_VARIABLE = re.compile(r"\$\$\{|\$\{([^}]*)\}?")


class BadMethod(ValueError):
    """Invalid auth method settings or an invalid name. The message is Consul's."""


class LoginRejected(Exception):
    """The credentials of a login were rejected. The message says why."""


def _named(key: str, default: object = "") -> Any:
    """Declare a settings field with its name in Consul."""
    made = {"default_factory": type(default)} if isinstance(default, dict) else {"default": default}
    return field(**made, metadata={"key": key})


@dataclass(frozen=True, slots=True)
class Settings:
    """`Config` of an auth method. Times are in seconds."""

    keys: tuple[str, ...] = _named("JWTValidationPubKeys", ())  # PEM
    jwks_url: str = _named("JWKSURL")
    jwks_ca: str = _named("JWKSCACert")
    discovery_url: str = _named("OIDCDiscoveryURL")
    discovery_ca: str = _named("OIDCDiscoveryCACert")
    claims: dict[str, str] = _named("ClaimMappings", {})
    lists: dict[str, str] = _named("ListClaimMappings", {})
    algorithms: tuple[str, ...] = _named("JWTSupportedAlgs", ())
    audiences: tuple[str, ...] = _named("BoundAudiences", ())
    issuer: str = _named("BoundIssuer")
    expiration_leeway_s: float = _named("ExpirationLeeway", 0.0)
    not_before_leeway_s: float = _named("NotBeforeLeeway", 0.0)
    clock_skew_s: float = _named("ClockSkewLeeway", 0.0)
    client_id: str = _named("OIDCClientID")
    client_secret: str = _named("OIDCClientSecret")
    redirects: tuple[str, ...] = _named("AllowedRedirectURIs", ())
    scopes: tuple[str, ...] = _named("OIDCScopes", ())
    acr_values: tuple[str, ...] = _named("OIDCACRValues", ())
    uses_pkce: bool = _named("OIDCClientUsePKCE", True)
    is_verbose: bool = _named("VerboseOIDCLogging", False)


_SETTINGS: Final = {f.metadata["key"].lower(): f for f in fields(Settings)}
_FOR_OIDC: Final = {"client_id", "client_secret", "redirects", "scopes", "acr_values", "uses_pkce", "is_verbose"}
#: The settings (in lower case) that are redacted even for callers with acl:read.
SECRETS: Final = ("oidcclientsecret",)


def read_settings(type_: str, config: Mapping[str, object]) -> Settings:
    """Parse and validate an auth method's `Config`. Raises BadMethod."""
    values: dict[str, Any] = {}
    unknown = []
    for key, value in config.items():
        setting = _SETTINGS.get(str(key).lower())
        if setting is None or (setting.name in _FOR_OIDC and type_ != "oidc"):
            unknown.append(str(key)[:64])
        else:
            values[setting.name] = _value(setting.metadata["key"], getattr(Settings(), setting.name), value)
    if unknown:
        raise BadMethod(f"error decoding config: '' has invalid keys: {', '.join(sorted(unknown)[:8])}")
    found = Settings(**values)
    given = [name for name in ("keys", "jwks_url", "discovery_url") if getattr(found, name)]
    if type_ == "oidc" and given != ["discovery_url"]:
        raise BadMethod("'OIDCDiscoveryURL' must be set for type \"oidc\", and no other source of keys")
    if len(given) != 1:
        raise BadMethod(
            "exactly one of 'JWTValidationPubKeys', 'JWKSURL', or 'OIDCDiscoveryURL' must be set for type \"jwt\""
        )
    if type_ == "oidc" and not (found.client_id and found.redirects):
        raise BadMethod("'OIDCClientID' and 'AllowedRedirectURIs' must be set for type \"oidc\"")
    for algorithm in found.algorithms:
        if algorithm not in ALGORITHMS:
            raise BadMethod(f"Invalid supported algorithm: {algorithm[:64]}")
    for key, names in (("ClaimMappings", found.claims), ("ListClaimMappings", found.lists)):
        twice = [name for name in names.values() if list(names.values()).count(name) > 1]
        if twice:
            raise BadMethod(f'{key} contains multiple mappings for key "{twice[0]}"')
    return found


def _value(key: str, default: object, value: object) -> object:
    if isinstance(default, str | tuple) and isinstance(value, str) and len(value) <= CHARS_MAX:
        return value if isinstance(default, str) else (value,)
    if isinstance(default, tuple) and isinstance(value, list | tuple) and _are_texts(value):
        return tuple(value)
    if isinstance(default, dict) and isinstance(value, Mapping) and _are_texts((*value, *value.values())):
        return dict(value)
    if isinstance(default, bool) and isinstance(value, bool):
        return value
    if isinstance(default, float) and isinstance(value, int | float) and not isinstance(value, bool):
        return value / 1e9  # Consul's API gives these durations in nanoseconds
    if value is None:
        return default
    raise BadMethod(f"error decoding config: cannot parse '{key}'")


def _are_texts(values: Iterable[object]) -> bool:
    values = tuple(values)
    return len(values) <= 2 * ENTRIES_MAX and all(isinstance(one, str) and len(one) <= CHARS_MAX for one in values)


# -- what a signed token says ------------------------------------------------------------------------------------------


def check_claims(settings: Settings, claims: Mapping[str, Any], now_s: float) -> None:
    """Raise LoginRejected, with Consul's message, if a JWT's validity period, issuer or audience does not match."""
    issued, begins, ends = (_time(claims, name) for name in ("iat", "nbf", "exp"))
    if not (issued or begins or ends):
        raise LoginRejected("no issue time, notbefore, or expiration time encoded in token")
    ends = ends or max(issued, begins) + _leeway(settings.expiration_leeway_s, _LEEWAY_S)
    begins = begins or issued or ends - _leeway(settings.not_before_leeway_s, _LEEWAY_S)
    skew_s = _leeway(settings.clock_skew_s, _SKEW_S)
    wrong = ""
    if settings.issuer and claims.get("iss") != settings.issuer:
        wrong = "validation failed, invalid issuer claim (iss)"
    elif now_s + skew_s < begins:
        wrong = f"validation failed, token not valid yet (nbf): it becomes valid in {begins - now_s:.0f} s"
    elif now_s - skew_s > ends:
        wrong = f"validation failed, token is expired (exp): since {now_s - ends:.0f} s"
    elif now_s + skew_s < issued:
        wrong = f"validation failed, token issued in the future (iat): in {issued - now_s:.0f} s, are the clocks right?"
    else:
        audience = claims.get("aud") or ()
        named = {audience} if isinstance(audience, str) else {one for one in audience if isinstance(one, str)}
        if settings.audiences and not named.intersection(settings.audiences):
            wrong = "aud claim does not match any bound audience"
        elif named and not settings.audiences:
            wrong = "audience claim found in JWT but no audiences are bound"
    if wrong:
        raise LoginRejected(f"error validating claims: {wrong}")


def _leeway(given_s: float, default_s: float) -> float:
    """Return the clock leeway in seconds. A negative setting means none."""
    return default_s if given_s == 0 else max(0.0, given_s)


def _time(claims: Mapping[str, object], name: str) -> float:
    value = claims.get(name)
    if value is None:
        return 0.0
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value < 1e12:
        raise LoginRejected(f"error validating claims: {name} is not a time")
    return float(value)


class MappedClaims(TypedDict):
    """A login's claims under the names that the auth method maps them to."""

    value: dict[str, str]
    list: dict[str, list[str]]


def attributes(settings: Settings, claims: Mapping[str, object]) -> MappedClaims:
    """Return a login's claims as binding rule selectors read them: {value: {name: text}, list: {name: [text]}}.

    An absent or null claim has no entry, so that a selector can tell it from an empty claim. As in Consul, empty
    strings are omitted from lists. Raises LoginRejected if a claim does not have the type that its mapping requires.
    """
    values: dict[str, str] = {}
    lists: dict[str, list[str]] = {}
    for claim, name in settings.claims.items():
        found = _claim(claims, claim)
        if found is not None:
            values[name] = _text(claim, found)
    for claim, name in settings.lists.items():
        found = _claim(claims, claim)
        if found is not None:
            texts = (_text(claim, one) for one in (found if isinstance(found, list) else [found]))
            lists[name] = [text for text in texts if text]
    return {"value": values, "list": lists}


def _claim(claims: Mapping[str, object], name: str) -> object:
    """Look up a claim by its name or by a JSON pointer (RFC 6901)."""
    if not name.startswith("/"):
        return claims.get(name)
    found: object = claims
    for part in name[1:].split("/"):
        part = part.replace("~1", "/").replace("~0", "~")
        if isinstance(found, list) and part.isdecimal() and int(part) < len(found):
            found = found[int(part)]
        elif isinstance(found, dict):
            found = found.get(part)
        else:
            return None
    return found


def _text(claim: str, value: object) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    if isinstance(value, str | int | float):
        return str(value)
    raise LoginRejected(f'error converting claim "{claim}" to string from unknown type')


# -- the names of binding rules ----------------------------------------------------------------------------------------


def bind_variables(settings: Settings, values: Mapping[str, str]) -> dict[str, str]:
    """Return the values of the `${value.NAME}` variables that a binding rule's BindName may use.

    An absent claim is an empty string, as in Consul.
    """
    return {name: values.get(name, "") for name in settings.claims.values()}


def bound_name(text: str, values: Mapping[str, str]) -> str:
    """Replace each `${value.NAME}` in `text` with its entry in `values`.

    Raises BadMethod for a syntax error, a function call or an unknown variable.
    """

    def found(match: re.Match[str]) -> str:
        inner = match[1]
        column = match.start() + 3
        if inner is None:
            return "${"
        if not match[0].endswith("}"):
            raise BadMethod("parse error: syntax error")
        if "(" in inner:
            raise BadMethod(f"1:{column}: unknown function called: {inner.partition('(')[0]}")
        kind, _, name = inner.strip().partition(".")
        if kind != "value" or name not in values:
            raise BadMethod(f"1:{column}: unknown variable accessed: {inner.strip()}")
        return values[name]

    return _VARIABLE.sub(found, text)


def is_name(bind_type: str, name: str) -> bool:
    """Return True if the name is valid for this bind type."""
    if bind_type in ("service", "node"):
        return not templates.problem(bind_type, name)
    if bind_type == "templated-policy":
        return name in templates.TEMPLATES
    return _NAME.fullmatch(name) is not None


def check_binding(settings: Settings, bind_type: str, name: str, variables: Mapping[str, str]) -> None:
    """Raise BadMethod if no login through this method could produce a valid bind name."""
    if not bind_type:
        raise BadMethod("no BindType is set")
    if bind_type not in BIND_TYPES:
        raise BadMethod(f'unknown BindType "{bind_type[:64]}"')
    if not name:
        raise BadMethod("no BindName is set")
    samples = dict.fromkeys(settings.claims.values(), "x")
    try:
        for text in variables.values():
            bound_name(text, samples)
        is_valid = is_name(bind_type, bound_name(name, samples))
    except BadMethod as e:
        raise BadMethod(f"invalid BindName: {e}") from None
    if not is_valid:
        raise BadMethod("invalid BindName")
