"""Make Envoy say why a JWT rule has refused a request, in its logs and in `WWW-Authenticate` (RFC 6750).

An RBAC filter in shadow mode runs between the two of `rbac.judging`. It decides nothing: the name of its first matching
policy is the reason. Envoy tries policies in alphabetical order, so the names sort from the most to the least specific.
A reason has no text from the request.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple
from urllib.parse import quote

from rostra.agent.proxies.xds.authorization import jwt_rules
from rostra.agent.proxies.xds.authorization.rules import (
    ALL,
    FILTER,
    RULE,
    all_of,
    any_of,
    deny_policies,
    metadata,
    negated,
)
from rostra.agent.proxies.xds.protections import protective
from rostra.agent.proxies.xds.shapes import extension, has_metadata, header, local_reply, typed
from rostra.mesh.fields import Json

_NAME = "rostra.jwt_reasons"
_PREFIX = "jwt_"
#: The format operator that yields the reason, or `NONE`.
OPERATOR = f"%DYNAMIC_METADATA({FILTER}:{_PREFIX}{RULE})%"

NONE = "-"
_PREFLIGHT = "CORS preflight without AllowPreflight"
_DENIED_CLAIMS = "claims are denied"
_OTHER_CLAIMS = "claims do not match"
_BAD_SIGNATURE = "token has an invalid signature"
_UNKNOWN_KEY = "token has an unknown key"
#: The beginnings of Envoy's messages for each reason. Its numeric codes differ between versions.
_FAILURES = {
    "token has a start time in the future": ("Jwt not yet",),
    _BAD_SIGNATURE: ("Jwt verification", "Jwt ED25519"),
    _UNKNOWN_KEY: ("Jwks doesn't have key",),
    "token has expired": ("Jwt is expired",),
    "token has not been verified because the keys are unavailable": ("Jwks remote", "Jwks doesn't have any"),
    "token has the wrong audience": ("Audiences",),
    "token has the wrong issuer": ("Jwt issuer",),
    "token is malformed": ("Jwt is not", "Jwt header", "Jwt payload", "Jwt signature"),
}
_MISSING = "token is missing"
#: The messages that a newer key set may end. A new key can have the ID of an old one, or none.
OF_OTHER_KEYS = _FAILURES[_BAD_SIGNATURE] + _FAILURES[_UNKNOWN_KEY]
#: With a provider's name, the key of its message in the JWT filter's metadata.
FAILURE_PREFIX = "jwt_failure_"
#: Only so many claims of a requirement are named, because each repeats the requirement's condition.
_NAMED_CLAIMS_MAX = 4
_CLAIM_CHARS_MAX = 64
_CHALLENGE = 'Bearer realm="rostra"'


class Demand(NamedTuple):
    """A JWT requirement, and the RBAC rule for the denied requests that it would have decided."""

    when: Json
    jwt: Json
    is_deny: bool = False


def http_filter() -> Json:
    """Return the filter, which runs only for routes that have `per_route`."""
    return extension("filters.http.rbac.v3.RBAC", shadow_rules_stat_prefix=_PREFIX) | {"name": _NAME, "disabled": True}


def per_route(demands: Iterable[Demand]) -> Json:
    """Return the `typed_per_filter_config` item that explains the refusals by these requirements."""
    distinct = [*{repr(one): one for one in demands}.values()]
    if not distinct:
        return {}
    reasons: dict[str, list[Json]] = {}
    for reason, rule in (*_of_requests(distinct), *_of_tokens(distinct)):
        reasons.setdefault(reason, []).append(rule)
    policies = deny_policies((reason, ALL, any_of(rules)) for reason, rules in sorted(reasons.items()))
    config = protective(shadow_rules=policies) | {"shadow_rules_stat_prefix": _PREFIX}
    return {_NAME: typed("filters.http.rbac.v3.RBACPerRoute", rbac=config)}


def replies(unauthorized: int, *headers: Json) -> list[Json]:
    """Return the local replies. `unauthorized` is the status for a request without a valid token."""

    def reply(prefix: str, status: int, error: str = "", *more: Json) -> Json:
        challenge = header("www-authenticate", _CHALLENGE + error)
        return local_reply(_begins_with(prefix), challenge, *headers, *more) | {"status_code": status}

    hint = "a CORS preflight has no token: set AllowPreflight = true in the JWT requirement"
    return [
        # Browsers show the headers of a preflight's response, but not its body.
        reply(_PREFLIGHT, unauthorized, "", header("x-rostra-hint", hint)) | {"body": {"inline_string": hint}},
        reply(_MISSING, unauthorized),
        reply("token", unauthorized, f', error="invalid_token", error_description="{OPERATOR}"'),
        reply("claim", 403, ', error="insufficient_scope"'),
    ]


def explained(rule: str, reason: object) -> str:
    """Return the name of a denying rule with the logged value of `OPERATOR`."""
    return f"{rule} ({reason})" if reason and reason != NONE else rule


def may_need_other_keys() -> Json:
    """Return an access log filter for the requests that were refused because no key verifies their token."""
    return {"or_filter": {"filters": [_begins_with(_BAD_SIGNATURE), _begins_with(_UNKNOWN_KEY)]}}


def _begins_with(prefix: str) -> Json:
    return has_metadata(FILTER, _PREFIX + RULE, {"string_match": {"prefix": prefix}})


def _of_requests(demands: list[Demand]) -> Iterator[tuple[str, Json]]:
    """Yield the reasons that depend on which requirement applies, each with a rule."""
    unmet = [one.when if one.is_deny else all_of([one.when, negated(jwt_rules.meets(one.jwt))]) for one in demands]
    yield NONE, negated(all_of([metadata(FILTER, [RULE], {"present_match": True}), any_of(unmet)]))
    yield _PREFLIGHT, jwt_rules.IS_PREFLIGHT
    for demand, is_unmet in zip(demands, unmet):
        if demand.is_deny:
            yield _DENIED_CLAIMS, is_unmet
            continue
        claims = [(one, claim) for one in demand.jwt["Providers"] for claim in one.get("VerifyClaims", ())]
        for provider, claim in claims[:_NAMED_CLAIMS_MAX]:
            name = quote(".".join(claim["Path"]), "/:")[:_CLAIM_CHARS_MAX]
            is_wrong = [jwt_rules.is_verified(provider), negated(jwt_rules.has_claim(provider, claim))]
            yield f"claim {name} does not match", all_of([demand.when, *is_wrong])
        if len(claims) > _NAMED_CLAIMS_MAX:
            yield _OTHER_CLAIMS, all_of([is_unmet, jwt_rules.meets(demand.jwt, with_claims=False)])


def _of_tokens(demands: list[Demand]) -> Iterator[tuple[str, Json]]:
    """Yield the reasons for which a request has no valid token, each with a rule."""
    for name in sorted({provider["Name"].lower() for one in demands for provider in one.jwt["Providers"]}):
        path = [FAILURE_PREFIX + name, "message"]
        for reason, messages in _FAILURES.items():
            for message in messages:
                yield reason, metadata(jwt_rules.NAMESPACE, path, {"string_match": {"prefix": message}})
    yield _MISSING, ALL
