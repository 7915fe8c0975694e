"""ProxySnapshot: the whole configuration of one proxy, as an immutable value that validates itself.

The agent builds it from the catalog, the intentions and the CA (`agent/proxycfg/snapshots.py`) and serves it as JSON.
Each field's annotation gives its JSON key and its valid values. The keys are a wire format shared with agents and
proxies of other versions: an unknown key is ignored, so a new field needs a default. Every snapshot is validated on
construction, so its users need not check it again.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
from collections.abc import Callable, Iterable, Sized
from dataclasses import dataclass, field
from functools import cache
from typing import Annotated, Any, Final, NamedTuple, Self, get_type_hints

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
#: The host of a listener that is a Unix socket. No TCP socket can bind it, so an older proxy opens no port instead.
NO_HOST: Final = "ff00::"
#: The suffix of the TLS server name by which a caller requests a named port.
PORT_SUFFIX: Final = ".port.consul"
CONNECT_TIMEOUT_MS: Final = 5000
#: Maximum rows in one report of flows or records from a proxy to its agent.
REPORT_ROWS_MAX: Final = 200
CONNECT_TIMEOUT_MS_MAX: Final = 600_000


class SnapshotError(ValueError):
    """An invalid snapshot. The message names the field and its problem."""

    def __init__(self, problem: str, where: str = "") -> None:
        super().__init__(f"{where} {problem}" if where else problem)
        self.problem = problem
        self.where = where

    def within(self, outer: str) -> SnapshotError:
        """Return this error with the enclosing field `outer` prefixed to its path."""
        return SnapshotError(self.problem, f"{outer}.{self.where}" if self.where else outer)


# -- what a value may be ----------------------------------------------------------------------------------------------


class Scalar:
    """A validator for a JSON scalar.

    Every validator has two methods: `read` converts a JSON value to a field value, and `check` validates a field value.
    """

    def __init__(self, kind: type) -> None:
        self._kind = kind

    def read(self, value: object) -> object:
        return value

    def check(self, value: object) -> None:
        if type(value) is not self._kind:
            raise self._wrong_type(value)

    def _wrong_type(self, value: object) -> SnapshotError:
        return SnapshotError(f"must be of type {self._kind.__name__}, not {type(value).__name__}")


class Text(Scalar):
    """A validator for a string of limited length, which by default must not be empty."""

    def __init__(
        self, chars_max: int = NAME_CHARS_MAX, *, may_be_empty: bool = False, is_name: bool = False, begins: str = ""
    ) -> None:
        super().__init__(str)
        self._chars_max = chars_max
        self._may_be_empty = may_be_empty
        self._is_name = is_name
        self._begins = begins

    def check(self, value: object) -> None:
        if type(value) is not str:
            raise self._wrong_type(value)
        if not value and not self._may_be_empty:
            raise SnapshotError("is empty")
        if len(value) > self._chars_max:
            raise SnapshotError(f"has {len(value)} characters; the limit is {self._chars_max}")
        if self._is_name and not value.isprintable():
            raise SnapshotError("holds unprintable characters")
        if not value.startswith(self._begins):
            raise SnapshotError(f"must begin with {self._begins}")


class Whole(Scalar):
    """A validator for an integer in a range."""

    def __init__(self, low: int, high: int) -> None:
        super().__init__(int)
        self._low = low
        self._high = high

    def check(self, value: object) -> None:
        if type(value) is not int:
            raise self._wrong_type(value)
        if not self._low <= value <= self._high:
            raise SnapshotError(f"is {value}; it must be {self._low} to {self._high}")


class OneOf(Scalar):
    """A validator for one of a fixed set of strings."""

    def __init__(self, *words: str) -> None:
        super().__init__(str)
        self._words = words

    def check(self, value: object) -> None:
        if value not in self._words:
            raise SnapshotError(f"must be {' or '.join(map(repr, self._words))}, not {value!r}")


class Object:
    """A validator for a nested JSON object. The object's class, a subclass of `Part`, validates the fields."""

    def __init__(self, part: type[Part]) -> None:
        self._part = part

    def read(self, value: object) -> Part:
        if not isinstance(value, dict):
            raise SnapshotError(f"must be an object, not {type(value).__name__}")
        return self._part.read(value)

    def check(self, value: object) -> None:
        pass


class Many:
    """A validator for a JSON list of limited length, which is stored as a tuple."""

    def __init__(self, kind: Kind, count_max: int) -> None:
        self._kind = kind
        self._count_max = count_max

    def read(self, value: object) -> tuple[object, ...]:
        if not isinstance(value, list):
            raise SnapshotError(f"must be a list, not {type(value).__name__}")
        self._check_count(value)
        return self._each(value, self._kind.read)

    def check(self, value: Any) -> None:
        self._check_count(value)
        if not isinstance(self._kind, Object):
            self._each(value, self._kind.check)

    def _check_count(self, value: Sized) -> None:
        if len(value) > self._count_max:
            raise SnapshotError(f"has {len(value)} entries; the limit is {self._count_max}")

    def _each(self, items: Iterable[object], take: Callable[[object], object]) -> tuple[object, ...]:
        taken: list[object] = []
        try:
            for item in items:
                taken.append(take(item))
        except SnapshotError as error:
            raise error.within(str(len(taken))) from None
        return tuple(taken)


Kind = Scalar | Object | Many

NAME: Final = Text(is_name=True)
NOTE: Final = Text(may_be_empty=True)
PEM: Final = Text(PEM_CHARS_MAX)
TIME_MS: Final = Whole(0, 1 << 53)
TIMEOUT_MS: Final = Whole(1, CONNECT_TIMEOUT_MS_MAX)
COUNT: Final = Whole(0, 1 << 32)
MODE: Final = Whole(0, 0o777)


# -- the parts --------------------------------------------------------------------------------------------------------


class _Field(NamedTuple):
    name: str
    key: str
    kind: Kind
    is_required: bool


class Part:
    """Base class of the snapshot's JSON objects. Each field is annotated with its key and validator."""

    __slots__ = ()

    def __post_init__(self) -> None:
        key = ""
        try:
            for name, key, kind, _ in fields_of(type(self)):  # noqa: B007
                kind.check(getattr(self, name))
        except SnapshotError as error:
            raise error.within(key) from None

    @classmethod
    def read(cls, document: dict[str, object]) -> Self:
        """Parse and validate a JSON object written by any version. Raises SnapshotError."""
        values: dict[str, object] = {}
        for name, key, kind, is_required in fields_of(cls):
            value = document.get(key)
            if value is None:
                if is_required:
                    raise SnapshotError("is missing", key)
                continue
            try:
                values[name] = kind.read(value)
            except SnapshotError as error:
                raise error.within(key) from None
        return cls(**values)


def _fields_of(part: type) -> tuple[_Field, ...]:
    hints = get_type_hints(part, include_extras=True)
    return tuple(
        _Field(f.name, key, kind, f.default is dataclasses.MISSING)
        for f in dataclasses.fields(part)
        for key, kind in [hints[f.name].__metadata__]
    )


fields_of: Final[Callable[[type], tuple[_Field, ...]]] = cache(_fields_of)


def write(part: Part) -> dict[str, object]:
    """Convert one object of a snapshot to a dict for JSON, without converting nested objects.

    Pass this function as a JSON encoder's `default`, so that the encoder calls it for each nested object.
    """
    return {key: getattr(part, name) for name, key, _, _ in fields_of(type(part))}


@dataclass(frozen=True, slots=True)
class Address(Part):
    """A TCP address, or a Unix socket if `path` is set.

    In an address to listen on, port 0 means any free port, and `mode` gives the permissions of a Unix socket. In an
    address to dial, port 0 means that there is nothing to connect to.
    """

    host: Annotated[str, "Address", NAME]
    port: Annotated[int, "Port", Whole(0, 65535)]
    path: Annotated[str, "Path", NOTE] = ""
    mode: Annotated[int, "Mode", MODE] = 0

    def __str__(self) -> str:
        return self.path or host_port(self.host, self.port)


@dataclass(frozen=True, slots=True)
class NamedPort(Part):
    """A further port of the application, and the TLS server name by which callers ask for it."""

    server_name: Annotated[str, "ServerName", NAME]
    port: Annotated[int, "Port", Whole(1, 65535)]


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


@dataclass(frozen=True, slots=True)
class Leaf(Part):
    """The proxy's leaf certificate and private key. The key is left out of `repr`."""

    cert_pem: Annotated[str, "CertPEM", PEM]
    key_pem: Annotated[str, "KeyPEM", PEM] = field(repr=False)
    serial_number: Annotated[str, "SerialNumber", NOTE] = ""
    valid_after_ms: Annotated[int, "ValidAfterMs", TIME_MS] = 0
    valid_before_ms: Annotated[int, "ValidBeforeMs", TIME_MS] = 0


@dataclass(frozen=True, slots=True)
class TlsSettings(Part):
    """The `mesh` entry's restrictions on one direction, in OpenSSL's names: see mesh_tls.py."""

    min_version: Annotated[str, "MinVersion", OneOf("TLSv1_2", "TLSv1_3")] = "TLSv1_2"
    max_version: Annotated[str, "MaxVersion", OneOf("TLSv1_2", "TLSv1_3")] = "TLSv1_3"
    ciphers: Annotated[tuple[str, ...], "Ciphers", Many(NAME, 256)] = ()
    curve: Annotated[str, "Curve", NOTE] = ""


@dataclass(frozen=True, slots=True)
class Rule(Part):
    """One intention whose destination is this service or '*'.

    `acl/intention.py` decides which intention applies if several match. `destination` is "" if the agent is older than
    0.1.0.
    """

    source: Annotated[str, "Source", NAME]
    action: Annotated[str, "Action", OneOf("allow", "deny")]
    precedence: Annotated[int, "Precedence", Whole(0, 9)] = 0
    id: Annotated[str, "ID", NOTE] = ""
    destination: Annotated[str, "Destination", NOTE] = ""
    drain_ms: Annotated[int, "DrainMs", Whole(KEEP, 1 << 53)] = 0  # for open connections that it denies
    peer: Annotated[str, "Peer", NOTE] = ""  # set only in `ProxySnapshot.peer_intentions`
    is_local_deny: Annotated[bool, "LocalDeny", Scalar(bool)] = False

    @property
    def has_http_rules(self) -> bool:
        """Return False: an intention with HTTP rules is a plain deny for a proxy that cannot inspect requests."""
        return False


@dataclass(frozen=True, slots=True)
class Site(Part):
    """A linked site, named by its link. Its roots are trusted only for identities of its trust domain."""

    name: Annotated[str, "Name", NAME]
    trust_domain: Annotated[str, "TrustDomain", NAME]
    datacenter: Annotated[str, "Datacenter", NOTE]
    is_peer: Annotated[bool, "IsPeer", Scalar(bool)]  # False for a federated datacenter
    roots: Annotated[tuple[str, ...], "Roots", Many(PEM, ROOTS_MAX)]
    our_name_there: Annotated[str, "OurNameThere", NOTE] = ""
    intermediates: Annotated[tuple[str, ...], "Intermediates", Many(PEM, ROOTS_MAX)] = ()  # only for making anchors


@dataclass(frozen=True, slots=True)
class Endpoint(Part):
    """Another proxy's public listener. An endpoint with weight 0 is used only if no other endpoint is available."""

    address: Annotated[str, "Address", NAME]
    port: Annotated[int, "Port", Whole(1, 65535)]
    weight: Annotated[int, "Weight", Whole(0, WEIGHT_MAX)] = 1


@dataclass(frozen=True, slots=True)
class Balancing(Part):
    """The load balancing settings of an upstream.

    `policy` is "least_request", "random", "round_robin" or "source_hash". `choices` is the number of random endpoints
    that "least_request" compares.
    """

    policy: Annotated[str, "Policy", NAME] = "least_request"
    choices: Annotated[int, "Choices", Whole(1, 64)] = 2


@dataclass(frozen=True, slots=True)
class Ejection(Part):
    """Outlier detection settings.

    `failures` is the number of consecutive failures after which an endpoint is ejected. The first ejection lasts
    `first_ms` milliseconds. Each further ejection lasts that much longer, up to a limit.
    """

    failures: Annotated[int, "Failures", COUNT] = 5
    chance_percent: Annotated[int, "ChancePercent", Whole(0, 100)] = 100
    share_percent_max: Annotated[int, "SharePercentMax", Whole(0, 100)] = 10
    first_ms: Annotated[int, "FirstMs", TIME_MS] = 30_000


@dataclass(frozen=True, slots=True)
class Priority(Part):
    """One way to reach one failover target: its instances, or mesh gateways that route by `server_name`."""

    identity: Annotated[str, "Identity", Text(URI_CHARS_MAX, begins="spiffe://")]
    server_name: Annotated[str, "ServerName", NOTE]
    endpoints: Annotated[tuple[Endpoint, ...], "Endpoints", Many(Object(Endpoint), ENDPOINTS_MAX)] = ()
    connect_timeout_ms: Annotated[int, "ConnectTimeoutMs", TIMEOUT_MS] = CONNECT_TIMEOUT_MS
    site: Annotated[str, "Site", NOTE] = ""  # "": this one
    #: If the endpoints are mesh gateways: how many attempts the instances behind them may get. Otherwise 0.
    gateway_attempts: Annotated[int, "GatewayAttempts", COUNT] = 0


@dataclass(frozen=True, slots=True)
class Upstream(Part):
    """A service that the application reaches through a listener of this proxy.

    An upstream that can lead to other sites has `priorities`, which replace `identity`, `server_name` and `endpoints`.
    `endpoints` has only local instances, so an older proxy never dials another site.
    """

    name: Annotated[str, "Name", NAME]
    bind_address: Annotated[str, "BindAddress", NAME]
    bind_port: Annotated[int, "BindPort", Whole(0, 65535)]
    datacenter: Annotated[str, "Datacenter", NOTE]
    identity: Annotated[str, "Identity", Text(URI_CHARS_MAX, begins="spiffe://")]
    endpoints: Annotated[tuple[Endpoint, ...], "Endpoints", Many(Object(Endpoint), ENDPOINTS_MAX)] = ()
    connect_timeout_ms: Annotated[int, "ConnectTimeoutMs", TIMEOUT_MS] = CONNECT_TIMEOUT_MS
    server_name: Annotated[str, "ServerName", NOTE] = ""  # "": that of the service itself
    balancing: Annotated[Balancing | None, "Balancing", Object(Balancing)] = None
    ejection: Annotated[Ejection | None, "Ejection", Object(Ejection)] = None
    connections_max: Annotated[int, "ConnectionsMax", COUNT] = 0  # 0: no limit
    bind_path: Annotated[str, "BindPath", NOTE] = ""
    bind_mode: Annotated[int, "BindMode", MODE] = 0
    handover: Annotated[str, "Handover", NOTE] = ""  # while its listener moves to or from Envoy: see hot_restart.py
    priorities: Annotated[tuple[Priority, ...], "Priorities", Many(Object(Priority), PRIORITIES_MAX)] = ()
    problem: Annotated[str, "Problem", Text(URI_CHARS_MAX, may_be_empty=True)] = ""  # why a target cannot be reached
    #: The instances to which `CloseStaleConnections` closes open connections.
    stale: Annotated[tuple[Endpoint, ...], "Stale", Many(Object(Endpoint), ENDPOINTS_MAX)] = ()

    @property
    def bind(self) -> Address:
        return Address(self.bind_address, self.bind_port, self.bind_path, self.bind_mode)

    @property
    def key(self) -> tuple[str, str, Address]:
        """Return the identity of the upstream, which does not depend on its endpoints."""
        return (self.name, self.datacenter, self.bind)


@dataclass(frozen=True, slots=True)
class ProxySnapshot(Part):
    """A proxy's configuration. `public` is None for an outbound-only proxy, and `local` is None if it has no
    application.
    """

    proxy_id: Annotated[str, "ProxyID", NAME]
    service: Annotated[str, "Service", NAME]
    trust_domain: Annotated[str, "TrustDomain", NAME]
    datacenter: Annotated[str, "Datacenter", NOTE]
    leaf: Annotated[Leaf, "Leaf", Object(Leaf)]
    roots: Annotated[tuple[str, ...], "Roots", Many(PEM, ROOTS_MAX)]
    public: Annotated[Address | None, "Public", Object(Address)] = None
    local: Annotated[Address | None, "Local", Object(Address)] = None
    default_allow: Annotated[bool, "DefaultAllow", Scalar(bool)] = False
    intentions: Annotated[tuple[Rule, ...], "Intentions", Many(Object(Rule), INTENTIONS_MAX)] = ()
    upstreams: Annotated[tuple[Upstream, ...], "Upstreams", Many(Object(Upstream), UPSTREAMS_MAX)] = ()
    targets: Annotated[tuple[str, ...], "Targets", Many(NAME, TARGETS_MAX)] = ()  # see runtime/network/targets.py
    node: Annotated[str, "Node", NOTE] = ""
    inbound_connections_max: Annotated[int, "InboundConnectionsMax", COUNT] = 0  # 0: no limit
    local_connect_timeout_ms: Annotated[int, "LocalConnectTimeoutMs", TIMEOUT_MS] = CONNECT_TIMEOUT_MS
    requires_sni: Annotated[bool, "RequiresSNI", Scalar(bool)] = False
    counts_flows: Annotated[bool, "CountsFlows", Scalar(bool)] = False
    records_ppm: Annotated[int, "RecordsPPM", Whole(-1, 10**6)] = -1  # see flows.py
    #: Its token is refused. Such a snapshot has no listeners and denies all, and every open connection is closed.
    is_closed: Annotated[bool, "Closed", Scalar(bool)] = False
    ports: Annotated[tuple[NamedPort, ...], "Ports", Many(Object(NamedPort), PORTS_MAX)] = ()  # on the host of `local`
    public_handover: Annotated[str, "PublicHandover", NOTE] = ""  # as that of an upstream
    envoy_user_id: Annotated[int, "EnvoyUserID", COUNT] = 0  # set during a handover
    #: A proxy of an earlier release ignores the next four fields, and so refuses callers from other sites.
    sites: Annotated[tuple[Site, ...], "Sites", Many(Object(Site), SITES_MAX)] = ()
    #: The roots of `sites` with name constraints, for verifying callers: see runtime/tls/anchors.py.
    site_anchors: Annotated[tuple[str, ...], "SiteAnchors", Many(PEM, SITES_MAX * ROOTS_MAX)] = ()
    peer_intentions: Annotated[tuple[Rule, ...], "PeerIntentions", Many(Object(Rule), INTENTIONS_MAX)] = ()
    exported_to: Annotated[tuple[str, ...], "ExportedTo", Many(NAME, SITES_MAX)] = ()  # the names of peers
    #: The identities at other sites, in lower case, to which a local deny closes open connections.
    blocked: Annotated[tuple[str, ...], "Blocked", Many(Text(URI_CHARS_MAX), INTENTIONS_MAX)] = ()
    incoming_tls: Annotated[TlsSettings | None, "IncomingTLS", Object(TlsSettings)] = None
    outgoing_tls: Annotated[TlsSettings | None, "OutgoingTLS", Object(TlsSettings)] = None
    #: The upstream listeners whose open connections are closed, because they would bypass an Envoy extension.
    protected: Annotated[tuple[Address, ...], "Protected", Many(Object(Address), UPSTREAMS_MAX)] = ()
    #: Why every caller is denied, whatever the intentions say; or "".
    denial_cause: Annotated[str, "DenialCause", NOTE] = ""

    def __post_init__(self) -> None:
        Part.__post_init__(self)
        if not self.roots:
            raise SnapshotError("is empty: no peer could be trusted", "Roots")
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
        return json.dumps(self, default=write, separators=(",", ":")).encode()


def json_object(document: bytes | bytearray | str) -> dict[str, object]:
    try:
        value = json.loads(document)
    except (ValueError, RecursionError) as error:
        raise SnapshotError(f"not JSON: {error}") from None
    if not isinstance(value, dict):
        raise SnapshotError("not a JSON object")
    return value
