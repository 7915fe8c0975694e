"""The ACL tokens of hosts: each agent's token, and the tokens for one purpose, such as DNS or backups.

A secret travels between a host and the server only encrypted with the receiver's node key.
"""

from __future__ import annotations

import re
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterable
from hashlib import sha256
from pathlib import Path
from typing import Any

from ansible_collections.rostra.rostra.plugins.module_utils.api import Api, Refused, asked, shown, written_links
from ansible_collections.rostra.rostra.plugins.module_utils.batch import Answers, Batch, Fields, rejected

GATEWAY_POLICY = "rostra-mesh-gateway"
GATEWAY_RULES = 'mesh = "write" node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'
AGENT_DNS_POLICY = "rostra-agent-dns"
AGENT_DNS_RULES = (
    'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" } query_prefix "" { policy = "read" }'
)
#: How long a secondary may take to replicate a policy or role that was just written.
REPLICATION_S = 10
_IN_MEMORY = "/run"


def permit_agents(batch: Batch) -> Answers:
    """Let each agent register only its host's `services`. One that runs a mesh `gateway` also gets a role."""
    api = batch.api
    if any(node["gateway"] for node in batch.nodes):
        _ensure_policy(batch, GATEWAY_POLICY, GATEWAY_RULES)
    roles = {role["Name"]: role for role in api.ask("GET", ["acl", "roles"]) or ()}
    tokens = _agent_tokens(api)

    def permit(node: Fields) -> None:
        name = node["name"]
        if not tokens[name]:
            raise rejected(f"the agent of {name} has no token: has it joined this cluster with a join token?")
        role = _object_name("rostra-gateway", name)
        if node["gateway"]:
            _ensure_links(batch, "role", roles.get(role) or {"Name": role}, {"policies": [GATEWAY_POLICY]})
        elif role in roles and batch.should(f"delete the role {role}"):
            api.ask("DELETE", ["acl", "role", roles[role]["ID"]])
        links = {"service_identities": node["services"], "roles": [role] if node["gateway"] else None}
        for token in tokens[name]:
            _ensure_links(batch, "token", token, links)

    return batch.answer_each(permit)


def replace_agent_tokens(batch: Batch) -> Answers:
    """Clone each agent's token. Answer with two sealed lines: a token that may set the agent's token, and the clone."""
    api = batch.api
    tokens = _agent_tokens(api)

    def replace(node: Fields) -> Fields:
        name = node["name"]
        if not tokens[name]:
            raise rejected(f"the agent of {name} has no token: has it joined this cluster with a join token?")
        if not batch.should(f"replace the agent token of {name}"):
            return {}
        policy = _object_name("rostra-rotates", name)
        _ensure_policy(batch, policy, f'agent "{name}" {{ policy = "write" }}')
        body = {"Description": f"rotates the agent token of {name}", "Policies": [{"Name": policy}]}
        setter = _put(api, ["acl", "token"], {**body, "ExpirationTTL": "15m"})
        clone = api.ask("PUT", ["acl", "token", tokens[name][0]["AccessorID"], "clone"], {})
        return {
            "sealed": _seal(batch, f"{setter['SecretID']}\n{clone['SecretID']}\n", node["certificate"]),
            "obsolete": [token["AccessorID"] for token in (*tokens[name], setter)],
        }

    return batch.answer_each(replace)


def retire_agent_tokens(batch: Batch) -> Answers:
    """Delete the `obsolete` tokens and the temporary policy of `replace_agent_tokens`."""

    def retire(node: Fields) -> None:
        batch.should(f"delete the previous agent token of {node['name']}")
        if policy := _policy(batch.api, _object_name("rostra-rotates", node["name"])):
            batch.api.ask("DELETE", ["acl", "policy", policy["ID"]])
        for accessor in node["obsolete"]:
            batch.api.ask("DELETE", ["acl", "token", accessor])

    return batch.answer_each(retire)


def restore_agent_tokens(batch: Batch) -> Answers:
    """Create each agent's token again, with the `sealed` secret that the agent has."""
    _ensure_policy(batch, AGENT_DNS_POLICY, AGENT_DNS_RULES)
    now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())

    def restore(node: Fields) -> None:
        links = {"policies": [AGENT_DNS_POLICY], "node_identities": [node["name"].lower()]}
        links["service_identities"] = sorted(set(node["services"]))
        _create_token(batch, f"agent of {node['name']}, created again on {now}", links, node["sealed"])

    return batch.answer_each(restore)


def ensure_host_tokens(batch: Batch) -> Answers:
    """Make each host's secret the only token with its `description`, and give it the `policy` with the `rules`.

    A request has the `accessor_id` of a secret that the cluster knows, or else the `sealed` secret.
    """
    for policy, rules in {node["policy"]: node["rules"] for node in batch.nodes}.items():
        _ensure_policy(batch, policy, rules)
    tokens = _tokens_by_description(batch.api)

    def ensure(node: Fields) -> None:
        description = node["description"]
        links = {"policies": [node["policy"]]}
        own = [token for token in tokens[description] if token["AccessorID"] == node["accessor_id"]]
        if node["accessor_id"] and not own:
            raise rejected(f"{node['file']} holds another token than {description}: remove the file")
        _delete_tokens(batch, (token for token in tokens[description] if token not in own))
        if own:
            _ensure_links(batch, "token", own[0], links)
        else:
            _create_token(batch, description, links, node["sealed"])

    return batch.answer_each(ensure)


def delete_described_tokens(batch: Batch) -> Answers:
    """Delete the tokens with each request's `description`."""
    tokens = _tokens_by_description(batch.api)
    return batch.answer_each(lambda node: _delete_tokens(batch, tokens[node["description"]]))


def read_certificate(batch: Batch) -> Answers:
    """Answer with this server's node certificate, for which hosts seal their secrets."""
    # Return nothing else of the file: the agent's user could make it a link to a secret.
    text = (batch.data_dir / "tls/issued.pem").read_text(errors="replace")
    found = re.search(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----", text)
    return batch.answer_each(lambda node: {"certificate": found[0] if found else ""})


def _object_name(prefix: str, node_name: str) -> str:
    """Return the name of a node's own role or policy. Such a name has no dots, and `a.b` must differ from `a-b`."""
    digest = f"-{sha256(node_name.encode()).hexdigest()[:8]}" if "." in node_name else ""
    return f"{prefix}-{node_name.replace('.', '-')}{digest}"


def _tokens_by_description(api: Api) -> dict[str, list[Fields]]:
    tokens = defaultdict(list)
    for token in api.ask("GET", ["acl", "tokens"]):
        tokens[token["Description"]].append(token)
    return tokens


def _agent_tokens(api: Api) -> dict[str, list[Fields]]:
    """Return the agents' tokens by node name."""
    tokens = defaultdict(list)
    for token in api.ask("GET", ["acl", "tokens"]):
        if found := re.match("agent of ([^,]+),", token["Description"]):
            tokens[found[1]].append(token)
    return tokens


def _policy(api: Api, name: str) -> Fields | None:
    try:
        return api.ask("GET", ["acl", "policy", "name", name])
    except Refused as error:
        if "ACL not found" not in str(error):  # how Consul 1.8 reports a missing policy
            raise
        return None


def _ensure_policy(batch: Batch, name: str, rules: str) -> None:
    found = _policy(batch.api, name) or {}
    if found.get("Rules") != rules and batch.should(f"write the policy {name}"):
        path = ["acl", "policy", *([found["ID"]] if found else [])]
        try:
            batch.api.ask("PUT", path, {**found, "Name": name, "Rules": rules})
        except Refused:
            if (_policy(batch.api, name) or {}).get("Rules") != rules:  # another host's call may have come first
                raise


def _ensure_links(batch: Batch, kind: str, listed: Fields, links: Fields) -> None:
    """Give a role or a token these links, and keep its others. A role without an ID is created."""
    identifier = listed.get("AccessorID") or listed.get("ID")
    before = shown(listed) if identifier else None
    after = asked(before, links)
    if before == after:
        return
    names = "; ".join(f"{option} = {', '.join(after.get(option, ()))}" for option in links if links[option] is not None)
    if batch.should(f"{kind} {listed.get('Name') or listed['Description']}: {names}"):
        path = ["acl", kind, *([identifier] if identifier else [])]
        stored = batch.api.ask("GET", path) if identifier else listed
        _put(batch.api, path, {**stored, **written_links(stored, asked(shown(stored) if identifier else None, links))})


def _create_token(batch: Batch, description: str, links: Fields, sealed: str) -> None:
    if batch.should(f"create the token {description}"):
        body = {"Description": description, "SecretID": _unseal(batch, sealed), **written_links({}, links)}
        _put(batch.api, ["acl", "token"], body)


def _delete_tokens(batch: Batch, tokens: Iterable[Fields]) -> None:
    for token in tokens:
        if batch.should(f"delete the token {token['Description']}"):
            batch.api.ask("DELETE", ["acl", "token", token["AccessorID"]])


def _put(api: Api, path: list[str], body: Fields) -> Any:
    """Write a role or token. Retry while this site has not replicated what it links to."""
    until = time.monotonic() + REPLICATION_S
    while True:
        try:
            return api.ask("PUT", path, body)
        except Refused as error:
            if "No such ACL" not in str(error) or time.monotonic() > until:
                raise
        time.sleep(0.2)


def _seal(batch: Batch, secret: str, certificate: str) -> str:
    with tempfile.TemporaryDirectory(dir=_IN_MEMORY, prefix="rostra-secret-") as directory:
        file = Path(directory, "secret")
        file.write_text(secret)
        return _rostra_tls(batch, ["seal", str(file)], certificate)


def _unseal(batch: Batch, sealed: str) -> str:
    with tempfile.TemporaryDirectory(dir=_IN_MEMORY, prefix="rostra-secret-") as directory:
        file = Path(directory, "secret")
        _rostra_tls(batch, ["unseal", f"-key={batch.data_dir}/tls/node.key", str(file)], sealed)
        return file.read_text().strip()


def _rostra_tls(batch: Batch, arguments: list[str], stdin: str) -> str:
    command = [batch.module.get_bin_path("rostra", required=True), "tls", *arguments]
    status, output, errors = batch.module.run_command(command, data=stdin or "\n", expand_user_and_vars=False)
    if status:
        raise rejected(errors)
    return output.strip()
