"""Converts rows of the cluster state to the API's JSON objects, with Consul's field names and use of null.

The functions take rows as the tuples that the servers send. Empty values are written as Consul 1.8.7 writes them:
`null` for a node's maps and an instance's Meta, `{}` for those maps in `/v1/catalog/service`, and `[]` for tags.
Weights, Proxy and Connect are always present.
"""

import base64
import hashlib
from binascii import b2a_base64
from collections.abc import Awaitable, Callable, Hashable, Mapping
from datetime import UTC, datetime
from functools import lru_cache
from typing import Any

from rostra.agent.cluster.caching.row_set import JOIN_ROWS, Join, Rendering
from rostra.agent.cluster.interface import Key, Row
from rostra.agent.definitions.schema import api_name
from rostra.agent.views.row_filters import Rule, guarded, keep_by
from rostra.mesh.kinds.intentions import open_connections
from rostra.runtime import fast_json
from rostra.runtime.caches.sized_cache import sized_cache
from rostra.runtime.concurrency.slices import JOIN_BYTES, joined
from rostra.runtime.parsing.filter import Fields, Test
from rostra.server.state.engine.rows import (
    BESIDE_DEFINITION,
    FLAP_SCORE,
    GUARDED,
    GUARDED_TAGS,
    CheckRow,
    IntentionRow,
    KVRow,
    NodeRow,
    RootRow,
    ServiceRow,
    flap_score,
    guarded_status,
    read_row,
    session_row,
)
from rostra.wire.values.durations import format_duration

Json = dict[str, Any]

_NOT_OF_DEFINITION = frozenset((FLAP_SCORE, GUARDED, GUARDED_TAGS, *BESIDE_DEFINITION.values()))
#: Keys of user-defined data below these fields are never renamed.
_OPAQUE = frozenset({"config", "Config", "meta", "Meta"})


def node_json(row: Row) -> Json:
    n = read_row(NodeRow, row)
    return {
        "ID": n.id,
        "Node": n.name,
        "Address": n.address,
        "Datacenter": n.datacenter,
        "TaggedAddresses": n.tagged_addresses or None,
        "Meta": n.meta or None,
        "CreateIndex": n.create_index,
        "ModifyIndex": n.modify_index,
    } | ({"Locality": _locality_json(n.locality)} if n.locality else {})


def location_json(service: ServiceRow, prefix: str = "") -> Json:
    """Return the named ports, socket and locality of an instance, if it has them."""
    out: Json = {}
    if service.ports:
        out[prefix + "Ports"] = api_names(service.ports)
    if service.socket_path:
        out[prefix + "SocketPath"] = service.socket_path
    if service.locality:
        out[prefix + "Locality"] = _locality_json(service.locality)
    return out


def _locality_json(locality: dict[str, str]) -> Json:
    return {"Region": locality.get("region", ""), "Zone": locality.get("zone", "")}


def service_json(row: Row) -> Json:
    """Return an instance's JSON as in `health/service` and `catalog/node`."""
    s = read_row(ServiceRow, row)
    out: Json = {"Kind": s.kind} if s.kind else {}
    out |= {"ID": s.id, "Service": s.name, "Tags": s.tags, "Address": s.address}
    if s.tagged_addresses:
        out["TaggedAddresses"] = tagged_json(s.tagged_addresses)
    out |= {
        "Meta": s.meta or None,
        "Port": s.port,
        **location_json(s),
        "Weights": {"Passing": s.weight_passing, "Warning": s.weight_warning},
        "EnableTagOverride": s.enable_tag_override,
        "Proxy": proxy_json(s.proxy),
        "Connect": {"Native": True} if s.native else {},
        "CreateIndex": s.create_index,
        "ModifyIndex": s.modify_index,
    }
    return out


def catalog_service_json(node_row: Row, service_row: Row) -> Json:
    """Return an instance's JSON in the flat form of `catalog/service`."""
    n = read_row(NodeRow, node_row)
    s = read_row(ServiceRow, service_row)
    out: Json = {
        "ID": n.id,
        "Node": n.name,
        "Address": n.address,
        "Datacenter": n.datacenter,
        "TaggedAddresses": n.tagged_addresses or None,
        "NodeMeta": n.meta or None,
        "ServiceKind": s.kind,
        "ServiceID": s.id,
        "ServiceName": s.name,
        "ServiceTags": s.tags,
        "ServiceAddress": s.address,
    }
    if s.tagged_addresses:
        out["ServiceTaggedAddresses"] = tagged_json(s.tagged_addresses)
    out |= {
        "ServiceWeights": {"Passing": s.weight_passing, "Warning": s.weight_warning},
        "ServiceMeta": s.meta,
        "ServicePort": s.port,
        **location_json(s, "Service"),
        "ServiceEnableTagOverride": s.enable_tag_override,
        "ServiceProxy": proxy_json(s.proxy),
        "ServiceConnect": {"Native": True} if s.native else {},
        "CreateIndex": s.create_index,
        "ModifyIndex": s.modify_index,
    }
    return out


def check_json(row: Row) -> Json:
    c = read_row(CheckRow, row)
    shown = {
        "Node": c.node,
        "CheckID": c.id,
        "Name": c.name,
        "Status": c.status,
        "Notes": c.notes,
        "Output": c.output,
        "ServiceID": c.service_id,
        "ServiceName": c.service_name,
        "ServiceTags": c.service_tags,
        "Type": c.type,
        "ExposedPort": 0,
        "Definition": c.definition,
        "CreateIndex": c.create_index,
        "ModifyIndex": c.modify_index,
    }
    if c.definition:  # move Rostra's own entries out of Definition; each is shown only if set
        shown["Definition"] = {key: value for key, value in c.definition.items() if key not in _NOT_OF_DEFINITION}
        shown |= {name: c.definition[key] for name, key in BESIDE_DEFINITION.items() if key in c.definition}
        if "Interval" in shown or "Timeout" in shown:  # `consul_api.py` tells such checks by the order of their fields
            shown["Definition"] = shown.pop("Definition")
        marks = {"FlapScore": flap_score(c.definition), "GuardedStatus": guarded_status(c.definition)}
        shown |= {name: value for name, value in marks.items() if value}
    return shown


def instance_json(row: Row) -> Json:
    """Return the JSON of a `health.service` row: node, service and checks."""
    node, service, checks = row
    shown = {"Node": node_json(node), "Service": service_json(service), "Checks": [check_json(c) for c in checks]}
    return {**shown, "Guarded": True} if guarded(checks) else shown


def guard_header(body: bytes) -> dict[str, str]:
    """Return `X-Rostra-Guarded` if `body` lists a failing instance that the health guard still reports as passing."""
    return {"X-Rostra-Guarded": "true"} if _has_guarded(body) else {}


@lru_cache(4)  # blocking queries that wake together share one body, so search it only once
def _has_guarded(body: bytes) -> bool:
    return b'"Guarded":true' in body


def tagged_json(addresses: Mapping[str, Mapping[str, object]]) -> Json:
    return {
        name: {"Address": a.get("address", a.get("Address", "")), "Port": a.get("port", a.get("Port", 0))}
        for name, a in addresses.items()
    }


def proxy_json(proxy: dict[str, object] | None) -> Json:
    """Convert a stored snake_case proxy map to the API's names. Consul always shows MeshGateway and Expose."""
    if not proxy:
        return {"MeshGateway": {}, "Expose": {}}
    out: Json = api_names(proxy)
    for upstream in out.get("Upstreams") or ():
        for name, default in _UPSTREAM_DEFAULTS.items():
            upstream.setdefault(name, default() if callable(default) else default)
    out.setdefault("MeshGateway", {})
    out["Expose"] = _expose_json(out.get("Expose") or {})
    return out


def _expose_json(given: Json) -> Json:
    """Return the `Expose` object without its unset fields. Each path always has `ParsedFromCheck`."""
    out: Json = {"Checks": True} if given.get("Checks") else {}
    if given.get("Paths"):
        out["Paths"] = [
            {name: path[name] for name in _PATH_FIELDS if path.get(name)}
            | {"ParsedFromCheck": bool(path.get("ParsedFromCheck"))}
            for path in given["Paths"]
        ]
    return out


_PATH_FIELDS = ("ListenerPort", "Path", "LocalPathPort", "Protocol")


_UPSTREAM_DEFAULTS: dict[str, object] = {
    "DestinationType": "",
    "DestinationName": "",
    "Datacenter": "",
    "LocalBindPort": 0,
    "Config": None,
    "MeshGateway": dict,
}


def api_names(value: object) -> Any:
    """Convert map keys to CamelCase, except in user-defined maps."""
    if isinstance(value, dict):
        return {_api_name(k): (v if k in _OPAQUE else api_names(v)) for k, v in value.items()}
    return [api_names(v) for v in value] if isinstance(value, (list, tuple)) else value


@sized_cache(2 << 20)
def _api_name(key: str) -> str:
    return api_name(key) if key and (key[0].islower() or "_" in key) else key


def dump_kv(key: Key, row: Row) -> bytes:
    """Encode a KV entry directly, so that its possibly large value is copied only once."""
    kv = read_row(KVRow, row)
    value, quote = (b2a_base64(kv.value, newline=False), b'"') if kv.value else (b"null", b"")
    session = b',"Session":%s' % fast_json.dumps(kv.session) if kv.session else b""
    return b'{"LockIndex":%d,"Key":%s,"Flags":%d,"Value":%s%s%s%s,"CreateIndex":%d,"ModifyIndex":%d}' % (
        kv.lock_index,
        fast_json.dumps(kv.key),
        kv.flags,
        quote,
        value,
        quote,
        session,
        kv.create_index,
        kv.modify_index,
    )


def session_json(row: Row) -> Json:
    s = session_row(*row)
    shown = {
        "ID": s.id,
        "Name": s.name,
        "Node": s.node,
        "LockDelay": s.lock_delay_ms * 1_000_000 if s.lock_delay_ns < 0 else s.lock_delay_ns,
        "Behavior": s.behavior,
        "TTL": s.ttl or ttl_text(s.ttl_ms),
        "NodeChecks": s.node_checks,
        "ServiceChecks": [{"ID": c, "Namespace": ""} for c in s.service_checks] or None,
    }
    if s.checks:
        shown["Checks"] = s.checks
    return shown | {"CreateIndex": s.create_index, "ModifyIndex": s.modify_index}


def ttl_text(ms: int) -> str:
    """Format milliseconds as a duration string such as "15s". Return "" for 0."""
    if not ms:
        return ""
    return f"{ms // 1000}s" if ms % 1000 == 0 else format_duration(ms * 1_000_000)


def intention_json(row: Row) -> Json:
    i = read_row(IntentionRow, row)
    digest = hashlib.sha256(repr((i.source, i.destination, i.action, i.description, sorted(i.meta.items()))).encode())
    newer = {"Permissions": i.permissions, "JWT": i.jwt, "OpenConnections": open_connections(i.drain_ms)}
    if newer := {name: value for name, value in newer.items() if value}:
        digest.update(fast_json.dumps(newer))
    return {
        "ID": i.id,
        "Description": i.description,
        "SourceNS": "default",
        "SourceName": i.source,
        "DestinationNS": "default",
        "DestinationName": i.destination,
        "SourceType": "consul",
        "Action": "" if i.permissions or i.jwt else i.action,  # an older client must not read "allow" here
        **newer,
        "DefaultAddr": "",
        "DefaultPort": 0,
        "Meta": i.meta,
        "Precedence": i.precedence,
        "CreatedAt": rfc3339(i.created_at_ms),
        "UpdatedAt": rfc3339(i.updated_at_ms),
        "Hash": base64.b64encode(digest.digest()).decode(),
        "CreateIndex": i.create_index,
        "ModifyIndex": i.modify_index,
    }


def root_json(row: Row) -> Json:
    r = read_row(RootRow, row)
    return {
        "ID": r.id,
        "Name": r.name,
        "SerialNumber": r.serial,
        "SigningKeyID": r.signing_key_id,
        "ExternalTrustDomain": r.trust_domain.removesuffix(".consul"),
        "NotBefore": rfc3339(r.not_before_ms),
        "NotAfter": rfc3339(r.not_after_ms),
        "RootCert": r.cert_pem,
        "IntermediateCerts": r.intermediates_pem or None,
        "Active": r.active,
        "PrivateKeyType": r.key_type,
        "PrivateKeyBits": r.key_bits,
        "CreateIndex": r.create_index,
        "ModifyIndex": r.modify_index,
    }


def rfc3339(ms: int) -> str:
    at = datetime.fromtimestamp(ms / 1000, UTC)
    fraction = f".{ms % 1000:03d}".rstrip("0") if ms % 1000 else ""
    return at.strftime("%Y-%m-%dT%H:%M:%S") + fraction + "Z"


#: The key of a row that is not a list item, such as the node that precedes its services.
WHOLE_KEY = ("",)


# -- from rows to bodies -----------------------------------------------------------------------------------------------


class Shape:
    """One JSON format for the rows of a query.

    A row's encoding is cached until the row changes, and is shared by requests with different filters.

    - `show(key, row)`: converts a row to a plain object, which `?filter` examines.
    - `dump(key, object)`: encodes that object; the default is plain JSON. Empty bytes omit the row.
    - `fields`: the fields that `?filter=` can select; None if filters are not supported.
    - `named(key, row, object)`: returns the fields that identify the object in `?explain`; None if not supported.
    - `all`: the `Rendering` that includes every row.
    """

    def __init__(
        self,
        show: Callable[[Key, Row], object],
        *,
        dump: Callable[[Key, Any], bytes] | None = None,
        join: Join | None = None,
        fields: Fields | None = None,
        named: Callable[[Key, Row, Any], Json] | None = None,
    ) -> None:
        self.show = show
        self.fields = fields
        self.named = named
        self._join = join or _as_array_soon
        self.dump = dump or (lambda key, shown: fast_json.dumps(shown))
        self._encode = (
            (lambda key, row: dump(key, show(key, row))) if dump else lambda key, row: fast_json.dumps(show(key, row))
        )
        self.all = self.view()

    def view(
        self,
        *cache_key: Hashable,
        keep: Callable[[Key, Row], bool] | None = None,
        join: Join | None = None,
        rules: tuple[Rule, ...] = (),
    ) -> Rendering:
        """Return a `Rendering` (a recipe for a response body) that filters rows and encodes them in this format.

        The predicate `keep` selects the rows. If `keep` is None, `rules` select them.

        Renderings with an equal `cache_key` share their cached body, so the key must include every value that `keep`,
        `rules` and `join` depend on.
        """
        return Rendering(self, (self, *cache_key), self._encode, join or self._join, keep or keep_by(rules), rules)


def filtered(view: Rendering, expression: str, is_meant: Test) -> Rendering:
    """Return a copy of a `Rendering` (a recipe for a response body) that omits objects which do not match `?filter`.

    `expression` is the filter's text, and `is_meant` is its compiled predicate.
    """
    shape = view.shape
    show = shape.show
    dump: Callable[[Key, object], bytes] = shape.dump

    def encode(key: Key, row: Row) -> bytes:
        shown = show(key, row)
        if type(shown) is list:
            return dump(key, [one for one in shown if is_meant(one)])
        return dump(key, shown) if key == WHOLE_KEY or is_meant(shown) else b""

    return Rendering(None, (view.key, expression), encode, view.join, view.keep)


def member(name: object, shown: object) -> bytes:
    """Encode one member of a JSON object as `"name":value`. `as_object` joins such members."""
    return fast_json.dumps(name) + b":" + fast_json.dumps(shown)


def as_array(parts: list[bytes]) -> Awaitable[bytes]:
    """Join fragments into `[a,b,c]`."""
    return joined(parts, b",", b"[", b"]")


def _as_array_soon(parts: list[bytes]) -> bytes | Awaitable[bytes]:
    """Join fragments as `as_array` does, but return a small array at once."""
    is_small = len(parts) <= JOIN_ROWS and sum(map(len, parts)) <= JOIN_BYTES
    return b"[%b]" % b",".join(parts) if is_small else as_array(parts)


def as_object(parts: list[bytes]) -> Awaitable[bytes]:
    """Join `"name":value` fragments into a JSON object."""
    return joined(parts, b",", b"{", b"}")
