"""The resources of `rostra migrate cluster`, extended for a live migration.

They work in both directions, and include logins and the nodes of Consul's agents. A listed row changes whenever its
object does, so that a pass can skip the others.

`server/migration/__init__.py` defines the terms.
"""

import re
from collections.abc import Mapping
from typing import Any

from rostra.cli.api import ApiError, Client, Json, path
from rostra.cli.migration.client import KeptClient
from rostra.cli.migration.cluster import resources
from rostra.cli.migration.cluster.resources import Resource, normalized, normalized_check, query_name
from rostra.runtime.migration.policy_fence import fenced, unfenced
from rostra.wire.methods.migration import COPIED_ID, COPIED_METHOD, COPIER_ACCESSOR, CopyJob

_SERF_HEALTH = "serfHealth"
#: Consul's agents give their nodes this metadata key. They may register before the leader has added `serfHealth`.
_OF_AN_AGENT = "consul-network-segment"
#: The descriptions that a join and the Ansible role give to the token of a Rostra agent.
AGENT_TOKEN = re.compile(r"agent of \S+, (by join token|created again on) ")


class _Live(Resource[Any, Any]):
    target: KeptClient
    #: Both are set before a pass. `originals` is the source's list.
    job: CopyJob
    originals: Mapping[str, Json]

    @property
    def is_to_consul(self) -> bool:
        return self.job["direction"] == "to-consul"


class _KeepsId(_Live):
    """Objects that keep Consul's ID in Rostra. Consul cannot be given an ID."""

    def write(self, name: str, wanted: Json, there: Any) -> None:
        with self.target.sending(COPIED_ID, self.originals[name]["ID"]):
            try:
                super().write(name, wanted, there)
            except ApiError:
                renamed = [row for row in self.listed(self.target).values() if row["ID"] == self.originals[name]["ID"]]
                if there or not renamed:
                    raise
                super().write(name, wanted, renamed[0])


class Policies(_KeepsId, resources.Policies):
    def load(self, client: Client, some: Mapping[str, Json]) -> dict[str, Json]:
        return {
            name: one | {"Rules": unfenced(one.get("Rules", ""))} for name, one in super().load(client, some).items()
        }

    def write(self, name: str, wanted: Json, there: Json | None) -> None:
        super().write(name, wanted | {"Rules": fenced(wanted["Rules"])} if self.is_to_consul else wanted, there)


class Roles(_KeepsId, resources.Roles):
    pass


class Queries(_KeepsId, resources.Queries):
    def listed(self, client: Client) -> dict[str, Json]:
        return {query_name(row): row for row in client.get(path("query")) or ()}


class Tokens(_Live, resources.Tokens):
    ttl_s_min = 61  # both clusters refuse less than a minute; the copy is deleted when the original expires

    def listed(self, client: Client) -> dict[str, Json]:
        rows = client.get(path("acl", "tokens"))
        return {
            row["AccessorID"]: row for row in rows if not row.get("Legacy") and row["AccessorID"] != COPIER_ACCESSOR
        }

    def write(self, name: str, wanted: Json, there: Json | None) -> None:
        with self.target.sending(COPIED_METHOD, self.originals[name].get("AuthMethod", "")):
            try:
                super().write(name, wanted, there)
            except ApiError as error:
                if self.is_to_consul or "SecretID is already in use" not in error.text:
                    raise
                # Both clusters were given the same secret. Consul's token replaces Rostra's.
                secret = self.source.get(path("acl", "token", name))["SecretID"]
                twin = self.target.with_token(secret).get(path("acl", "token", "self"))
                self.delete(twin["AccessorID"], twin)
                super().write(name, wanted, there)


class ConfigEntries(resources.ConfigEntries):
    def listed(self, client: Client) -> dict[str, Json]:
        if client is self.source:  # also the kinds that the target has turned out to lack
            self._kinds = resources.ENTRY_KINDS
        return super().listed(client)


class Intentions(_Live, resources.Intentions):
    """Uses IDs if the source has them, or if the target is a Consul before 1.9, which has no other way."""

    def store(self, name: str, wanted: Json, there: Json | None) -> None:
        original_id = self.originals[name].get("ID", "")
        try:
            if there and there.get("ID"):
                self.target.put(path("connect", "intentions", there["ID"]), wanted)
                return
            if not there and (original_id or self.is_to_consul):
                with self.target.sending(COPIED_ID, original_id):
                    self.target.put(path("connect", "intentions"), wanted, method="POST")
                return
        except ApiError:
            if self.target.request("GET", path("config", "service-intentions")).status != 200:
                raise
        super().store(name, wanted, there)

    def delete(self, name: str, there: Json) -> None:
        if there.get("ID"):
            self.target.put(path("connect", "intentions", there["ID"]), method="DELETE")
        else:
            super().delete(name, there)


class Nodes(_Live, resources.ExternalNodes):
    """External nodes and, on the way to Rostra, the nodes of Consul's agents until they are attached.

    If such a node already runs a Rostra agent, that agent keeps the node's row and its `serfHealth`.
    """

    name = "nodes"

    def __init__(self, source: Client, target: Client) -> None:
        super().__init__(source, target)
        #: After the cut-over: the nodes whose Consul agent has failed.
        self.failed: set[str] = set()
        self._in_source: set[str] = set()

    def listed(self, client: Client) -> dict[str, Json]:
        _, headers = client.get_with_headers(path("catalog", "services"))
        checks: dict[str, list[Json]] = {}
        agent_status: dict[str, str] = {}
        nodes = client.get(path("catalog", "nodes"))
        for check in client.get(path("health", "state", "any")):
            checks.setdefault(check["Node"].lower(), []).append(check)
            if check["CheckID"] == _SERF_HEALTH:
                agent_status[check["Node"].lower()] = check["Status"]
        agents = self.with_agent[client] = set(agent_status)
        members = set(self.job["members"])
        if self.job["direction"] == "to-rostra":
            skipped = (members - self.with_agent[self.source].intersection(self.job["agents"])).union(
                self.job["attached"]
            )
        else:
            skipped = members.union(agents, self.with_agent[self.source], self.job["agents"])
        if self.is_to_consul and client is self.target:
            self.failed = {name for name in agents if agent_status[name] == "critical"}
            joining = {node["Node"].lower() for node in nodes if _OF_AN_AGENT in (node.get("Meta") or ())}
            skipped |= joining - self._in_source
        if client is self.source:
            self._in_source = {node["Node"].lower() for node in nodes}
        # Consul's list of services has a new index after any change to a service. Rostra's follows only their names.
        is_rostra = (client is self.source) == self.is_to_consul
        return {
            name: {
                "Node": node,
                "Checks": checks.get(name, []),
                "Version": self.job["node_indexes"].get(node["Node"]) if is_rostra else headers.get("X-Consul-Index"),
                "IsMember": name in members,
            }
            for node in nodes
            if (name := node["Node"].lower()) not in skipped
        }

    def load(self, client: Client, some: Mapping[str, Json]) -> dict[str, Json]:
        found = {}
        for name, row in some.items():
            services = _services(client, name, row)
            node = row["Node"] | {"Datacenter": ""}
            checks = {one["CheckID"]: normalized_check(one) for one in row["Checks"]}
            if name in self.with_agent[client]:
                node["ID"] = ""  # or it would keep this host's Rostra agent from joining
                services.pop("consul", None)
            if row["IsMember"]:
                node = {"Node": node["Node"]}
                checks.pop(_SERF_HEALTH, None)
            services = {key: _with_meta(one) for key, one in services.items()}
            found[name] = {"Node": _with_meta(node), "Services": services, "Checks": checks}
        return found

    def write(self, name: str, wanted: Json, there: Json | None) -> None:
        try:
            self._register(name, wanted, there)
        finally:
            self.target.services_of.pop(name, None)

    def delete(self, name: str, there: Json) -> None:
        self.target.services_of.pop(name, None)
        # A node with an ID and `serfHealth` is an agent that has joined since the job began.
        if not (there["Node"].get("ID") and name in self.with_agent[self.target]):
            super().delete(there["Node"]["Node"], there)


class UnattachedHosts(Nodes):
    """The nodes of Consul's agents that are not attached. After the cut-over, only these are still copied to Rostra."""

    name = "hosts"

    def listed(self, client: Client) -> dict[str, Json]:
        rows = super().listed(client)
        hosts = self.with_agent[self.source].intersection(self.job["agents"])
        if client is self.target:
            hosts |= self.with_agent[client].union(self.job["agents"])  # with those that have left Consul
        return {name: row for name, row in rows.items() if name in hosts}


def _services(client: Any, name: str, row: Json) -> Json:
    """Return a listed node's services, which are read again only for a new version."""
    version, services = client.services_of.get(name) or (None, {})
    if version is None or version != row["Version"]:
        services = resources.services_on(client, row["Node"]["Node"])
        client.services_of[name] = row["Version"], services
    return dict(services)


def _with_meta(row: Json) -> Json:
    """Normalize a node or a service, but keep the keys of its metadata that have an empty value."""
    return dict(normalized(row)) | ({"Meta": row["Meta"]} if row.get("Meta") else {})


ACLS = (Policies, Roles, resources.AuthMethods, resources.BindingRules, Tokens)
#: In the order of writing.
LIVE_RESOURCES = (*ACLS, Nodes, ConfigEntries, resources.JwtRequirements, Intentions, resources.IntentionsMeta, Queries)
