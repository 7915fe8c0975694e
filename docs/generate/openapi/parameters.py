"""The types of query parameters, and the meanings of placeholders, headers and statuses.

The meanings of query parameters are `MEANINGS` in `docs/generate/api_page.py`.
"""

from docs.generate.openapi.schemas import BOOLEAN, DURATION, STRING, UNSIGNED, UNSIGNED_64, Json, array_of, each
from rostra.wire.conventions.serving import MESH_SELECTIONS

#: A switch that is turned off by omitting it. Reads ignore its value, as in Consul.
PRESENT = {"type": "boolean", "const": True}


def _one_of(words: str) -> Json:
    return STRING | {"enum": words.split()}


TYPES = {
    **each(
        PRESENT,
        "cached consistent deleted keys logjson merge-central-config partial pretty prune raw recurse stale verify"
        " wan why",
    ),
    **each(
        BOOLEAN,
        "check-revocations connect create-token denied details draining enable expanded explain global live local"
        " local-only passing pem replace-existing-checks report",
    ),
    "flags": UNSIGNED_64,
    **each(UNSIGNED, "cas days index limit relay-factor size-mib version versions"),
    **each(DURATION | {"pattern": r"^([0-9]+(\.[0-9]+)?(ns|us|ms|s|m|h))+$"}, "max_stale wait"),
    **each(array_of(STRING), "node-meta tag"),
    **each(
        STRING,
        "accessor acquire actor address at authmethod by compile-dc cursor dc destination filter format hash host id"
        " keep kind loglevel method name near node note ns order outcome path peer policy proxy reason release"
        " resource role segment separator service servicename since site source source-type to token type until uses",
    ),
    "force": PRESENT,
    "mesh": _one_of(" ".join(MESH_SELECTIONS)),
    "step": _one_of("begin pause resume rollback finish"),
    "verb": _one_of("read list write"),
}
#: By path, the parameters that have another type there.
TYPES_AT = {
    "/v1/connect/intentions/match": {"by": _one_of("source destination"), "name": array_of(STRING)},
    "/v1/connect/ca/chain": {"force": array_of(STRING)},
    "/v1/connect/ca/configuration": {"force": array_of(STRING)},
    "/v1/connect/ca/rotation": {"force": array_of(STRING)},
    "/v1/event/fire/{name}": {"tag": STRING},
}
#: By path, the parameters without which every request fails.
REQUIRED_AT = {
    **{f"/v1/acl/{name}": "resource verb" for name in ("explain", "who-can")},
    "/v1/agent/maintenance": "enable",
    "/v1/agent/service/maintenance/{id}": "enable",
    **{f"/v1/connect/intentions/{name}": "source destination" for name in ("check", "exact", "explain")},
    **{f"/v1/rostra/{name}/intention": "source destination" for name in ("history", "purge")},
    **{f"/v1/rostra/rollback/{name}": "to" for name in ("config/{entry}", "kv/{key}", "policy/{policy}")},
    "/v1/rostra/rollback/intention": "source destination to",
    "/v1/operator/overrides/intention": "source destination",
    "/v1/internal/ui/service-topology/{service}": "kind",
    "/v1/connect/intentions/match": "by name",
}

PLACEHOLDERS = {
    "accessor": "AccessorID of a token",
    "address": "address of a node",
    "entry": "`KIND/NAME` of a configuration entry, or `KIND` for a list",
    "gateway": "name of a gateway service",
    "id": "ID of the object",
    "index": "Raft index of a write",
    "intention": "ID of an intention",
    "key": "a key or a prefix of keys; for `revoked-key`, the hash of a node's key",
    "kind": "kind of configuration entry",
    "name": "name of the object",
    "node": "name of a node",
    "policy": "name or ID of a policy",
    "query": "ID or name of a prepared query",
    "service": "name of a service",
    "session": "ID of a session",
    "state": "`passing`, `warning`, `critical` or `any`",
    "step": "name of a step of the migration",
}

REQUEST_HEADERS = {
    "Cache-Control": "with `cached`: `max-age=SECONDS` limits the age of the cached result",
    "traceparent": "W3C trace context, under which the write is traced",
}
#: Request headers that are no parameters: the token's, those that are refused, and those of the migration's copier.
OTHER_REQUEST_HEADERS = {
    *("X-Consul-Token", "X-Consul-Namespace", "X-Consul-Partition"),
    *("X-Rostra-Copied", "X-Rostra-Copied-ID", "X-Rostra-Copied-Method"),
}
#: The headers that any read which can block may have.
READ_HEADERS = {
    "X-Consul-Index": "the index of the result; pass it as `index` to wait for a change",
    "X-Consul-KnownLeader": "`false` if the responding server knows no leader",
    "X-Consul-LastContact": "milliseconds since that server heard from the leader",
    "X-Consul-Effective-Consistency": "the consistency mode that was used",
    "X-Consul-Query-Backend": "always `blocking-query`",
    "X-Consul-Results-Filtered-By-ACLs": "`true` if ACLs hid some results",
    "X-Consul-Translate-Addresses": "`true` if the agent translates the addresses of other datacenters",
    "X-Rostra-Anonymous": "the request had no token, so ACLs may have hidden results",
    "X-Rostra-Stale-Datacenters": "the unreachable datacenters whose last known results are shown",
}
CACHE_HEADERS = {"X-Cache": "with `cached`: `HIT` or `MISS`", "Age": "with `cached`: the age of a hit, in seconds"}
#: The headers that any response may have.
COMMON_HEADERS = {
    "X-Consul-Default-ACL-Policy": "`allow` or `deny`",
    "X-Rostra-Warning": "ignored parameters and fields, and other remarks about the request",
}
WRITE_HEADERS = {"X-Rostra-Replication-Warning": "the secondary datacenters that do not have this write yet"}
ERROR_HEADERS = {
    "X-Rostra-Outcome": "of a write: `refused`, `not-done` (safe to retry) or `unknown` (it may have been applied)",
    "Retry-After": "seconds to wait before a retry",
    "Location": "the path to request instead",
}
HEADERS = {
    **READ_HEADERS,
    **CACHE_HEADERS,
    **COMMON_HEADERS,
    **WRITE_HEADERS,
    **ERROR_HEADERS,
    "X-Consul-ContentHash": "the hash of the result; pass it as `hash` to wait for a change",
    "X-Consul-Reason": "the aggregated status, or why there is none",
    "X-Rostra-Datacenters": "with `dc=*`: the datacenters that are in the result",
    "X-Rostra-Default-Intention": "`allow` or `deny`, for calls that match no intention",
    "X-Rostra-Guarded": "`true` if the health guard shows a failing instance as passing",
    "X-Rostra-Missing-Datacenters": "the datacenters that could not be read",
    "X-Rostra-Node": "the name of the agent's node",
    "X-Rostra-Order": "a command for the built-in proxy",
    "X-Rostra-Removed-Links": "a JSON list that describes the links which were removed too",
    "X-Rostra-Rotation": "`begun` if the change rotates the mesh CA's root",
    "X-Rostra-Start-Index": "the index at which the agent started",
    "X-Rostra-Sync-Error": "why the change is not in the catalog yet",
    "X-Rostra-Synced": "`false` if the change is in effect on the agent, but not in the catalog yet",
    "X-Rostra-Token": "with `create-token`: `created` or `kept`, and the token's AccessorID",
    "X-Rostra-Warnings": "a JSON list of likely mistakes",
}

STATUSES = {
    301: "The path has an empty segment, `.` or `..`.",
    400: "The request is invalid.",
    401: "ACLs are disabled, or the token to log out does not exist.",
    403: "The token does not exist, or lacks a permission.",
    404: "The object does not exist. The body is plain text, or empty.",
    405: "With these placeholders, the path is that of a route with other methods.",
    408: "The request body did not arrive in time.",
    409: "The request conflicts with the current state.",
    410: "The history no longer has this state, or the route is one of the legacy ACLs.",
    413: "The request body or a value in it is too large.",
    429: "A rate limit is reached, or the servers are overloaded.",
    500: "There is no leader, or the request timed out. As in Consul, much invalid input also gets this status.",
    501: "This agent does not support the request.",
    503: "The agent is starting or stopping.",
}
