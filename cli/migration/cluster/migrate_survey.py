"""Finds the objects of a Consul cluster that cannot be carried over, without a running Rostra."""

from collections.abc import Iterator
from typing import Any, NamedTuple

from rostra.acl import templates
from rostra.acl.auth_method import TYPES, read_settings
from rostra.acl.rules import read_rules
from rostra.cli.api import ApiError, Client, Json, path
from rostra.cli.migration.cluster.resources import (
    BUILT_IN,
    HIDDEN,
    ConfigEntries,
    Keys,
    first_names,
    may_miss,
    query_tokens,
    read_list,
    templated_policy,
    unsupported,
)
from rostra.mesh.entries import decode, lines
from rostra.runtime.parsing.hcl import parse_entries

_SECRET_CHARS_MIN = 16


class Survey(NamedTuple):
    refused: list[str]
    notes: list[str]


def survey(source: Client) -> Survey:
    """Return the objects that Rostra would refuse, and notes on other obstacles. Raises Failed."""
    if may_miss(source):
        return Survey([], ["the cluster's objects were not checked: that needs a token with global-management"])
    refused = [*unsupported(source), *_entries(source), *_policies(source), *_grants(source), *_methods(source)]
    refused += [f"key {key}: its name is not UTF-8" for key in Keys(source, source).listed(source) if "\ufffd" in key]
    return Survey(
        [f"Rostra cannot take over {line}" for line in refused], [*query_tokens(source), *_live_obstacles(source)]
    )


def _entries(source: Client) -> Iterator[str]:
    entries = ConfigEntries(source, source)
    for name, shown in entries.listed(source).items():
        _, errors = decode(shown)
        if why := lines(errors) if errors else entries.refusal(shown):
            yield f"{name}: {why}"


def _policies(source: Client) -> Iterator[str]:
    for row in read_list(source, "acl", "policies"):
        if not row["ID"].startswith(BUILT_IN):
            rules = source.get(path("acl", "policy", row["ID"]))["Rules"]
            try:
                read_rules(parse_entries(rules).entries)
            except ValueError as error:
                yield f"policy {row['Name']}: {error}"


def _grants(source: Client) -> Iterator[str]:
    for row in read_list(source, "acl", "roles"):
        yield from _templates(f"role {row['Name']}", row)
    for row in read_list(source, "acl", "tokens"):
        accessor = row["AccessorID"]
        yield from _templates(f"token {accessor}", row)
        if not accessor.startswith(BUILT_IN) and not row.get("Legacy") and not row.get("AuthMethod"):
            secret = row.get("SecretID") or source.get(path("acl", "token", accessor))["SecretID"]
            if secret != HIDDEN and len(secret) < _SECRET_CHARS_MIN:
                yield f"token {accessor}: its secret has fewer than {_SECRET_CHARS_MIN} characters"


def _templates(owner: str, row: Json) -> Iterator[str]:
    for link in map(templated_policy, row.get("TemplatedPolicies") or ()):
        if why := templates.problem(link["TemplateName"], link.get("TemplateVariables", {}).get("Name", "")):
            yield f"{owner}: {why}"


def _methods(source: Client) -> Iterator[str]:
    for row in read_list(source, "acl", "auth-methods"):
        if row["Type"] in TYPES:
            config = source.get(path("acl", "auth-method", row["Name"])).get("Config") or {}
            try:
                read_settings(row["Type"], config)
            except ValueError as error:
                yield f"auth method {row['Name']}: {error}"
    for row in read_list(source, "acl", "binding-rules"):
        name = row["BindName"]
        if row["BindType"] == "templated-policy" and "${" not in name and name not in templates.TEMPLATES:
            yield f"binding rule {row['ID']}: {templates.problem(name, '')}"


def _live_obstacles(source: Client) -> Iterator[str]:
    if len(datacenters := source.get(path("catalog", "datacenters"))) > 1:
        yield f"Consul is federated ({first_names(datacenters)}), which stops a live migration"
    if peers := [one["Name"] for one in _if_enabled(source, "peerings") or ()]:
        yield f"peerings are not copied, and stop a live migration: {first_names(peers)}"
    if (ca := _if_enabled(source, "connect", "ca", "configuration")) and ca["Provider"] not in ("consul", "vault"):
        yield f"the root of the CA provider {ca['Provider']} cannot be shared, so sidecars cannot move one by one"


def _if_enabled(source: Client, *parts: str) -> Any:
    try:
        return source.find(path(*parts))
    except ApiError as error:
        if "must be enabled" not in error.text:
            raise
        return None
