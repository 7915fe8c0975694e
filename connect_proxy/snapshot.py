"""ProxySnapshot: the whole configuration of one proxy, as an immutable value that validates itself.

The agent builds it from the catalog, the intentions and the CA (`agent/proxies/snapshots/proxy_configs.py`) and serves
it as JSON. Each field's annotation gives its valid values. Its JSON key is its name in PascalCase, unless `field` gives
another. The keys are a wire format shared with agents and proxies of other versions: an unknown key is ignored, so a
new field needs a default. Every snapshot is validated on construction, so its users need not check it again.
"""

import hashlib
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Annotated, Final, Literal, NamedTuple, Self, get_args

import msgspec
from msgspec import Meta, field

from rostra.acl.intention import KEEP
from rostra.wire.values.address import host_port, is_address

DOCUMENT_BYTES_MAX: Final = 8 << 20
NAME_CHARS_MAX: Final = 255
URI_CHARS_MAX: Final = 2048
PEM_CHARS_MAX: Final = 64 << 10
ROOTS_MAX: Final = 64
SITES_MAX: Final = 64
INTENTIONS_MAX: Final = 16384
UPSTREAMS_MAX: Final = 256
TARGETS_MAX: Final = 256
ENDPOINTS_MAX: Final = 4096
PORTS_MAX: Final = 64
PRIORITIES_MAX: Final = 64
WEIGHT_MAX: Final = 65535
SOCKET_MODE: Final = 0o600
#: The host of a listener that is a Unix socket. No TCP socket can bind it, so no port is opened by mistake.
NO_HOST: Final = "ff00::"
#: The suffix of the TLS server name by which a caller requests a named port.
PORT_SUFFIX: Final = ".port.consul"
CONNECT_TIMEOUT_MS: Final = 5000
#: Maximum rows in one report of flows or records from a proxy to its agent.
REPORT_ROWS_MAX: Final = 200
CONNECT_TIMEOUT_MS_MAX: Final = 600_000

Name = Annotated[str, Meta(min_length=1, max_length=NAME_CHARS_MAX)]  # `Part` also checks that it is printable
Note = Annotated[str, Meta(max_length=NAME_CHARS_MAX)]
Uri = Annotated[str, Meta(min_length=1, max_length=URI_CHARS_MAX)]
SpiffeId = Annotated[str, Meta(pattern="^spiffe://", max_length=URI_CHARS_MAX)]
Pem = Annotated[str, Meta(min_length=1, max_length=PEM_CHARS_MAX)]
Roots = Annotated[tuple[Pem, ...], Meta(max_length=ROOTS_MAX)]
Port = Annotated[int, Meta(ge=1, le=65535)]
PortOrZero = Annotated[int, Meta(ge=0, le=65535)]
TimeMs = Annotated[int, Meta(ge=0, le=1 << 53)]
TimeoutMs = Annotated[int, Meta(ge=1, le=CONNECT_TIMEOUT_MS_MAX)]
Count = Annotated[int, Meta(ge=0, le=1 << 32)]
Mode = Annotated[int, Meta(ge=0, le=0o777)]
Action = Literal["allow", "deny"]
TlsVersion = Literal["TLSv1_2", "TLSv1_3"]


class SnapshotError(ValueError):
    """An invalid snapshot. The message names the field and its problem."""


class Part(msgspec.Struct, frozen=True, rename="pascal"):
    """Base class of the snapshot's JSON objects."""

    def __post_init__(self) -> None:
        """Validate the fields, which msgspec itself does only when it decodes. Raises SnapshotError."""
        schema = _schema_of(type(self))
        try:
            msgspec.convert(self, schema.struct, from_attributes=True)
        except msgspec.ValidationError as error:
            raise SnapshotError(f"invalid {type(self).__name__}: {error}") from None
        for name in schema.name_fields:
            if not "".join(getattr(self, name)).isprintable():
                raise SnapshotError(f"invalid {type(self).__name__}: `{name}` has unprintable characters")

    @classmethod
    def read(cls, document: object) -> Self:
        """Validate and convert a JSON object of any version, in which null is an absent field. Raises SnapshotError."""
        with suppress(msgspec.ValidationError):
            return msgspec.convert(document, cls)
        try:
            return msgspec.convert(_without_nulls(document), cls)
        except (msgspec.ValidationError, RecursionError) as error:
            raise SnapshotError(str(error)) from None


class Address(Part, frozen=True):
    """A TCP address, or a Unix socket if `path` is set.

    In an address to listen on, port 0 means any free port, and `mode` gives the permissions of a Unix socket. In an
    address to dial, port 0 means that there is nothing to connect to.
    """

    host: Name = field(name="Address")
    port: PortOrZero
    path: Note = ""
    mode: Mode = 0

    def __str__(self) -> str:
        return self.path or host_port(self.host, self.port)


class NamedPort(Part, frozen=True):
    """A further port of the application, and the TLS server name by which callers ask for it."""

    server_name: Name
    port: Port


def can_be_server_name(name: str) -> bool:
    """Return whether a mesh gateway can route by this server name. It need not be a valid DNS name."""
    return len(name) <= 253 and all(name.split(".")) and all("!" <= char <= "~" for char in name)


def port_server_name(name: str) -> str:
    """Return the SNI for a named port. It contains a digest, as the port's name may not be a valid DNS label."""
    return "p" + hashlib.sha256(name.lower().encode()).hexdigest()[:32] + PORT_SUFFIX


def port_name_in(server_name: str) -> str:
    """Return the SNI of the named port with which `server_name` ends, or "". Labels before it are for mesh gateways."""
    is_port = server_name.endswith(PORT_SUFFIX)
    return server_name.removesuffix(PORT_SUFFIX).rpartition(".")[2] + PORT_SUFFIX if is_port else ""


class Leaf(Part, frozen=True):
    """The proxy's leaf certificate and private key. The key is left out of `repr`."""

    cert_pem: Pem = field(name="CertPEM")
    key_pem: Pem = field(name="KeyPEM")
    serial_number: Note = ""
    valid_after_ms: TimeMs = 0
    valid_before_ms: TimeMs = 0

    def __repr__(self) -> str:
        return f"Leaf(serial_number={self.serial_number!r}, valid_before_ms={self.valid_before_ms})"


class TlsSettings(Part, frozen=True):
    """The `mesh` entry's restrictions on one direction, in OpenSSL's names: see mesh_tls.py."""

    min_version: TlsVersion = "TLSv1_2"
    max_version: TlsVersion = "TLSv1_3"
    ciphers: Annotated[tuple[Name, ...], Meta(max_length=256)] = ()
    curve: Note = ""


class Rule(Part, frozen=True):
    """One intention whose destination is this service or '*'.

    `acl/intention.py` decides which intention applies if several match.
    """

    source: Name
    action: Action
    precedence: Annotated[int, Meta(ge=0, le=9)] = 0
    id: Note = field(name="ID", default="")
    destination: Note = ""
    drain_ms: Annotated[int, Meta(ge=KEEP, le=1 << 53)] = 0  # for open connections that it denies
    peer: Note = ""  # set only in `ProxySnapshot.peer_intentions`
    is_local_deny: bool = field(name="LocalDeny", default=False)

    @property
    def has_http_rules(self) -> bool:
        """Return False: an intention with HTTP rules is a plain deny for a proxy that cannot inspect requests."""
        return False


Rules = Annotated[tuple[Rule, ...], Meta(max_length=INTENTIONS_MAX)]


class Site(Part, frozen=True):
    """A linked site, named by its link. Its roots are trusted only for identities of its trust domain."""

    name: Name
    trust_domain: Name
    datacenter: Note
    is_peer: bool  # False for a federated datacenter
    roots: Roots
    our_name_there: Note = ""
    intermediates: Roots = ()  # only for making anchors


class Endpoint(Part, frozen=True):
    """Another proxy's public listener. An endpoint with weight 0 is used only if no other endpoint is available."""

    address: Name
    port: Port
    weight: Annotated[int, Meta(ge=0, le=WEIGHT_MAX)] = 1


Endpoints = Annotated[tuple[Endpoint, ...], Meta(max_length=ENDPOINTS_MAX)]


class Balancing(Part, frozen=True):
    """The load balancing settings of an upstream.

    `policy` is "least_request", "random", "round_robin" or "source_hash". `choices` is the number of random endpoints
    that "least_request" compares.
    """

    policy: Name = "least_request"
    choices: Annotated[int, Meta(ge=1, le=64)] = 2


class Ejection(Part, frozen=True):
    """Outlier detection settings.

    `failures` is the number of consecutive failures after which an endpoint is ejected. The first ejection lasts
    `first_ms` milliseconds. Each further ejection lasts that much longer, up to a limit.
    """

    failures: Count = 5
    chance_percent: Annotated[int, Meta(ge=0, le=100)] = 100
    share_percent_max: Annotated[int, Meta(ge=0, le=100)] = 10
    first_ms: TimeMs = 30_000


class Priority(Part, frozen=True):
    """One way to reach one failover target: its instances, or mesh gateways that route by `server_name`."""

    identity: SpiffeId
    server_name: Note
    endpoints: Endpoints = ()
    connect_timeout_ms: TimeoutMs = CONNECT_TIMEOUT_MS
    site: Note = ""  # "": this one
    #: If the endpoints are mesh gateways: how many attempts the instances behind them may get. Otherwise 0.
    gateway_attempts: Count = 0


class Upstream(Part, frozen=True):
    """A service that the application reaches through a listener of this proxy.

    An upstream that can lead to other sites has `priorities`, which replace `identity`, `server_name` and `endpoints`.
    `endpoints` has only local instances.
    """

    name: Name
    bind_address: Name
    bind_port: PortOrZero
    datacenter: Note
    identity: SpiffeId
    endpoints: Endpoints = ()
    connect_timeout_ms: TimeoutMs = CONNECT_TIMEOUT_MS
    server_name: Note = ""  # "": that of the service itself
    balancing: Balancing | None = None
    ejection: Ejection | None = None
    connections_max: Count = 0  # 0: no limit
    bind_path: Note = ""
    bind_mode: Mode = 0
    handover: Note = ""  # while its listener moves to or from Envoy: see hot_restart.py
    priorities: Annotated[tuple[Priority, ...], Meta(max_length=PRIORITIES_MAX)] = ()
    problem: Annotated[str, Meta(max_length=URI_CHARS_MAX)] = ""  # why a target cannot be reached
    #: The instances to which `CloseStaleConnections` closes open connections.
    stale: Endpoints = ()

    @property
    def bind(self) -> Address:
        return Address(self.bind_address, self.bind_port, self.bind_path, self.bind_mode)

    @property
    def key(self) -> tuple[str, str, Address]:
        """Return the identity of the upstream, which does not depend on its endpoints."""
        return (self.name, self.datacenter, self.bind)


class ProxySnapshot(Part, frozen=True):
    """A proxy's configuration. `public` is None for an outbound-only proxy, and `local` is None if it has no
    application.
    """

    proxy_id: Name = field(name="ProxyID")
    service: Name
    trust_domain: Name
    datacenter: Note
    leaf: Leaf
    roots: Roots
    public: Address | None = None
    local: Address | None = None
    default_allow: bool = False
    intentions: Rules = ()
    upstreams: Annotated[tuple[Upstream, ...], Meta(max_length=UPSTREAMS_MAX)] = ()
    targets: Annotated[tuple[Name, ...], Meta(max_length=TARGETS_MAX)] = ()  # see runtime/network/targets.py
    node: Note = ""
    inbound_connections_max: Count = 0  # 0: no limit
    local_connect_timeout_ms: TimeoutMs = CONNECT_TIMEOUT_MS
    requires_sni: bool = field(name="RequiresSNI", default=False)
    counts_flows: bool = False
    records_ppm: Annotated[int, Meta(ge=-1, le=10**6)] = field(name="RecordsPPM", default=-1)  # see flows.py
    #: Its token is refused. Such a snapshot has no listeners and denies all, and every open connection is closed.
    is_closed: bool = field(name="Closed", default=False)
    ports: Annotated[tuple[NamedPort, ...], Meta(max_length=PORTS_MAX)] = ()  # on the host of `local`
    public_handover: Note = ""  # as that of an upstream
    envoy_user_id: Count = field(name="EnvoyUserID", default=0)  # set during a handover
    sites: Annotated[tuple[Site, ...], Meta(max_length=SITES_MAX)] = ()
    #: The roots of `sites` with name constraints, for verifying callers: see runtime/tls/anchors.py.
    site_anchors: Annotated[tuple[Pem, ...], Meta(max_length=SITES_MAX * ROOTS_MAX)] = ()
    peer_intentions: Rules = ()
    exported_to: Annotated[tuple[Name, ...], Meta(max_length=SITES_MAX)] = ()  # the names of peers
    #: The identities at other sites, in lower case, to which a local deny closes open connections.
    blocked: Annotated[tuple[Uri, ...], Meta(max_length=INTENTIONS_MAX)] = ()
    incoming_tls: TlsSettings | None = field(name="IncomingTLS", default=None)
    outgoing_tls: TlsSettings | None = field(name="OutgoingTLS", default=None)
    #: The upstream listeners whose open connections are closed, because they would bypass an Envoy extension.
    protected: Annotated[tuple[Address, ...], Meta(max_length=UPSTREAMS_MAX)] = ()
    #: Why every caller is denied, whatever the intentions say; or "".
    denial_cause: Note = ""

    def __post_init__(self) -> None:
        Part.__post_init__(self)
        if not self.roots:
            raise SnapshotError("Roots is empty: no peer could be trusted")
        taken: dict[Address, str] = {}
        if self.public and self.public.port:
            taken[self.public] = "the public listener"
        for upstream in self.upstreams:
            other = taken.get(upstream.bind)
            if other and upstream.bind_port:
                raise SnapshotError(f"upstream {upstream.name!r} and {other} both bind {upstream.bind}")
            taken[upstream.bind] = f"upstream {upstream.name!r}"

    def dialed_names(self) -> set[str]:
        """Return the host names among the addresses of the application and the endpoints."""
        hosts = {self.local.host} if self.local else set()
        for upstream in self.upstreams:
            hosts.update(one.address for one in upstream.endpoints)
            hosts.update(one.address for priority in upstream.priorities for one in priority.endpoints)
        return {host for host in hosts if not is_address(host)}

    @classmethod
    def from_json(cls, document: bytes | bytearray | str) -> ProxySnapshot:
        """Parse and validate a snapshot. Raises SnapshotError, which names the invalid field."""
        if len(document) > DOCUMENT_BYTES_MAX:
            raise SnapshotError(f"the snapshot is larger than {DOCUMENT_BYTES_MAX} bytes")
        return cls.read(json_object(document))

    def to_json(self) -> bytes:
        """Encode the snapshot for `from_json`. The result contains the private key."""
        return msgspec.json.encode(self)


def json_object(document: bytes | bytearray | str) -> dict[str, object]:
    try:
        value = msgspec.json.decode(document)
    except (ValueError, RecursionError) as error:
        raise SnapshotError(f"not JSON: {error}") from None
    if not isinstance(value, dict):
        raise SnapshotError("not a JSON object")
    return value


class _Schema(NamedTuple):
    """The rules by which a subclass of `Part` is validated."""

    struct: type[msgspec.Struct]  # with the same fields, but without `__post_init__`
    name_fields: tuple[str, ...]  # the fields that hold a `Name`, or a tuple of them


def _make_schema(part: type[Part]) -> _Schema:
    types = {one.name: one.type for one in msgspec.structs.fields(part)}
    name_fields = tuple(name for name, kind in types.items() if _holds_names(kind))
    return _Schema(msgspec.defstruct(part.__name__, types.items()), name_fields)


_schema_of: Final[Callable[[type], _Schema]] = cache(_make_schema)


def _holds_names(annotation: object) -> bool:
    return annotation == Name or any(map(_holds_names, get_args(annotation)))


def _without_nulls(value: object) -> object:
    if isinstance(value, dict):
        return {key: _without_nulls(item) for key, item in value.items() if item is not None}
    if isinstance(value, list):
        return [_without_nulls(item) for item in value]
    return value
