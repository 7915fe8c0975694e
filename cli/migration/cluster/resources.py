"""The resources (kinds of objects) that `rostra migrate cluster` copies from Consul, in dependency order.

Both clusters are read through the same HTTP API. Objects are matched by a name that is the same in both clusters, and
compared by their normalized values. A normalized value omits empty fields, and the IDs and indexes that each cluster
assigns itself.
"""

import binascii
import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cached_property
from itertools import zip_longest
from typing import Any

from rostra.acl.auth_method import SECRETS, TYPES
from rostra.acl.templates import NAMELESS
from rostra.cli.api import ApiError, Client, Json, path
from rostra.cli.errors import Failed
from rostra.cli.kv_keys import delete_keys, read_keys, write_key
from rostra.mesh.entries import GLOBAL, INTENTIONS, KINDS, EntryKey, decode, key_of, title
from rostra.mesh.lint import entry_warnings
from rostra.mesh.unapplied import (
    lost_protections,
    with_protocol_key,
)
from rostra.wire.conventions.copies import COPIED
from rostra.wire.values.text import some_of

#: The limit on the operations of one transaction.
BATCH = 64
#: The limit on the values of one transaction, which must fit into its body as base64.
BATCH_BYTES = 256 * 1024
BUILT_IN = "00000000-0000-0000-0000-00000000000"
HIDDEN = "<hidden>"
ENTRY_KINDS = [kind.name for kind in KINDS.values() if kind.since != "Rostra" and kind.name != INTENTIONS]
_OF_A_CLUSTER = ("CreateIndex", "ModifyIndex", "Hash")
_LACKS_FEATURE = ("ACL support disabled", "invalid config entry kind", "must be enabled")


class Resource[Listed, Value]:
    """One kind of object to migrate: how to list, compare, write and delete it."""

    name = ""
    is_linked = False  # later resources depend on it, so it is deleted after them
    can_prune = False
    is_copied = True
    batch = BATCH

    def __init__(self, source: Client, target: Client) -> None:
        self.source = source
        self.target = target
        target.headers[COPIED] = "true"
        self.written: set[str] = set()  # in this run

    def listed(self, client: Client) -> dict[str, Listed]:
        """List a cluster's objects by name, each with the data that `load` needs."""
        raise NotImplementedError

    def load(self, client: Client, some: Mapping[str, Listed]) -> dict[str, Value]:
        """Return the normalized values of a batch of listed objects. Objects deleted meanwhile are omitted."""
        raise NotImplementedError

    def write(self, name: str, wanted: Value, there: Listed | None) -> None:
        """Create or update an object in Rostra. Raises Failed.

        The parameter `there` is the object as Rostra currently lists it, or None if the object is new.
        """
        raise NotImplementedError

    def refusal(self, wanted: Value) -> str:
        """Return why Rostra cannot protect traffic as this object does in Consul, or ""."""
        return ""

    def write_all(self, wanted: Mapping[str, Value], there: Mapping[str, Listed]) -> dict[str, str]:
        """Write several objects. Return the errors by name."""
        return each(wanted, lambda name: self.write(name, wanted[name], there.get(name)))

    def delete(self, name: str, there: Listed) -> None:
        raise NotImplementedError


def each(names: Iterable[str], do: Callable[[str], None]) -> dict[str, str]:
    """Call `do` for each name. Return the API errors by name."""
    failed = {}
    for name in names:
        try:
            do(name)
        except ApiError as e:
            failed[name] = e.text
    return failed


def normalized(value: Any) -> Any:
    """Remove empty and cluster-specific fields recursively, so that objects of two clusters can be compared.

    Consul and Rostra differ in which empty fields they omit.
    """
    if isinstance(value, dict):
        found = {name: normalized(one) for name, one in value.items() if name not in _OF_A_CLUSTER}
        return {name: one for name, one in found.items() if one not in (None, "", 0, "0s", [], {})}
    return [normalized(one) for one in value] if isinstance(value, list) else value


# -- ACLs --------------------------------------------------------------------------------------------------------------


class Policies(Resource[Json, Json]):
    name = "policies"
    is_linked = True

    def listed(self, client: Client) -> dict[str, Json]:
        rows = client.get(path("acl", "policies"))
        return {row["Name"]: row for row in rows if not row["ID"].startswith(BUILT_IN)}

    def load(self, client: Client, some: Mapping[str, Json]) -> dict[str, Json]:
        found = {name: normalized(client.get(path("acl", "policy", row["ID"]))) for name, row in some.items()}
        for one in found.values():
            del one["ID"]
        return found

    def write(self, name: str, wanted: Json, there: Json | None) -> None:
        self.target.put(path("acl", "policy", *([there["ID"]] if there else [])), wanted)

    def delete(self, name: str, there: Json) -> None:
        self.target.put(path("acl", "policy", there["ID"]), method="DELETE")


def _links(row: Json) -> Json:
    """Return the normalized grants of a role or token. Policies and roles are linked by name, because their IDs
    differ.
    """
    found = {name: row.get(name) for name in ("Description", "ServiceIdentities", "NodeIdentities")}
    for name in ("Policies", "Roles"):
        found[name] = sorted(({"Name": link["Name"]} for link in row.get(name) or ()), key=str)
    found["TemplatedPolicies"] = sorted(map(templated_policy, row.get("TemplatedPolicies") or ()), key=str)
    return dict(normalized(found))


def templated_policy(link: Json) -> Json:
    name = link["TemplateName"]
    variables = _variables(name, link.get("TemplateVariables"))
    return dict(
        normalized({"TemplateName": name, "TemplateVariables": variables, "Datacenters": link.get("Datacenters")})
    )


def _variables(template: str, given: Json | None) -> Json:
    """Normalize a template's variables. Consul shows them in lower case, and ignores those of a nameless template."""
    return {} if template in NAMELESS else {key.capitalize(): one for key, one in (given or {}).items() if one}


class Roles(Resource[Json, Json]):
    name = "roles"
    is_linked = True

    def listed(self, client: Client) -> dict[str, Json]:
        return {row["Name"]: row for row in client.get(path("acl", "roles"))}

    def load(self, client: Client, some: Mapping[str, Json]) -> dict[str, Json]:
        return {name: _links(row) for name, row in some.items()}

    def write(self, name: str, wanted: Json, there: Json | None) -> None:
        self.target.put(path("acl", "role", *([there["ID"]] if there else [])), {"Name": name, **wanted})

    def delete(self, name: str, there: Json) -> None:
        self.target.put(path("acl", "role", there["ID"]), method="DELETE")


class Tokens(Resource[Json, Json]):
    """ACL tokens, by AccessorID. Each is copied with its secret."""

    name = "tokens"
    ttl_s_min = 1

    def listed(self, client: Client) -> dict[str, Json]:
        rows = client.get(path("acl", "tokens"))
        return {row["AccessorID"]: row for row in rows if not row.get("AuthMethod") and not row.get("Legacy")}

    def load(self, client: Client, some: Mapping[str, Json]) -> dict[str, Json]:
        return {
            name: {**_links(row), **normalized({"Name": row.get("Name")}), "Local": bool(row.get("Local"))}
            for name, row in some.items()
        }

    def write(self, name: str, wanted: Json, there: Json | None) -> None:
        if there:
            self.target.put(path("acl", "token", name), wanted)
            return
        shown = self.source.get(path("acl", "token", name))
        if shown["SecretID"] == HIDDEN:
            raise ApiError(403, "Consul hides its secret: the Consul token needs acl:write")
        body = {**wanted, "AccessorID": name, "SecretID": shown["SecretID"]}
        if ends := shown.get("ExpirationTime"):
            body["ExpirationTTL"] = f"{max(self.ttl_s_min, _seconds_until(ends))}s"
        self.target.put(path("acl", "token"), body)

    def delete(self, name: str, there: Json) -> None:
        self.target.put(path("acl", "token", name), method="DELETE")


class AuthMethods(Resource[Json, Json]):
    """Auth methods of the types that Rostra has, by name. Rostra hides client secrets, so only their presence is
    compared.
    """

    name = "auth methods"

    def listed(self, client: Client) -> dict[str, Json]:
        return {row["Name"]: row for row in client.get(path("acl", "auth-methods")) or () if row["Type"] in TYPES}

    def load(self, client: Client, some: Mapping[str, Json]) -> dict[str, Json]:
        found = {}
        for name in some:
            if row := client.find(path("acl", "auth-method", name)):
                config = (row.get("Config") or {}).items()
                hidden = {key: HIDDEN if one and key.lower() in SECRETS else one for key, one in config}
                found[name] = normalized(row) | {"Config": hidden}  # here, false and 0 are not the same as absent
        return found

    def write(self, name: str, wanted: Json, there: Json | None) -> None:
        config = self.source.get(path("acl", "auth-method", name)).get("Config") or {}
        if any(one == HIDDEN for key, one in config.items() if key.lower() in SECRETS):
            raise ApiError(403, "Consul hides its client secret: the Consul token needs acl:write")
        self.target.put(path("acl", "auth-method", *([name] if there else [])), {**wanted, "Config": config})

    def delete(self, name: str, there: Json) -> None:
        self.target.put(path("acl", "auth-method", name), method="DELETE")


class BindingRules(Resource[list[Json], list[Json]]):
    """Binding rules, grouped by auth method and by what they grant, because each cluster assigns its own rule IDs.

    If a rule's selector is narrowed in Consul, the rule therefore replaces the wider rule in Rostra instead of being
    added to it.
    """

    name = "binding rules"

    def listed(self, client: Client) -> dict[str, list[Json]]:
        methods = AuthMethods(self.source, self.target).listed(client)
        found: dict[str, list[Json]] = {}
        for row in client.get(path("acl", "binding-rules")) or ():
            if row["AuthMethod"] in methods:
                row["BindVars"] = _variables(row["BindName"], row.get("BindVars"))
                variables = "".join(f" {key}={one}" for key, one in sorted(row["BindVars"].items()))
                found.setdefault(f"{row['AuthMethod']}: {row['BindType']} {row['BindName']}{variables}", []).append(row)
        return found

    def load(self, client: Client, some: Mapping[str, list[Json]]) -> dict[str, list[Json]]:
        rules = {name: [normalized({**row, "ID": ""}) for row in rows] for name, rows in some.items()}
        return {name: sorted(rows, key=lambda row: json.dumps(row, sort_keys=True)) for name, rows in rules.items()}

    def write(self, name: str, wanted: list[Json], there: list[Json] | None) -> None:
        self.delete(name, (there or [])[len(wanted) :])
        for rule, old in zip_longest(wanted, (there or [])[: len(wanted)]):
            self.target.put(path("acl", "binding-rule", *([old["ID"]] if old else [])), rule)

    def delete(self, name: str, there: list[Json]) -> None:
        for row in there:
            self.target.put(path("acl", "binding-rule", row["ID"]), method="DELETE")


def _seconds_until(text: str) -> int:
    from datetime import UTC, datetime

    return int((datetime.fromisoformat(text) - datetime.now(UTC)).total_seconds())


# -- keys --------------------------------------------------------------------------------------------------------------


class Keys(Resource[None, tuple[int, str]]):
    """KV keys. Only one batch of values from each cluster is in memory at a time."""

    name = "keys"
    can_prune = True

    def __init__(self, source: Client, target: Client) -> None:
        super().__init__(source, target)
        self.locked: set[str] = set()

    def listed(self, client: Client) -> dict[str, None]:
        return dict.fromkeys(client.find("/v1/kv/", {"keys": ""}) or ())

    def load(self, client: Client, some: Mapping[str, None]) -> dict[str, tuple[int, str]]:
        operations = [{"KV": {"Verb": "get", "Key": key}} for key in some]
        try:
            answer = json.loads(client.put(path("txn"), operations).body)["Results"] if some else []
            rows = [one["KV"] for one in answer]
        except ApiError as e:
            if e.code != 409:
                raise
            # a key was deleted, or the batch is too large
            rows = [row for key in some for row in read_keys(client, key)]
        if client is self.source:
            self.locked |= {row["Key"] for row in rows if row.get("Session")}
        return {row["Key"]: (row["Flags"], row["Value"] or "") for row in rows}

    def write_all(self, wanted: Mapping[str, tuple[int, str]], there: Mapping[str, None]) -> dict[str, str]:
        failed: dict[str, str] = {}
        for keys in _batches(wanted):
            sets = [{"Verb": "set", "Key": key, "Flags": wanted[key][0], "Value": wanted[key][1]} for key in keys]
            try:
                self.target.put(path("txn"), [{"KV": one} for one in sets])
            except ApiError:  # write them singly to find which fail
                failed |= each(keys, lambda key: self.write(key, wanted[key], None))
        return failed

    def write(self, name: str, wanted: tuple[int, str], there: None) -> None:
        flags, value = wanted
        write_key(self.target, name, binascii.a2b_base64(value), flags)

    def delete(self, name: str, there: None) -> None:
        delete_keys(self.target, name)


def _batches(wanted: Mapping[str, tuple[int, str]]) -> Iterator[list[str]]:
    batch = list[str]()
    size = 0
    for key, (_, value) in wanted.items():
        if batch and size + len(value) > BATCH_BYTES:
            yield batch
            batch = []
            size = 0
        batch.append(key)
        size += len(value)
    if batch:
        yield batch


# -- nodes without an agent --------------------------------------------------------------------------------------------


class ExternalNodes(Resource[Json, Json]):
    """Nodes that are registered in the catalog without an agent, with their services and checks."""

    name = "external nodes"
    can_prune = True

    def __init__(self, source: Client, target: Client) -> None:
        super().__init__(source, target)
        self.with_agent: dict[Client, set[str]] = {}

    def listed(self, client: Client) -> dict[str, Json]:
        rows = client.get(path("health", "state", "any"))
        agents = self.with_agent[client] = {row["Node"].lower() for row in rows if row["CheckID"] == "serfHealth"}
        return {row["Node"]: row for row in client.get(path("catalog", "nodes")) if row["Node"].lower() not in agents}

    def load(self, client: Client, some: Mapping[str, Json]) -> dict[str, Json]:
        found = {}
        for name, node in some.items():
            found[name] = {
                "Node": normalized({key: value for key, value in node.items() if key != "Datacenter"}),
                "Services": {key: normalized(one) for key, one in services_on(client, name).items()},
                "Checks": {one["CheckID"]: normalized_check(one) for one in client.get(path("health", "node", name))},
            }
        return found

    def write(self, name: str, wanted: Json, there: Json | None) -> None:
        if name.lower() in self.with_agent[self.target]:
            raise ApiError(409, "a Rostra agent has this node name, and manages the node's registrations itself")
        self._register(name, wanted, there)

    def _register(self, name: str, wanted: Json, there: Json | None) -> None:
        """Write the differences of a node, so that no failed instance is passing in the target even for a moment."""
        present = self.load(self.target, {name: there})[name] if there else {"Node": {}, "Services": {}, "Checks": {}}
        node = wanted["Node"]["Node"]
        if unchecked := _unchecked_services(wanted) - _unchecked_services(present):
            self._confirm_unchecked(node, unchecked)
        register = path("catalog", "register")
        on_node = {"Node": node, "Datacenter": self.target.datacenter}
        if wanted["Node"] != present["Node"]:
            fields = {"NodeMeta" if key == "Meta" else key: one for key, one in wanted["Node"].items()}
            self.target.put(register, on_node | fields)
        checks = [one for key, one in wanted["Checks"].items() if present["Checks"].get(key) != one]
        for service_id, service in (("", None), *wanted["Services"].items()):
            its_checks = [one for one in checks if one.get("ServiceID", "") == service_id]
            if its_checks or present["Services"].get(service_id) != service:
                self.target.put(register, on_node | {"SkipNodeUpdate": True, "Service": service, "Checks": its_checks})
        for kind, field in (("Services", "ServiceID"), ("Checks", "CheckID")):
            for gone in present[kind].keys() - wanted[kind].keys():
                self.target.put(path("catalog", "deregister"), on_node | {field: gone})

    def _confirm_unchecked(self, node: str, service_ids: set[str]) -> None:
        """Raise ApiError unless these services have no checks in the source.

        Services and checks are read separately, so a service that came or went between those reads seems to have none.
        """
        before = services_on(self.source, node)
        checked = {one["ServiceID"] for one in self.source.get(path("health", "node", node))}
        after = services_on(self.source, node)
        if any(key in checked or key not in before or before[key] != after.get(key) for key in service_ids):
            raise ApiError(409, "its services changed while they were read; the next run copies them")

    def delete(self, name: str, there: Json) -> None:
        self.target.put(path("catalog", "deregister"), {"Node": name, "Datacenter": self.target.datacenter})


def services_on(client: Client, node: str) -> dict[str, Json]:
    return (client.get(path("catalog", "node", node)) or {}).get("Services") or {}


def _unchecked_services(node: Json) -> set[str]:
    return set(node["Services"]) - {one.get("ServiceID") for one in node["Checks"].values()}


def normalized_check(row: Json) -> Json:
    """Normalize a check, without the service name and tags that the catalog adds."""
    return {name: one for name, one in normalized(row).items() if name not in ("ServiceName", "ServiceTags")}


# -- intentions and queries --------------------------------------------------------------------------------------------


class _AllowsCalls(Resource[Json, Json]):
    """A resource whose objects must not be copied without the entries that protect their destination."""

    def require_protection(self, destination: str) -> None:
        """Raise ApiError if an entry that protects the destination in Consul cannot be copied."""
        for key in self._refused_entries:
            if key == GLOBAL or destination.lower() in ("*", key[1]):
                raise ApiError(
                    409, f"{'/'.join(key)} protects its destination, but is refused here; change it in Consul"
                )

    @cached_property
    def _refused_entries(self) -> list[EntryKey]:
        found = []
        for shown in (one for kind in (GLOBAL[0], "service-defaults") for one in _entries(self.source, kind) or ()):
            entry, faults = decode(shown)
            if shown.get("EnvoyExtensions") if faults else lost_protections(entry):
                found.append(key_of(shown))
        return found


class JwtRequirements(_AllowsCalls):
    """The `JWT` field of each service-intentions entry, by destination.

    This field is copied before the intentions, so that an intention never applies without its JWT requirement.
    """

    name = "JWT requirements"
    is_linked = True

    def listed(self, client: Client) -> dict[str, Json]:
        return {one["Name"]: one for one in _entries(client, INTENTIONS) or () if one.get("JWT") and _sources(one)}

    def load(self, client: Client, some: Mapping[str, Json]) -> dict[str, Json]:
        return {name: {"JWT": normalized(entry["JWT"])} for name, entry in some.items()}

    def write(self, name: str, wanted: Json, there: Json | None) -> None:
        entry = self.target.find(path("config", INTENTIONS, name))
        if entry is None:  # an entry cannot exist without sources
            self.require_protection(name)
            sources = _sources(self.source.get(path("config", INTENTIONS, name)))
            entry = {"Kind": INTENTIONS, "Name": name, "Sources": sources}
        _replace_entry(self.target, entry | wanted)

    def delete(self, name: str, there: Json) -> None:
        _replace_entry(self.target, {key: one for key, one in there.items() if key != "JWT"})


class IntentionsMeta(Resource[Json, Json]):
    """The `Meta` of each service-intentions entry, by destination. The entry exists once its intentions are copied."""

    name = "metadata of intentions"
    can_prune = True

    def listed(self, client: Client) -> dict[str, Json]:
        found = {one["Name"]: one for one in _entries(client, INTENTIONS) or () if one.get("Meta") and _sources(one)}
        other = self.target if client is self.source else self.source
        if found and _entries(other, INTENTIONS) is None:  # Consul before 1.9 has no such entries
            return {}
        return found

    def load(self, client: Client, some: Mapping[str, Json]) -> dict[str, Json]:
        return {name: {"Meta": entry["Meta"]} for name, entry in some.items()}

    def write(self, name: str, wanted: Json, there: Json | None) -> None:
        entry = self.target.find(path("config", INTENTIONS, name))
        if entry is None:
            raise ApiError(409, "none of its intentions was copied; copy them first")
        _replace_entry(self.target, entry | wanted)

    def delete(self, name: str, there: Json) -> None:
        _replace_entry(self.target, {key: one for key, one in there.items() if key != "Meta"})


def _replace_entry(target: Client, entry: Json) -> None:
    """Write a service-intentions entry, unless it has changed since it was read."""
    if target.put(path("config"), entry, {"cas": entry.get("ModifyIndex", 0)}).text != "true":
        raise ApiError(409, "its intentions were changed here meanwhile; run the command again")


def _sources(entry: Json) -> list[Json]:
    """Return the sources of a service-intentions entry that are services of this cluster."""
    local = [one for one in entry.get("Sources") or () if not one.get("Peer") and not one.get("SamenessGroup")]
    return [
        normalized({key: one.get(key) for key in ("Name", "Action", "Permissions", "Description")}) for one in local
    ]


def _is_foreign(intention: Json) -> bool:
    """Return whether an intention's source is in another cluster.

    A copy of such an intention would apply to the local service of the same name.
    """
    return bool(intention.get("SourcePeer") or intention.get("SourceSamenessGroup"))


class Intentions(_AllowsCalls):
    name = "intentions"
    can_prune = True

    def __init__(self, source: Client, target: Client) -> None:
        super().__init__(source, target)
        self._require_jwt: dict[Client, set[str]] = {}  # destinations

    def listed(self, client: Client) -> dict[str, Json]:
        self._require_jwt[client] = set(JwtRequirements(self.source, self.target).listed(client))
        rows = [row for row in read_list(client, "connect", "intentions") if not _is_foreign(row)]
        return {f"{row['SourceName']} => {row['DestinationName']}": row for row in rows}

    def load(self, client: Client, some: Mapping[str, Json]) -> dict[str, Json]:
        names = ("SourceName", "DestinationName", "Action", "Permissions", "Description", "Meta")
        return {key: normalized({name: row.get(name) for name in names}) for key, row in some.items()}

    def write(self, name: str, wanted: Json, there: Json | None) -> None:
        is_unprotected = wanted["DestinationName"] in self._require_jwt[self.source] - self._require_jwt[self.target]
        if is_unprotected and wanted.get("Action") != "deny":
            raise ApiError(409, "its destination requires a JWT in Consul but not here; copy that requirement first")
        if wanted.get("Action") != "deny":
            self.require_protection(wanted["DestinationName"])
        self.store(name, wanted, there)

    def store(self, name: str, wanted: Json, there: Json | None) -> None:
        self.target.put(path("connect", "intentions", "exact"), wanted, _pair(wanted))

    def delete(self, name: str, there: Json) -> None:
        self.target.put(path("connect", "intentions", "exact"), None, _pair(there), method="DELETE")


def _pair(row: Json) -> dict[str, str]:
    return {"source": row["SourceName"], "destination": row["DestinationName"]}


class ConfigEntries(Resource[Json, Json]):
    """Configuration entries, except intentions. They refer to each other, so they are written in one transaction."""

    name = "configuration entries"
    can_prune = is_linked = True
    batch = 100_000
    _kinds = ENTRY_KINDS

    def listed(self, client: Client) -> dict[str, Json]:
        """List a cluster's configuration entries. Call this for Consul first.

        Kinds that Consul's version lacks are then left out of Rostra's list too, so that -prune does not delete them.
        """
        by_kind = {kind: _entries(client, kind) for kind in self._kinds}
        self._kinds = [kind for kind, entries in by_kind.items() if entries is not None]
        return {title(one): one for entries in by_kind.values() for one in entries or ()}

    def load(self, client: Client, some: Mapping[str, Json]) -> dict[str, Json]:
        """Decode the entries. An invalid entry is kept unchanged, so that writing it reports its errors."""
        decoded = {name: decode(one) for name, one in some.items()}
        return {name: some[name] if faults else with_protocol_key(entry) for name, (entry, faults) in decoded.items()}

    def refusal(self, wanted: Json) -> str:
        entry, faults = decode(wanted)
        return "" if faults else "; ".join(one.refusal for one in lost_protections(entry))

    def write_all(self, wanted: Mapping[str, Json], there: Mapping[str, Json]) -> dict[str, str]:
        try:
            self.target.put(path("config", "apply"), {"Write": list(wanted.values())})
        except ApiError:
            in_order = sorted(wanted.items(), key=lambda pair: ENTRY_KINDS.index(pair[1]["Kind"]))
            return super().write_all(dict(in_order), there)
        return {}

    def write(self, name: str, wanted: Json, there: Json | None) -> None:
        self.target.put(path("config"), wanted)

    def delete(self, name: str, there: Json) -> None:
        self.target.put(path("config", there["Kind"], there["Name"]), method="DELETE")


def _entries(client: Client, kind: str) -> list[Json] | None:
    """Return the entries of a kind without the fields that a cluster adds, or None if the cluster lacks the kind."""
    try:
        rows = client.get(path("config", kind)) or ()
    except ApiError as e:
        if "invalid config entry kind" in e.text:
            return None
        raise
    unnamed = {"Name": KINDS[kind].only_name}  # Consul's mesh entry has no name
    return [unnamed | {key: one for key, one in row.items() if key not in ("Hash", "Status")} for row in rows]


def _valid_entries(client: Client, kinds: Iterable[str]) -> dict[EntryKey, Json]:
    decoded = (decode(one) for kind in kinds for one in _entries(client, kind) or ())
    return {key_of(entry): with_protocol_key(entry) for entry, faults in decoded if not faults}


class Queries(Resource[Json, Json]):
    """Prepared queries, by name, or by content if unnamed. Queries that are tied to a session are skipped."""

    name = "prepared queries"
    can_prune = True

    def listed(self, client: Client) -> dict[str, Json]:
        rows = [row for row in client.get(path("query")) or () if not row["Session"]]
        return {query_name(row): row for row in rows}

    def load(self, client: Client, some: Mapping[str, Json]) -> dict[str, Json]:
        return {name: _query(row) for name, row in some.items()}

    def write(self, name: str, wanted: Json, there: Json | None) -> None:
        token = self.listed(self.source)[name]["Token"] if wanted.get("Token") else ""
        if token == HIDDEN:
            raise ApiError(403, "Consul hides the query's token: the Consul token needs acl:write")
        body = {**wanted, "Token": token}
        if there:
            self.target.put(path("query", there["ID"]), body)
        else:
            self.target.put(path("query"), body, method="POST")

    def delete(self, name: str, there: Json) -> None:
        self.target.put(path("query", there["ID"]), method="DELETE")


def query_name(row: Json) -> str:
    return str(row["Name"] or json.dumps(_query(row), sort_keys=True))


def _query(row: Json) -> Json:
    """Normalize a prepared query. Its token may be hidden, so only the token's presence is compared."""
    return dict(normalized({**row, "ID": "", "Token": HIDDEN if row["Token"] else ""}))


# -- services of agents ------------------------------------------------------------------------------------------------


class AgentServices(ExternalNodes):
    """Services registered with agents. They are compared but not copied: `rostra migrate agent` moves them on each
    host.
    """

    name = "agents' services"
    can_prune = is_copied = False

    def listed(self, client: Client) -> dict[str, Json]:
        super().listed(client)  # fills `with_agent`
        found = {}
        for name in client.get(path("catalog", "services")):
            for row in client.get(path("health", "service", name)) if name != "consul" else ():
                if row["Node"]["Node"].lower() in self.with_agent[client] and not row["Service"].get("Kind"):
                    found[f"{row['Service']['ID']} on {row['Node']['Node']}"] = row
        return found

    def load(self, client: Client, some: Mapping[str, Json]) -> dict[str, Json]:
        order = ("passing", "warning", "critical")
        found = {}
        for name, row in some.items():
            service = normalized(
                {key: row["Service"].get(key) for key in ("Service", "Tags", "Meta", "Port", "Address")}
            )
            worst = max((order.index(check["Status"]) for check in row["Checks"]), default=0)
            found[name] = {**service, "Status": order[worst]}
        return found


#: In the order of writing: a token needs its policies, and an intention with permissions its service's protocol.
RESOURCES = (
    *(Policies, Roles, AuthMethods, BindingRules, Tokens, Keys, ExternalNodes),
    *(ConfigEntries, JwtRequirements, Intentions, IntentionsMeta, Queries, AgentServices),
)
#: Consul's kinds that Rostra lacks, or has with another meaning.
_OTHER_KINDS = ("sameness-group", "control-plane-request-limit", "rate-limit")


def left_behind(source: Client, target: Client, locked: set[str]) -> Iterator[str]:
    """Yield one line for each kind of data in Consul that cannot be migrated."""
    if may_miss(source):
        yield (
            "anything that the Consul token cannot read: lists omit it silently, so use a token with global-management"
        )
    there, here = ({row["Datacenter"] for row in client.get(path("catalog", "nodes"))} for client in (source, target))
    if there != here:
        both = f"{first_names(there)} in Consul, {first_names(here)} here"
        yield f"the datacenter's name: {both}; DNS names may contain it"
    if sessions := source.get(path("session", "list")):
        yield f"{len(sessions)} sessions: their owners must create new ones"
    if names := [row["Name"] or row["ID"] for row in source.get(path("query")) or () if row["Session"]]:
        yield f"{len(names)} prepared queries that end with a session: {first_names(names)}"
    if locked:
        yield f"{len(locked)} locks, whose keys were copied unlocked: {first_names(locked)}"
    entries = _valid_entries(source, ENTRY_KINDS)
    for entry in entries.values():
        yield from (f"{title(entry)}: {warning}" for warning in entry_warnings(entry, entries.get))
    yield from unsupported(source)
    if logins := sum(bool(row.get("AuthMethod")) for row in read_list(source, "acl", "tokens")):
        yield f"{logins} tokens of logins: their owners must log in again"
    yield from query_tokens(source)


def query_tokens(source: Client) -> Iterator[str]:
    """Yield a note if prepared queries rely on a token of their own."""
    if names := [row["Name"] or row["ID"] for row in source.get(path("query")) or () if row["Token"]]:
        yield (
            f"these prepared queries have a Token, and Rostra runs them with the caller's token: {first_names(names)}."
            " With ACLs, first let the callers' tokens and the DNS token read their services and nodes"
        )


def unsupported(source: Client) -> Iterator[str]:
    """Yield one line for each kind of object in Consul that Rostra cannot represent."""
    if others := [title(one) for kind in _OTHER_KINDS for one in read_list(source, "config", kind)]:
        yield f"{len(others)} configuration entries of kinds that Rostra cannot apply: {first_names(others)}"
    foreign = [row for row in read_list(source, "connect", "intentions") if _is_foreign(row)]
    if pairs := [f"{row['SourceName']} => {row['DestinationName']}" for row in foreign]:
        yield f"{len(pairs)} intentions whose source is in a peer or a sameness group: {first_names(pairs)}"
    methods = [one for one in read_list(source, "acl", "auth-methods") if one["Type"] not in TYPES]
    if names := [f"{one['Name']} ({one['Type']})" for one in methods]:
        yield f"{len(names)} auth methods with their binding rules; replace them with jwt methods: {first_names(names)}"
    if legacy := [row["AccessorID"] for row in read_list(source, "acl", "tokens") if row.get("Legacy")]:
        yield f"{len(legacy)} legacy tokens from before Consul 1.4: create new ones for {first_names(legacy)}"


def may_miss(source: Client) -> bool:
    """Return whether the Consul token might lack permission to read some objects.

    Consul silently omits such objects from its lists, so they would look as if they had been deleted.
    """
    try:
        links = source.get(path("acl", "token", "self")).get("Policies") or ()
    except ApiError as e:
        if e.code == 429 or e.code >= 500:
            raise
        return "ACL support disabled" not in e.text
    return all(link["Name"] != "global-management" for link in links)


def read_list(client: Client, *parts: str) -> list[Json]:
    """Return a list from the API, which is empty if this Consul lacks the feature. Raises ApiError otherwise."""
    try:
        return list(client.get(path(*parts)) or ())
    except ApiError as e:
        if not any(text in e.text for text in _LACKS_FEATURE):
            raise
        return []


def first_names(names: Iterable[str], most: int = 5) -> str:
    return some_of(sorted(names), most)


def check_sides(source: Client, target: Client) -> None:
    """Raise Failed unless the source is Consul and the target is Rostra.

    The two are easily confused, because CONSUL_HTTP_ADDR could point to either cluster.
    """
    version = path("agent", "version")
    if "Rostra" in (source.find(version) or {}):
        raise Failed(f"{source.address} is Rostra, not Consul: -from must be the address of a Consul agent")
    if "Rostra" not in (target.find(version) or {}):
        raise Failed(f"{target.address} is not Rostra: give Rostra's agent with -http-addr, and Consul's with -from")
