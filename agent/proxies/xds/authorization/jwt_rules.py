"""Compile JWT requirements to RBAC rules on the metadata of the JWT filter. They must agree with `acl/claims.py`."""

from rostra.acl.claims import NOT_IN_PREFLIGHT, PREFLIGHT_HEADERS, literal, text_of
from rostra.agent.proxies.xds.authorization.rules import all_of, any_of, metadata, negated
from rostra.mesh.fields import Json

NAMESPACE = "envoy.filters.http.jwt_authn"

IS_PREFLIGHT = all_of(
    [
        {"header": {"name": ":method", "string_match": {"exact": "OPTIONS"}}},
        # An inverted comparison does not match an absent header.
        *({"header": {"name": one, "string_match": {"exact": ""}, "invert_match": True}} for one in PREFLIGHT_HEADERS),
        *({"header": {"name": one, "present_match": False}} for one in NOT_IN_PREFLIGHT),
        negated({"header": {"name": "content-length", "string_match": {"exact": "0"}, "invert_match": True}}),
    ]
)


def meets(jwt: Json, *, with_claims: bool = True) -> Json:
    """Return a rule that matches the requests that meet a JWT requirement."""
    ways = []
    for provider in jwt["Providers"]:
        claims = provider.get("VerifyClaims", ()) if with_claims else ()
        ways.append(all_of([is_verified(provider), *(has_claim(provider, claim) for claim in claims)]))
    if "AllowPreflight" in jwt:
        ways.append(IS_PREFLIGHT)
    return any_of(ways)


def is_verified(provider: Json) -> Json:
    return metadata(NAMESPACE, [f"jwt_header_{provider['Name'].lower()}", "alg"], {"present_match": True})


def has_claim(provider: Json, claim: Json) -> Json:
    text = text_of(claim)
    values: list[Json] = [{"string_match": {"exact": text}}]
    if isinstance(typed := literal(text), bool):
        values.append({"bool_match": typed})
    elif typed is not None:
        values.append({"double_match": {"exact": typed}})
    values += [{"list_match": {"one_of": value}} for value in values]
    if "Word" in claim:
        places = {"prefix": f"{text} ", "contains": f" {text} ", "suffix": f" {text}"}
        values += [{"string_match": {way: spaced}} for way, spaced in places.items()]
    path = (f"jwt_payload_{provider['Name'].lower()}", *claim["Path"])
    return any_of([metadata(NAMESPACE, path, value) for value in values if all(path)])
