"""The building blocks of rules for Envoy's RBAC filter."""

from collections.abc import Iterable

from rostra.mesh.fields import Json

ALL: Json = {"any": True}
#: The dynamic metadata that names the denying policy.
FILTER = "envoy.filters.http.rbac"
RULE = "shadow_effective_policy_id"


def negated(rule: Json) -> Json:
    return {"not_rule": rule}


def all_of(rules: list[Json]) -> Json:
    if len(rules) > 1:
        return {"and_rules": {"rules": rules}}
    if rules:
        return rules[0]
    return ALL


def any_of(rules: list[Json]) -> Json:
    if len(rules) > 1:
        return {"or_rules": {"rules": rules}}
    if rules:
        return rules[0]
    return negated(ALL)


def deny_policies(policies: Iterable[tuple[str, Json, Json]]) -> Json:
    """Return the rules of an RBAC filter. Each policy is given as (name, principal, permission)."""
    named = {name: {"principals": [who], "permissions": [what]} for name, who, what in policies}
    return {"action": "DENY", "policies": named}


def denied_by(**matcher: str) -> Json:
    """Return a rule that compares the name of the policy that has denied the request."""
    return metadata(FILTER, [RULE], {"string_match": matcher})


def metadata(of_filter: str, path: Iterable[str], value: Json) -> Json:
    """Return a rule that matches a value in the dynamic metadata of an earlier filter."""
    matcher = {"filter": of_filter, "path": [{"key": key} for key in path], "value": value}
    return {"sourced_metadata": {"metadata_matcher": matcher}}
