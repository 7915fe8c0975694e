"""The rows of the state's tables, as immutable named tuples. Queries return these.

On the wire and in snapshots a row is a msgpack array in field order, which agents read with `read_row`. So never
rename, move or remove a field. Add a new field at the end, give it a default, and annotate it with `Since(level)`
(`wire/feature_level.py`), so that it cannot be set until the cluster has reached that feature level. Maps in a row are
never changed in place. `create_index` and `modify_index` are the state machine's own indexes (X-Consul-Index), not Raft
log indexes.
"""

from collections.abc import Sequence
from typing import Annotated, Any, NamedTuple

from rostra.acl.intention_marks import is_local_deny
from rostra.wire.feature_level import FIRST_LEVEL, Since


class WireRow[R](tuple[Any, ...]):
    """A row after msgpack: a plain tuple of its fields, without their names. For annotations only, never instantiated.

    A peer of another version may send more or fewer fields. Use `read_row` to rebuild the named tuple.
    """


def wire_row[R: tuple[object, ...]](row: R, width: int | None = None) -> WireRow[R]:
    """Return the first `width` fields of `row` (all by default) as a plain tuple, for a command's result."""
    return row[:width]  # type: ignore[return-value]


def read_row[R: tuple[object, ...]](kind: type[R], fields: Sequence[Any]) -> R:
    """Rebuild a row that a server of any version sent. Unknown fields are dropped; missing ones get defaults.

    Raises TypeError if a field is missing that every version has.
    """
    try:
        return kind(*fields)
    except TypeError:
        return kind(*fields[: len(kind._fields)])  # type: ignore[attr-defined]


class NodeRow(NamedTuple):
    name: str
    id: str  # UUID or ""
    address: str
    datacenter: str
    tagged_addresses: dict[str, str] = {}
    meta: dict[str, str] = {}
    create_index: int = 0
    modify_index: int = 0
    locality: Annotated[dict[str, str], Since(4)] = {}  # "region" and "zone"


class ServiceRow(NamedTuple):
    node: str
    id: str
    name: str
    address: str = ""  # "" means the node's
    port: int = 0
    tags: tuple[str, ...] = ()
    meta: dict[str, str] = {}
    tagged_addresses: dict[str, dict[str, Any]] = {}  # name -> {"address": str, "port": int}
    weight_passing: int = 1
    weight_warning: int = 1
    enable_tag_override: bool = False
    kind: str = ""  # "", "connect-proxy", "mesh-gateway", ...
    proxy: dict[str, Any] | None = None  # snake_case keys as in Consul's HCL, see agent/definitions/definition.py
    native: bool = False  # Connect.Native
    create_index: int = 0
    modify_index: int = 0
    ports: Annotated[tuple[dict[str, Any], ...], Since(4)] = ()  # "name", "port", "default"; the default one is `port`
    socket_path: Annotated[str, Since(4)] = ""
    locality: Annotated[dict[str, str], Since(4)] = {}  # "region" and "zone"


class CheckRow(NamedTuple):
    node: str
    id: str
    name: str = ""
    status: str = "critical"  # passing | warning | critical
    notes: str = ""
    output: str = ""
    service_id: str = ""
    service_name: str = ""
    service_tags: tuple[str, ...] = ()
    type: str = ""  # http | tcp | ttl | script | alias | ""
    definition: dict[str, Any] = {}
    create_index: int = 0
    modify_index: int = 0


#: Keys of a check's `definition`, which every version stores and passes on. The agent sets FLAP_SCORE while the check
#: flaps. GUARDED occurs only in query results: the true status of a check that the health guard shows as passing.
FLAP_SCORE = "FlapScore"
GUARDED = "Guarded"
#: Beside GUARDED: the tags, in lower case, whose lookups also get the held instance. ANY_TAGS stands for all lookups.
GUARDED_TAGS = "GuardedTags"
ANY_TAGS = "ANY"
#: Top-level check field -> the key of `definition` that stores it.
BESIDE_DEFINITION = {"ExposedPort": "CheckExposedPort", "Interval": "CheckInterval", "Timeout": "CheckTimeout"}
NODE_MAINTENANCE = "_node_maintenance"
SERVICE_MAINTENANCE = "_service_maintenance:"
#: The ID prefix of the check in which an agent reports a proxy's problems. The proxy's ID follows.
PROXY_PROBLEM = "_envoy:"


def flap_score(definition: dict[str, object]) -> float | None:
    """Return the flap score in a check's definition, or None if the check is not flapping.

    Agents can store any value in a definition, so a score that is not a float is ignored.
    """
    score = definition.get(FLAP_SCORE)
    return score if type(score) is float else None


def guarded_status(definition: dict[str, object]) -> str | None:
    """Return the true status of a check that the health guard shows as passing, or None."""
    status = definition.get(GUARDED)
    return status if status in ("warning", "critical") else None


def is_maintenance(check_id: str) -> bool:
    return check_id == NODE_MAINTENANCE or check_id.startswith(SERVICE_MAINTENANCE)


class KVRow(NamedTuple):
    key: str
    value: bytes
    flags: int = 0
    lock_index: int = 0
    session: str = ""
    create_index: int = 0
    modify_index: int = 0


class SessionRow(NamedTuple):
    id: str
    node: str
    name: str = ""
    lock_delay_ms: int = 15000
    behavior: str = "release"  # release | delete
    ttl_ms: int = 0  # 0: no TTL
    node_checks: tuple[str, ...] = ("serfHealth",)
    service_checks: tuple[str, ...] = ()
    create_index: int = 0
    modify_index: int = 0

    # Optional trailing fields. A row has them only if it needs them, so that older versions can read the other rows.

    @property
    def checks(self) -> tuple[str, ...]:
        """Return the check IDs that the client gave in `Checks`, the session field of Consul before 1.7."""
        return self[10] if len(self) > 10 else ()  # type: ignore[misc]

    @property
    def ttl(self) -> str:
        """Return the TTL as the client spelled it, so that the API can show the same text.

        "" means that no text is stored, because formatting `ttl_ms` reproduces it.
        """
        return self[11] if len(self) > 10 else ""  # type: ignore[misc]

    @property
    def lock_delay_ns(self) -> int:
        """Return the lock delay in nanoseconds exactly as the client requested it, so that the API can show that value.

        It is stored only if it differs from `lock_delay_ms`, which is rounded and capped. -1 means that the two are the
        same.
        """
        return self[12] if len(self) > 10 else -1  # type: ignore[misc]


def session_row(*fields: Any) -> SessionRow:
    """Build a SessionRow from an array, with its optional trailing fields. Unknown fields are dropped."""
    return tuple.__new__(SessionRow, fields[:13]) if len(fields) > 12 else SessionRow(*fields[:10])


class IntentionRow(NamedTuple):
    source: str  # service name or "*"
    destination: str
    action: str  # allow | deny
    id: str = ""
    description: str = ""
    meta: dict[str, str] = {}
    precedence: int = 9
    created_at_ms: int = 0  # for display only
    updated_at_ms: int = 0
    create_index: int = 0
    modify_index: int = 0
    #: If either of these is set, `action` is "deny", so that older readers deny everything (acl/permission.py).
    permissions: Annotated[tuple[dict[str, Any], ...], Since(3)] = ()
    jwt: Annotated[dict[str, Any], Since(3)] = {}
    drain_ms: Annotated[int, Since(3)] = 0  # how long denied connections stay open; or acl.intention.KEEP

    @property
    def peer(self) -> str:
        """Return "", because intentions with a `Peer` are in another table (`server/state/mesh/peer_intention.py`)."""
        return ""

    @property
    def is_local_deny(self) -> bool:
        return is_local_deny(self.action, self.meta)

    @property
    def has_http_rules(self) -> bool:
        return bool(self.permissions or self.jwt)


class ConfigEntryRow(NamedTuple):
    entry: dict[str, Any]  # as mesh/entries.py decodes it
    create_index: int = 0
    modify_index: int = 0


class RootRow(NamedTuple):
    """A root certificate of the mesh CA. The private key lies in a table of its own that no query reads."""

    id: str  # hex SHA-1 fingerprint with colons, as Consul shows it
    name: str
    serial: int
    signing_key_id: str
    trust_domain: str  # "<cluster uuid>.consul"
    not_before_ms: int
    not_after_ms: int
    cert_pem: str
    intermediates_pem: tuple[str, ...] = ()
    active: bool = True
    key_type: str = "ec"
    key_bits: int = 256
    create_index: int = 0
    modify_index: int = 0


class MemberRow(NamedTuple):
    """A node that has joined the cluster. Its name is bound to the public key with which it first joined."""

    name: str
    node_id: str
    role: str  # server | client
    address: str  # advertised IP
    key_hash: str  # hex SHA-256 of the node key's SubjectPublicKeyInfo
    status: str = "alive"  # alive | failed | left
    serf_port: int = 8301
    rpc_port: int = 8300
    version: str = ""
    anchors: tuple[str, ...] = ()  # hashes of trust anchors that the node reported
    create_index: int = 0
    modify_index: int = 0
    voter: bool = False  # in the replicated member list of Raft
    issuer: Annotated[str, Since(3)] = ""  # hash of the CA that issued its certificate, if reported
    reconnect_timeout_ms: Annotated[int, Since(8)] = 0  # its `advertise_reconnect_timeout`; 0: the leader's setting
    absent_since_ms: Annotated[int, Since(8)] = 0  # on the absence clock (`departure.py`); 0: alive, or not counted
    session_failure_timeout_ms: Annotated[int, Since(10)] = 0  # its setting of that name; 0: the default


class ClusterRow(NamedTuple):
    """The cluster's identity, set at bootstrap. The cluster CA's private key is in the secrets table."""

    cluster_id: str
    datacenter: str
    ca_cert_pem: str = ""
    created_at_ms: int = 0
    create_index: int = 0
    modify_index: int = 0
    level: Annotated[int, Since(3)] = FIRST_LEVEL  # the current feature level: wire/feature_level.py


class CaRow(NamedTuple):
    """The mesh CA's trust domain, active root and configuration."""

    trust_domain: str = ""
    active_root_id: str = ""
    config: dict[str, object] = {}
    config_index: int = 0  # index of the state at which `config` changed
    create_index: int = 0
    modify_index: int = 0


class AutopilotRow(NamedTuple):
    """The autopilot configuration. Names and defaults are Consul's, except for `auto_admit_servers`."""

    cleanup_dead_servers: bool = True
    last_contact_threshold_ms: int = 200
    max_trailing_logs: int = 250
    min_quorum: int = 0
    server_stabilization_time_ms: int = 10_000
    auto_admit_servers: bool = False  # any node with `encrypt` may become a server, and so get all secrets
    create_index: int = 0
    modify_index: int = 0
