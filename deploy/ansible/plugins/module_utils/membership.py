"""Admit nodes to the cluster, and remove them."""

from __future__ import annotations

import time
from collections.abc import Collection

from ansible_collections.rostra.rostra.plugins.module_utils.api import Api, Refused
from ansible_collections.rostra.rostra.plugins.module_utils.batch import Answers, Batch, Fields, rejected

ALIVE = 1
LEFT = 3
#: How long to wait while a dead node still appears alive, or another membership change is in progress.
PATIENCE_S = 30
#: The cluster's limit. A used token counts until it expires.
JOIN_TOKENS_MAX = 256
JOIN_TOKEN_TTL = "15m"  # noqa: S105


def members(api: Api) -> dict[str, Fields]:
    return {one["Name"]: one for one in api.ask("GET", ["agent", "members"]) or ()}


def servers(api: Api) -> dict[str, Fields]:
    """Return the entries of the Raft configuration by node name."""
    return {one["Node"]: one for one in api.ask("GET", ["operator", "raft", "configuration"])["Servers"] or ()}


def members_after_failure_detection(api: Api, names: Collection[str], until: float) -> dict[str, Fields]:
    """Return the members as soon as none of `names` appears alive, or at the deadline."""
    while True:
        found = members(api)
        if time.monotonic() > until or not any(found[name]["Status"] == ALIVE for name in names if name in found):
            return found
        time.sleep(0.5)


def still_alive(member: Fields) -> str:
    return f"{member['Name']} ({member['Addr']}) is alive: stop its agent, or give the new node another name"


def take_out(api: Api, name: str, until: float) -> list[Fields]:
    """Remove a node, and return the server's report on its tokens. This is idempotent. Raises Refused."""
    while listed := servers(api).get(name):
        try:
            api.ask("DELETE", ["operator", "raft", "peer"], query={"id": listed["ID"]})
        except Refused as error:
            if "another change" not in str(error) or time.monotonic() > until:
                raise
            time.sleep(0.5)
    return _revoke(api, name, "revoke")


def revoke_removed(api: Api, name: str, force: bool) -> list[Fields] | None:
    """Revoke a node that is no member any more. Return the report on its tokens, or None. Raises Refused.

    Without `force`, a name whose key is unknown keeps its tokens, because they may be meant for a new host.
    """
    try:
        return _revoke(api, name, "revoke" if force else "revoke-previous")
    except Refused as error:
        if "no member is called" in str(error):
            return None
        raise


def _revoke(api: Api, name: str, action: str) -> list[Fields]:
    return api.ask("PUT", ["operator", "node", name, action], query={"report": "true"})["Tokens"]


def delete_host_tokens(api: Api, names: Collection[str]) -> set[str]:
    """Delete the plays' tokens for these nodes, which a secondary only blocks. Return their accessor IDs."""
    deleted = set()
    for token in api.ask("GET", ["acl", "tokens"]) or () if names else ():
        purpose, _on, name = token["Description"].rpartition(" on ")
        if purpose.startswith("rostra-") and name in names:
            api.ask("DELETE", ["acl", "token", token["AccessorID"]])
            deleted.add(token["AccessorID"])
    return deleted


def remove_nodes(batch: Batch) -> Answers:
    """Remove each node, even if it is alive."""
    found = members(batch.api).keys() | servers(batch.api).keys()
    revoked = set()

    def remove(node: Fields) -> None:
        name = node["name"]
        if name in found and batch.should(f"remove the node {name}"):
            take_out(batch.api, name, time.monotonic() + PATIENCE_S)
            revoked.add(name)
        elif not batch.module.check_mode and revoke_removed(batch.api, name, force=True) is not None:
            batch.should(f"revoke the node {name}")
            revoked.add(name)

    answers = batch.answer_each(remove)
    delete_host_tokens(batch.api, revoked)
    return answers


def create_join_tokens(batch: Batch) -> Answers:
    """Create a join token for each node. The name of a node that has lost its key is released first."""
    api = batch.api
    until = time.monotonic() + PATIENCE_S
    without_key = {node["name"] for node in batch.nodes if not node["keeps_key"]}
    found = members_after_failure_detection(api, without_key, until)
    in_raft = servers(api)
    _revoke_leftovers(api, {node["name"] for node in batch.nodes}, found)
    revoked = set()

    def create(node: Fields) -> Fields:
        name = node["name"]
        if name in without_key:
            if name in found and found[name]["Status"] == ALIVE:
                raise rejected(still_alive(found[name]))
            is_known = name in found or name in in_raft
            if (take_out(api, name, until) if is_known else revoke_removed(api, name, force=False)) is not None:
                revoked.add(name)
        batch.should(f"create a join token for {name}")
        made = api.ask("PUT", ["operator", "join-token"], {"Role": node["role"], "Node": name, "TTL": JOIN_TOKEN_TTL})
        return {"id": made["ID"], "token": made["Token"]}

    answers = batch.answer_each(create)
    delete_host_tokens(api, revoked)
    return answers


def _revoke_leftovers(api: Api, names: set[str], found: dict[str, Fields]) -> None:
    """Revoke the join tokens for these names. If room is short, also revoke those whose only node has joined."""
    tokens = api.ask("GET", ["operator", "join-tokens"]) or []
    is_full = len(tokens) + len(names) > JOIN_TOKENS_MAX
    for token in tokens:
        is_spent = token["Node"] in found and len(token["Joined"]) >= token["Uses"]
        if token["Node"] in names or (is_full and is_spent):
            api.ask("DELETE", ["operator", "join-token", token["ID"]])


def revoke_join_tokens(batch: Batch) -> Answers:
    """Revoke the join tokens for these nodes, used or not."""
    names = {node["name"] for node in batch.nodes}
    for token in batch.api.ask("GET", ["operator", "join-tokens"]) or ():
        if token["Node"] in names:
            batch.api.ask("DELETE", ["operator", "join-token", token["ID"]])
    return {name: {} for name in names}


def list_members(batch: Batch) -> Answers:
    """List the members that have not left."""
    names = sorted(name for name, member in members(batch.api).items() if member["Status"] != LEFT)
    return batch.answer_each(lambda node: {"members": names})
