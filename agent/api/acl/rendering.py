"""The JSON of policies, roles and tokens, and the warnings in responses."""

import base64
from collections.abc import Iterable, Mapping, Sequence
from hashlib import blake2b

from rostra.acl.templates import IDENTITIES, rules_of
from rostra.agent.cluster.interface import Key, Row
from rostra.agent.http.parameters import (
    WARNING_HEADER,
)
from rostra.agent.http.routing import Response, dump_json, json_response
from rostra.agent.views.api_json import Json
from rostra.server.state.access.acl import (
    PolicyRow,
    RoleRow,
    TokenRow,
)
from rostra.wire.values.durations import format_time

REMARKS_MAX = 8


def _hash(*values: object) -> str:
    """Return the `Hash` field that Consul's clients expect: a digest that changes with the object."""
    return base64.b64encode(blake2b(dump_json(values), digest_size=32).digest()).decode()


def policy_json(row: PolicyRow, *, is_listed: bool = False) -> Json:
    shown: Json = {"ID": row.id, "Name": row.name, "Description": row.description}
    if not is_listed:
        shown["Rules"] = row.rules
    if row.datacenters or is_listed:
        shown["Datacenters"] = row.datacenters or None
    indexes = {"CreateIndex": row.create_index, "ModifyIndex": row.modify_index}
    return {**shown, "Hash": _hash(row.name, row.description, row.rules, row.datacenters), **indexes}


def _links(row: RoleRow | TokenRow, policies: Mapping[Key, Row], roles: Mapping[Key, Row]) -> Json:
    """Return the JSON fields that list the policies, roles and identities of a token or role.

    Empty fields, and links to deleted policies and roles, are omitted.
    """
    shown: dict[str, list[Json]] = {
        "Policies": [{"ID": i, "Name": policies[i][1]} for i in row.policies if i in policies],
        "Roles": [{"ID": i, "Name": roles[i][1]} for i in getattr(row, "roles", ()) if i in roles],
        "ServiceIdentities": [],
        "NodeIdentities": [],
        "TemplatedPolicies": [],
    }
    for template, name, datacenters in row.identities:
        only = {"Datacenters": datacenters} if datacenters else {}
        if template == "service":
            shown["ServiceIdentities"].append({"ServiceName": name, **only})
        elif template == "node":
            shown["NodeIdentities"].append({"NodeName": name, "Datacenter": datacenters[0] if datacenters else ""})
        else:
            variables = {"TemplateVariables": {"Name": name}} if name else {}
            shown["TemplatedPolicies"].append({"TemplateName": template, **variables, **only})
    return {name: links for name, links in shown.items() if links}


def role_json(row: RoleRow, policies: Mapping[Key, Row]) -> Json:
    links = _links(row, policies, {})
    return {
        "ID": row.id,
        "Name": row.name,
        "Description": row.description,
        **links,
        "Hash": _hash(row.name, row.description, links),
        "CreateIndex": row.create_index,
        "ModifyIndex": row.modify_index,
    }


def token_json(row: TokenRow, policies: Mapping[Key, Row], roles: Mapping[Key, Row], secret: str = "") -> Json:
    """Return a token's JSON. If `secret` is "", SecretID is omitted."""
    links = _links(row, policies, roles)
    return {
        "AccessorID": row.accessor,
        **({"SecretID": secret} if secret else {}),
        **({"Name": row.name} if row.name else {}),
        "Description": row.description,
        **links,
        "Local": row.is_local,
        **({"AuthMethod": row.method} if row.method else {}),
        **({"ExpirationTime": format_time(row.expires_ms)} if row.expires_ms else {}),
        "CreateTime": format_time(row.created_ms),
        "Hash": _hash(row.description, links, *filter(None, [row.name])),
        "CreateIndex": row.create_index,
        "ModifyIndex": row.modify_index,
    }


def deleted(existed: bool, users: Sequence[str] = ()) -> Response:
    """Return the response to a deletion. `users` are the tokens and roles that linked to the object."""
    response = json_response(True)
    response.found_nothing = not existed
    more = " and others" if len(users) > REMARKS_MAX else ""
    return with_warning(response, f"{', '.join(users[:REMARKS_MAX])}{more} had it" if users else "")


def with_warning(response: Response, text: str) -> Response:
    if text:
        response.headers = {**response.headers, WARNING_HEADER: text.encode("ascii", "backslashreplace").decode()}
    return response


def synthetic_policy(template: str, name: str, datacenters: Iterable[str] = ()) -> PolicyRow:
    """Return the policy that an identity or a templated policy stands for."""
    rules = dump_json(rules_of(template, name))
    digest = blake2b(rules, digest_size=16).hexdigest()
    description = f"synthetic policy generated from templated policy: {IDENTITIES.get(template, template)}"
    return PolicyRow(digest, f"synthetic-policy-{digest}", description, rules.decode(), tuple(datacenters))
