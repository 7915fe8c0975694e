"""The table of the agent's settings. Each field of `Config` declares its configuration keys, its flag and its help
text.

A setting with several keys lists them by precedence: specific before general, current before deprecated. The first key
in that list that is set, in any file, applies. A new setting also needs a row in the docs, which a test compares with
this table. Consul's keys that Rostra ignores are in `config/ignored.py`, each with its reason.
"""

# ruff: noqa: RUF009  (setting() returns a dataclass field)

from dataclasses import MISSING, dataclass, field, fields
from functools import partial
from typing import Any, NamedTuple

from rostra.agent.definitions.values import (
    DURATION,
    DURATIONS,
    HELD_LEVEL,
    KEY_PREFIXES,
    LOG_LEVEL,
    PORT,
    SECRET_BLOCKS,
    SECRET_KEY,
    SESSION_FAILURE_TIMEOUT,
    SWITCH,
    TEXT,
    TEXT_MAP,
    TEXTS,
    TOKEN,
    WHOLE,
    Kind,
    Secret,
    between,
    one_of,
    shaped,
)
from rostra.agent.settings.addresses import ADDRESS, ADDRESSES, HOSTS, LISTEN_ADDRESSES, advertised
from rostra.agent.settings.joins import RETRY_JOINS, START_JOINS, JoinSource
from rostra.agent.settings.tolerant import (
    ALLOWED_NETWORKS,
    COMMA_SEPARATED,
    ONE_OR_MORE,
    OPTIONAL_PORT,
    QUOTABLE_PORT,
    QUOTABLE_SWITCH,
    RATE,
    duration_up_to,
    empty_as,
    tolerant,
    tolerant_texts,
    whole_up_to,
)
from rostra.agent.settings.writers import Writer
from rostra.runtime.consul_version import ANNOUNCED, default_consul_api
from rostra.runtime.network.listeners import covering
from rostra.wire.conventions.lock_timing import SESSION_FAILURE_DEFAULT_S
from rostra.wire.conventions.reconnect_timeout import RECONNECT_TIMEOUT_MAX_S
from rostra.wire.feature_level import Hold

#: The default port on which Envoy connects to its agent.
GRPC_PORT = 8502
_TO_65535 = r"(?:[1-5]?\d{1,4}|6[0-4]\d{3}|65[0-4]\d\d|655[0-2]\d|6553[0-5])"
_FACILITIES = "KERN|USER|MAIL|DAEMON|AUTH|SYSLOG|LPR|NEWS|UUCP|CRON|AUTHPRIV|FTP|LOCAL[0-7]"
_TLS_VERSION = shaped(TEXT, r"|TLS_AUTO|TLSv1_[0-3]|tls1[0-3]", "TLSv1_2 or TLSv1_3")
_SINK = tolerant(
    shaped(TEXT, rf"|unix:///.+|(?:[\w.-]*|\[[0-9a-fA-F:]+\]):{_TO_65535}", "HOST:PORT or unix:///PATH"),
    "",
    "no metrics are sent there",
)
_METRICS_PREFIX = tolerant(shaped(TEXT, r"|[A-Za-z_][\w.-]*", "consul"), "consul", "the default applies")
_RECURSOR_STRATEGY = tolerant(one_of("sequential", "random"), "sequential", "the default applies")
_STALE_S_MAX = 87600 * 3600.0
_WAN_JOINS = tolerant(RETRY_JOINS, (), "it is ignored")
_FACILITY = tolerant(
    shaped(TEXT._replace(read=lambda value: TEXT.read(value).upper()), _FACILITIES, "LOCAL0 or DAEMON"),
    "LOCAL0",
    "the default applies",
)
_DOWN_POLICY = empty_as("extend-cache", one_of("extend-cache", "async-cache", "deny", "allow"))


class Definition(NamedTuple):
    """A service, check or watch definition from a configuration file, with validated keys in snake_case.

    `where` is its file:line:column.
    """

    value: dict[str, Any]
    where: str

    def __repr__(self) -> str:
        return f"Definition({self.value.get('name', '')!r}, {self.where!r})"  # the value may hold a token


class Setting(NamedTuple):
    kind: Kind
    keys: tuple[str, ...]  # by precedence
    flag: str
    help: str
    reloadable: bool  # a reload applies a new value, see agent/process/reload.py
    inherits: tuple[str, ...]  # keys of other settings that apply if none of `keys` is given, by precedence

    @property
    def name(self) -> str:
        """Return the name that operators use: the main key, or else the flag."""
        return self.keys[0] if self.keys else f"-{self.flag}"


def setting(
    default: object,
    kind: Kind,
    keys: str = "",
    flag: str = "",
    help: str = "",
    *,
    can_reload: bool = False,
    inherits: str = "",
) -> Any:
    """Declare a field of Config. `keys` are dotted configuration keys, separated by spaces."""
    metadata = {"setting": Setting(kind, tuple(keys.split()), flag, help, can_reload, tuple(inherits.split()))}
    if isinstance(default, dict):
        return field(default_factory=dict, metadata=metadata)
    return field(default=default, metadata=metadata)


#: Declares a setting that a reload applies without a restart.
reloadable = partial(setting, can_reload=True)


@dataclass(frozen=True, slots=True)
class Config:
    """The agent's effective configuration, with defaults filled in and addresses resolved. Times are in seconds."""

    # fmt: off
    # Identity and role
    dev: bool = setting(False, SWITCH, "", "dev",
        "Development mode: run one in-memory server on 127.0.0.1, open to every user of this host.")
    server: bool = setting(False, SWITCH, "server", "server", "Run a server on this node.")
    bootstrap: bool = setting(False, SWITCH, "bootstrap", "bootstrap",
        "Bootstrap a cluster with this node as its only server.")
    bootstrap_expect: int = setting(0, WHOLE, "bootstrap_expect", "bootstrap-expect",
        "Number of servers to wait for before bootstrapping a new cluster.")
    non_voting_server: bool = setting(False, SWITCH, "read_replica non_voting_server", "non-voting-server",
        "Run a read replica: a server that receives all data but never votes.")
    max_feature_level: int = setting(0, HELD_LEVEL, "max_feature_level", "max-feature-level",
        "Write nothing that a release of this feature level cannot read, so that an upgrade can be rolled back.")
    stop_on_divergence: bool = setting(True, SWITCH, "stop_on_divergence", "",
        "Stop this server if a quorum of the others contradicts its data. If false, it only reports that.")
    transfer_slow_leader: bool = setting(True, SWITCH, "transfer_slow_leader", "",
        "Transfer leadership if this server's disk is much slower than the others'. If false, it only reports that.")
    node_name: str = setting("", TEXT, "node_name", "node",
        "Name of this node, unique in the cluster. Default: the host name.")
    node_id: str = setting("", TEXT, "node_id", "node-id",
        "UUID of this node. Default: a random one, stored in the data directory.")
    node_meta: dict[str, str] = reloadable({}, TEXT_MAP, "node_meta", "node-meta",
        "Metadata of this node, as key:value. Repeatable.")
    datacenter: str = setting("dc1", TEXT, "datacenter", "datacenter", "Datacenter of this node.")
    primary_datacenter: str = setting("", TEXT, "primary_datacenter acl_datacenter", "",
        "Datacenter that owns ACLs and intentions. acl_datacenter also enables ACLs, unless acl.enabled is set.")
    domain: str = reloadable("consul", TEXT, "domain", "domain", "DNS domain.")
    alt_domain: str = reloadable("", TEXT, "alt_domain", "alt-domain", "Additional DNS domain.")
    data_dir: str = setting("", TEXT, "data_dir", "data-dir", "Directory for the state of this node.")
    disable_coordinates: bool = setting(False, SWITCH, "disable_coordinates", "",
        "Do not measure round-trip times. This node then sorts as far from every other node.")
    access_log_dir: str = reloadable("", TEXT, "access_log_dir", "",
        "Directory for access logs of the type file. Default: access-logs in the data directory.")
    pid_file: str = setting("", TEXT, "pid_file", "pid-file", "File to write the process ID to.")
    auto_reload: bool = reloadable(False, QUOTABLE_SWITCH, "auto_reload_config", "auto-reload-config",
        "Reload when a configuration file, certificate, key or CA file changes."
        " Turning off an access restriction, such as verify_incoming, needs a manual reload.")

    # Addresses and ports
    bind_addr: str = setting("0.0.0.0", ADDRESS, "bind_addr", "bind",
        "Address to listen on for cluster communication. Default: 0.0.0.0, or 127.0.0.1 with -dev.")
    advertise_addr: str = setting("", ADDRESS, "advertise_addr", "advertise",
        "Address that other nodes use to reach this one. Default: -bind, or this host's private address.")
    advertise_ipv4: str = setting("", advertised(4), "advertise_addr_ipv4", "",
        "The tagged address lan_ipv4, which DNS returns for A queries.")
    advertise_ipv6: str = setting("", advertised(6), "advertise_addr_ipv6", "",
        "The tagged address lan_ipv6, which DNS returns for AAAA queries.")
    advertise_wan: str = setting("", advertised(), "advertise_addr_wan", "advertise-wan",
        "Address that other datacenters use to reach this node: the tagged address wan. Default: -advertise.")
    advertise_wan_ipv4: str = setting("", advertised(4), "advertise_addr_wan_ipv4", "", "The tagged address wan_ipv4.")
    advertise_wan_ipv6: str = setting("", advertised(6), "advertise_addr_wan_ipv6", "", "The tagged address wan_ipv6.")
    tagged_addresses: dict[str, str] = setting({}, TEXT_MAP, "tagged_addresses", "",
        "Additional addresses of this node in the catalog, by name.")
    client_addrs: tuple[str, ...] = setting(("127.0.0.1",), ADDRESSES, "client_addr", "client",
        "Addresses to listen on for HTTP, HTTPS, gRPC and DNS, separated by spaces.")
    unix_user: str = setting("", TEXT, "unix_sockets.user", "",
        "Owner of the Unix sockets for HTTP: a user name or ID.")
    unix_group: str = setting("", TEXT, "unix_sockets.group", "", "Group of the Unix sockets for HTTP.")
    unix_mode: str = setting("0660", TEXT, "unix_sockets.mode", "", "File mode of the Unix sockets for HTTP, in octal.")
    http_addrs: tuple[str, ...] = setting((), ADDRESSES, "addresses.http", "",
        "Addresses for HTTP instead of client_addr; unix:///path for a socket.")
    dns_addrs: tuple[str, ...] = setting((), ADDRESSES, "addresses.dns", "",
        "Addresses for DNS instead of client_addr.")
    http_port: int = setting(8500, PORT, "ports.http", "http-port",
        "HTTP API port. -1 disables HTTP, and 0 picks a free port.")
    https_port: int = setting(-1, OPTIONAL_PORT, "ports.https", "https-port",
        "HTTPS API port. Uses the node's own certificate unless another is configured;"
        " -dev needs a configured one. Default: disabled.")
    https_addrs: tuple[str, ...] = setting((), LISTEN_ADDRESSES, "addresses.https", "",
        "Addresses for HTTPS instead of client_addr.")
    grpc_port: int = setting(-1, OPTIONAL_PORT, "ports.grpc", "grpc-port",
        "gRPC port, needed only for manually started Envoys. Default: disabled, or 8502 with -dev.")
    grpc_tls_port: int = setting(-1, OPTIONAL_PORT, "ports.grpc_tls", "grpc-tls-port",
        "gRPC port with TLS as configured by tls.grpc, usually 8503. Default: disabled.")
    grpc_addrs: tuple[str, ...] = setting((), LISTEN_ADDRESSES, "addresses.grpc", "",
        "Addresses for gRPC instead of client_addr; unix:///path for a socket.")
    grpc_tls_addrs: tuple[str, ...] = setting((), LISTEN_ADDRESSES, "addresses.grpc_tls", "",
        "Addresses for gRPC with TLS instead of client_addr.")
    dns_port: int = setting(8600, PORT, "ports.dns", "dns-port", "DNS port. -1 disables DNS, and 0 picks a free port.")
    server_port: int = setting(8300, PORT, "ports.server", "server-port", "Port for server RPC and Raft.")
    join_port: int = setting(8301, PORT, "ports.serf_lan", "serf-lan-port",
        "Port on which agents accept health probes and joins. -dev does not listen on it.")
    join_addr: str = setting("", ADDRESS, "serf_lan", "serf-lan-bind",
        "Address to bind -serf-lan-port to. Default: -bind.")
    node_networks: tuple[str, ...] = setting((), ONE_OR_MORE, "serf_lan_allowed_cidrs", "serf-lan-allowed-cidrs",
        "Networks (CIDR) from which other nodes may connect to the join port and the server port. Repeatable.")
    wan_networks: tuple[str, ...] = setting((), ALLOWED_NETWORKS, "serf_wan_allowed_cidrs", "serf-wan-allowed-cidrs",
        "Networks (CIDR) from which servers of other datacenters may connect to the server port. Repeatable.")
    sidecar_min_port: int = setting(21000, PORT, "ports.sidecar_min_port", "",
        "Lowest port that is assigned to sidecars.")
    sidecar_max_port: int = setting(21255, PORT, "ports.sidecar_max_port", "",
        "Highest port that is assigned to sidecars.")
    expose_min_port: int = setting(21500, QUOTABLE_PORT, "ports.expose_min_port", "",
        "Lowest port for exposed checks.")
    expose_max_port: int = setting(21755, QUOTABLE_PORT, "ports.expose_max_port", "",
        "Highest port for exposed checks.")

    # TLS of the HTTPS port and the gRPC port
    https_cert_file: str = reloadable("", TEXT, "tls.https.cert_file tls.defaults.cert_file cert_file", "",
        "Certificate for HTTPS, as PEM, followed by its intermediates.")
    https_key_file: str = reloadable("", TEXT, "tls.https.key_file tls.defaults.key_file key_file", "",
        "Private key of the HTTPS certificate.")
    https_ca_file: str = reloadable("", TEXT, "tls.https.ca_file tls.defaults.ca_file ca_file", "",
        "CA certificates that client certificates are verified against.")
    https_ca_path: str = reloadable("", TEXT, "tls.https.ca_path tls.defaults.ca_path ca_path", "",
        "Directory of CA certificates, used if there is no ca_file.")
    https_verify: bool = reloadable(False, SWITCH,
        "tls.https.verify_incoming verify_incoming_https tls.defaults.verify_incoming verify_incoming", "",
        "Require a client certificate signed by one of the configured CAs.")
    tls_min_version: str = reloadable("TLSv1_2", _TLS_VERSION,
        "tls.https.tls_min_version tls.defaults.tls_min_version tls_min_version", "",
        "Minimum TLS version: TLSv1_2 or TLSv1_3. Older versions are always refused.")
    https_ciphers: str = reloadable("", COMMA_SEPARATED,
        "tls.https.tls_cipher_suites tls.defaults.tls_cipher_suites tls_cipher_suites", "",
        "Cipher suites allowed with TLS 1.2: IANA names, separated by commas.")
    https_handshake_s: float = setting(10.0, duration_up_to(3600, 10), "limits.https_handshake_timeout", "",
        "How long a TLS handshake on the HTTPS port may take.")
    # gRPC falls back on the certificate and version of tls.https.
    grpc_cert_file: str = reloadable("", TEXT, "tls.grpc.cert_file", "", "Certificate for ports.grpc_tls.",
        inherits="tls.defaults.cert_file cert_file tls.https.cert_file")
    grpc_key_file: str = reloadable("", TEXT, "tls.grpc.key_file", "", "Private key of the gRPC certificate.",
        inherits="tls.defaults.key_file key_file tls.https.key_file")
    grpc_ca_file: str = reloadable("", TEXT, "tls.grpc.ca_file", "",
        "CA certificates that gRPC clients are verified against.",
        inherits="tls.defaults.ca_file ca_file")
    grpc_ca_path: str = reloadable("", TEXT, "tls.grpc.ca_path", "", "Directory of CA certificates for gRPC.",
        inherits="tls.defaults.ca_path ca_path")
    grpc_verify: bool = reloadable(False, QUOTABLE_SWITCH, "tls.grpc.verify_incoming", "",
        "Require a client certificate for gRPC. As in Consul, the top-level verify_incoming does not apply.",
        inherits="tls.defaults.verify_incoming")
    grpc_min_version: str = reloadable("TLSv1_2", _TLS_VERSION, "tls.grpc.tls_min_version", "",
        "Minimum TLS version for gRPC.",
        inherits="tls.defaults.tls_min_version tls_min_version tls.https.tls_min_version")
    grpc_ciphers: str = reloadable("", COMMA_SEPARATED, "tls.grpc.tls_cipher_suites", "",
        "Cipher suites for gRPC with TLS 1.2.",
        inherits="tls.defaults.tls_cipher_suites tls_cipher_suites")
    auto_encrypt: bool = setting(False, QUOTABLE_SWITCH, "auto_encrypt.tls", "",
        "On a client: TLS ports without cert_file serve a certificate from the mesh CA.")
    auto_encrypt_dns_san: tuple[str, ...] = setting((), ONE_OR_MORE, "auto_encrypt.dns_san", "",
        "Additional DNS names for the auto_encrypt certificate.")
    auto_encrypt_ip_san: tuple[str, ...] = setting((), ONE_OR_MORE, "auto_encrypt.ip_san", "",
        "Additional IP addresses for the auto_encrypt certificate.")
    allow_auto_encrypt: bool = setting(False, QUOTABLE_SWITCH, "auto_encrypt.allow_tls", "",
        "On a server: sign auto_encrypt certificates.")
    check_tls: bool = reloadable(False, QUOTABLE_SWITCH, "enable_agent_tls_for_checks", "",
        "Health checks present the tls.internal_rpc certificate, and also trust its CAs.")
    rpc_verify: bool = setting(False, QUOTABLE_SWITCH, "tls.internal_rpc.verify_incoming verify_incoming_rpc", "",
        "On a server: a node that enrolls with encrypt also needs a certificate of the tls.internal_rpc CAs.",
        inherits="tls.defaults.verify_incoming verify_incoming")
    check_cert_file: str = reloadable("", TEXT, "tls.internal_rpc.cert_file", "",
        "Client certificate of health checks, and for enrollment at servers with verify_incoming_rpc.",
        inherits="tls.defaults.cert_file cert_file")
    check_key_file: str = reloadable("", TEXT, "tls.internal_rpc.key_file", "", "Private key of that certificate.",
        inherits="tls.defaults.key_file key_file")
    check_ca_file: str = reloadable("", TEXT, "tls.internal_rpc.ca_file", "", "CA certificates that checks trust.",
        inherits="tls.defaults.ca_file ca_file")
    check_ca_path: str = reloadable("", TEXT, "tls.internal_rpc.ca_path", "", "Directory of CAs that checks trust.",
        inherits="tls.defaults.ca_path ca_path")

    # Joining
    retry_join: tuple[str, ...] = reloadable((), RETRY_JOINS, "retry_join", "retry-join",
        "Server to join, retried until it works: HOST, HOST:PORT, exec=PROGRAM or provider=CLOUD. Repeatable.")
    start_join: tuple[str, ...] = setting((), START_JOINS, "start_join", "join",
        "Like -retry-join, for addresses only. The agent exits if none responds at startup. Repeatable.")
    retry_interval_s: float = setting(30.0, DURATION, "retry_interval", "retry-interval",
        "Time between log messages about a failing join. The agent retries every few seconds.")
    retry_max: int = setting(0, WHOLE, "retry_max", "retry-max",
        "Number of retry intervals without a server before a client agent exits. Default: 0, which retries forever.")
    encrypt: Secret = setting(Secret(), SECRET_KEY, "encrypt", "encrypt",
        "The cluster secret, as printed by 'rostra keygen'.")
    join_token: Secret = setting(Secret(), TOKEN, "join_token", "",
        "Token from 'rostra join-token create' that admits this node at its first start.")
    raft_multiplier: int = setting(1, between(1, 10), "performance.raft_multiplier", "",
        "Scales the election timeouts.")

    # Other datacenters
    retry_join_wan: tuple[str, ...] = setting((), _WAN_JOINS, "retry_join_wan", "retry-join-wan",
        "On a server: a server of another datacenter to link with, in any form of -retry-join. Repeatable.")
    start_join_wan: tuple[str, ...] = setting((), tolerant(START_JOINS, (), "it is ignored"),
        "start_join_wan", "join-wan",
        "Like -retry-join-wan, for addresses only. The agent keeps running if none responds. Repeatable.")
    primary_gateways: tuple[str, ...] = setting((), _WAN_JOINS, "primary_gateways", "primary-gateway",
        "On a server: HOST:PORT of a mesh gateway of the primary. It is added to -retry-join-wan. Repeatable.")
    links_through_gateways: bool = setting(False, QUOTABLE_SWITCH, "connect.enable_mesh_gateway_wan_federation", "",
        "On a server: links to other datacenters use only mesh gateways, instead of trying the servers first.")
    retry_interval_wan_s: float = setting(30.0, duration_up_to(86_400, 30), "retry_interval_wan", "retry-interval-wan",
        "Longest time between attempts to link with other datacenters.")
    wan_port: int = setting(8302, OPTIONAL_PORT, "ports.serf_wan", "serf-wan-port",
        "In an address of another datacenter, this port stands for ports.server."
        " Only -dev listens on it, and only if it is not 8302.")
    link_token: Secret = reloadable(Secret(), TOKEN, "link_token", "",
        "On a server: tokens from 'rostra link create' to establish links with, separated by commas.")
    translate_wan_addrs: bool = reloadable(False, QUOTABLE_SWITCH, "translate_wan_addrs", "",
        "Return the tagged address wan for the nodes and services of other datacenters.")

    # Autopilot. A leader writes these if the cluster has no autopilot configuration yet.
    autopilot_cleanup: bool = setting(True, QUOTABLE_SWITCH, "autopilot.cleanup_dead_servers", "",
        "Remove failed servers.")
    autopilot_min_quorum: int = setting(0, whole_up_to(1 << 31), "autopilot.min_quorum", "",
        "Do not remove a failed server if fewer voters than this would remain.")
    autopilot_contact_s: float = setting(0.2, duration_up_to(86_400, 0.2), "autopilot.last_contact_threshold", "",
        "How long a healthy server may be without contact with the leader.")
    autopilot_trailing: int = setting(250, whole_up_to(1 << 31), "autopilot.max_trailing_logs", "",
        "How many Raft log entries a healthy server may lag behind.")
    autopilot_stable_s: float = setting(10.0, duration_up_to(86_400, 10, may_be_zero=True),
        "autopilot.server_stabilization_time", "", "How long a new server must be healthy before it votes.")

    # Logs
    log_level: str = reloadable("info", LOG_LEVEL, "log_level", "log-level",
        "Log level: trace, debug, info, warn or error.")
    log_json: bool = reloadable(False, SWITCH, "log_json", "log-json", "Write the log as JSON lines.")
    log_file: str = setting("", shaped(TEXT, r"[^\x00]*", "a path"), "log_file", "log-file",
        "Also write the log to this file, or to consul.log in this directory.")
    log_rotate_bytes: int = setting(0, whole_up_to(1 << 62), "log_rotate_bytes", "log-rotate-bytes",
        "Rotate the log file at this size. Default: 0, no limit.")
    log_rotate_s: float = setting(86_400.0, duration_up_to(float("inf"), 86_400), "log_rotate_duration",
        "log-rotate-duration", "Rotate the log file after this time.")
    log_max_files: int = setting(0, whole_up_to(1 << 31, -1), "log_rotate_max_files", "log-rotate-max-files",
        "Number of rotated log files to keep; -1 keeps none. Default: 0, which keeps all.")
    enable_syslog: bool = setting(False, QUOTABLE_SWITCH, "enable_syslog", "syslog", "Also send the log to syslog.")
    syslog_facility: str = setting("LOCAL0", _FACILITY, "syslog_facility", "", "The facility for syslog.")

    # HTTP
    consul_api: str = reloadable(default_consul_api(), one_of(*ANNOUNCED), "consul_api", "consul-api",
        "Consul version to announce and behave as: 1.8 or 1.22. Default: 1.8, or 1.22 when run as consul.")
    ui: bool | None = reloadable(None, SWITCH, "ui_config.enabled ui", "ui",
        "Serve the web UI at /ui. Default: on servers and with -dev.")
    http_response_headers: dict[str, str] = reloadable({}, TEXT_MAP,
        "http_config.response_headers http_api_response_headers", "",
        "Headers to add to every HTTP response.")
    http_block_endpoints: tuple[str, ...] = reloadable((), TEXTS, "http_config.block_endpoints", "",
        "HTTP path prefixes to refuse with status 403.")
    allow_write_http_from: tuple[str, ...] = reloadable((), TEXTS,
        "http_config.allow_write_http_from", "allow-write-http-from",
        "Networks (CIDR) from which HTTP writes are accepted. Unix sockets are not restricted. Repeatable.")
    http_max_conns_per_client: int = reloadable(200, WHOLE, "limits.http_max_conns_per_client", "",
        "Maximum number of open HTTP connections per client address.")
    request_limits: str = reloadable("disabled", one_of("disabled", "permissive", "enforcing"),
        "limits.request_limits.mode", "",
        "Whether read_rate and write_rate are enforced.")
    read_rate: float = reloadable(-1.0, RATE, "limits.request_limits.read_rate", "",
        "Maximum reads per second for each address or token; -1 is no limit.")
    write_rate: float = reloadable(-1.0, RATE, "limits.request_limits.write_rate", "",
        "Maximum writes per second for each address or token; -1 is no limit.")
    rpc_rate: float = reloadable(-1.0, RATE, "limits.rpc_rate", "",
        "Maximum requests per second that this agent sends to the servers; -1 is no limit.")
    rpc_max_burst: int = reloadable(1000, WHOLE, "limits.rpc_max_burst", "", "Burst size for limits.rpc_rate.")
    watches_per_token: int = reloadable(4096, WHOLE, "limits.watches_per_token", "",
        "Maximum concurrent blocking queries per token on this agent; -1 is no limit.")
    kv_max_value_bytes: int = reloadable(512 * 1024, WHOLE, "limits.kv_max_value_size", "",
        "Largest KV value, in bytes.")
    txn_max_bytes: int = reloadable(512 * 1024, WHOLE, "limits.txn_max_req_len", "",
        "Largest body of a transaction, in bytes.")
    default_query_time_s: float = reloadable(300.0, DURATION, "default_query_time", "default-query-time",
        "Timeout of a blocking query that has no 'wait' parameter.")
    max_query_time_s: float = reloadable(600.0, DURATION, "max_query_time", "max-query-time",
        "Upper limit for the 'wait' parameter of a blocking query.")

    # DNS
    recursors: tuple[str, ...] = reloadable((), HOSTS, "recursors", "recursor",
        "Upstream DNS server for names outside the agent's domain. Repeatable.")
    dns_recursor_strategy: str = reloadable("sequential", _RECURSOR_STRATEGY,
        "dns_config.recursor_strategy", "", "Order in which recursors are queried.")
    dns_recursor_timeout_s: float = reloadable(2.0, duration_up_to(30, 2), "dns_config.recursor_timeout", "",
        "How long to wait for a recursor before trying the next.")
    dns_trusted_networks: tuple[str, ...] = setting((), TEXTS, "dns_config.trusted_networks", "",
        "Networks (CIDR) whose DNS clients are not rate limited. Default: loopback and private networks.")
    dns_rate_limit: int = setting(100, WHOLE, "dns_config.rate_limit", "",
        "Maximum UDP responses per second to each untrusted /24 or /56; 0 is no limit.")
    dns_node_ttl_s: float = reloadable(0.0, DURATION, "dns_config.node_ttl", "", "TTL of node answers.")
    dns_service_ttl_s: dict[str, float] = reloadable({}, DURATIONS, "dns_config.service_ttl", "",
        "TTL of service answers, by name or prefix*.")
    dns_allow_stale: bool = setting(True, QUOTABLE_SWITCH, "dns_config.allow_stale", "",
        "Let DNS answer from the last known data while no server is reachable.")
    dns_max_stale_s: float = setting(_STALE_S_MAX, duration_up_to(float("inf"), _STALE_S_MAX, may_be_zero=True),
        "dns_config.max_stale", "",
        "Maximum age of the data that DNS answers from.")
    dns_only_passing: bool = reloadable(False, SWITCH, "dns_config.only_passing", "",
        "Leave instances with warnings out of DNS.")
    dns_enable_truncate: bool = reloadable(False, SWITCH, "dns_config.enable_truncate", "",
        "Set the TC flag on truncated UDP responses.")
    dns_udp_answer_limit: int = reloadable(3, WHOLE, "dns_config.udp_answer_limit", "",
        "Maximum number of records in a UDP response without EDNS.")
    dns_a_record_limit: int = reloadable(0, WHOLE, "dns_config.a_record_limit", "",
        "Maximum number of address records in a response; 0 is no limit.")
    dns_soa_refresh_s: int = reloadable(3600, WHOLE, "dns_config.soa.refresh", "", "SOA refresh.")
    dns_soa_retry_s: int = reloadable(600, WHOLE, "dns_config.soa.retry", "", "SOA retry.")
    dns_soa_expire_s: int = reloadable(86400, WHOLE, "dns_config.soa.expire", "", "SOA expire.")
    dns_soa_min_ttl_s: int = reloadable(0, WHOLE, "dns_config.soa.min_ttl", "",
        "SOA minimum: how long resolvers cache NXDOMAIN.")

    # Checks and local state
    enable_script_checks: bool = setting(False, SWITCH, "enable_script_checks", "enable-script-checks",
        "Allow script checks, including those registered through the HTTP API.")
    enable_local_script_checks: bool = setting(False, SWITCH,
        "enable_local_script_checks", "enable-local-script-checks",
        "Allow script checks from configuration files. Default: as enable_script_checks.",
        inherits="enable_script_checks")
    check_update_interval_s: float = reloadable(300.0, DURATION, "check_update_interval", "",
        "How often a check's output is written to the catalog while its status is unchanged.")
    check_targets: tuple[str, ...] = reloadable((), TEXTS, "check_targets", "",
        "Networks (CIDR) that checks and proxies may connect to. Default: all except cloud metadata addresses.")
    check_output_bytes_max: int = reloadable(4096, WHOLE, "check_output_max_size", "check_output_max_size",
        "Maximum size of stored check output, in bytes.")
    discard_check_output: bool = reloadable(False, SWITCH, "discard_check_output", "",
        "Do not store check output.")
    disable_flap_damping: bool | None = reloadable(None, SWITCH, "disable_flap_damping", "",
        "False enables flap damping for this agent's checks. True disables it even for checks that enable it.")
    health_history_retention_s: float = setting(7 * 86400.0, DURATION, "health_history.retention", "",
        "How long a server keeps the health history.")
    health_history_mb: int = setting(64, between(1, 1024), "health_history.max_size_mb", "",
        "Maximum size of a server's health history on disk, in MiB.")
    disable_remote_exec: bool = reloadable(True, SWITCH, "disable_remote_exec", "",
        "Do not run commands from 'rostra exec'.")
    proxy_shared: bool | None = setting(None, SWITCH, "proxy.shared", "",
        "Serve all sidecars of this host from one process. Default: one shared Envoy, separate built-in proxies.")
    drain_timeout_s: float = reloadable(30.0, duration_up_to(3600, 30, may_be_zero=True), "proxy.drain_timeout", "",
        "How long a deregistered sidecar or gateway keeps its connections and upstreams. At most 1h; 0s disables it.")
    proxy_escape_hatches: bool = setting(False, SWITCH, "proxy.escape_hatches", "",
        "Apply envoy_*_json and envoy_*_url. Anyone who can register a service can then run code in Envoy.")
    proxy_socket_dirs: tuple[str, ...] = setting((), shaped(TEXTS, "/.*", "/run/mesh"), "proxy.socket_dirs", "",
        "Directories in which proxies that are registered over HTTP may use Unix sockets.")
    replace_forwarded_headers: bool = setting(True, SWITCH, "proxy.replace_forwarded_headers", "",
        "Make gateways without trusted hops discard the Forwarded and X-Forwarded-* headers of their clients.")
    tcp_engine: str = setting("builtin", one_of("builtin", "envoy"), "proxy.tcp_engine", "",
        "The proxy that serves the TCP listeners of this agent's sidecars: builtin or envoy.")
    envoy_threads: int = reloadable(2, between(1, 256), "proxy.envoy_threads", "", "Worker threads of each Envoy.")
    envoy_memory_mb: int = reloadable(2048, between(256, 1 << 20), "proxy.envoy_memory_mb", "",
        "Memory limit of each Envoy. One that exceeds it is restarted.")
    ledger_mb: int = setting(256, between(0, 1 << 20), "proxy.ledger_mb", "",
        "Disk space for this host's flow log; 0 disables it.")
    offline_dns: bool = setting(True, SWITCH, "offline_start.dns", "",
        "Store DNS data, so that a restarted agent answers while no server responds.")
    offline_mesh: bool = setting(False, SWITCH, "offline_start.mesh", "",
        "Store the proxies' configuration and private keys, so that they start while no server responds.")
    offline_http: bool = setting(False, SWITCH, "offline_start.http", "",
        "While no server responds, also answer default reads of services, stored keys and the status from disk.")
    offline_key_prefixes: tuple[str, ...] = setting((), KEY_PREFIXES, "offline_start.key_prefixes", "",
        "Trees of keys to keep on disk, unencrypted, for reads while no server responds.")
    offline_max_age_s: float = setting(168 * 3600.0, duration_up_to(8760 * 3600.0, 168 * 3600.0),
        "offline_start.max_age", "", "Maximum age of the stored state, and how long an unused DNS name is kept.")
    reconnect_timeout_s: float = setting(0.0, duration_up_to(RECONNECT_TIMEOUT_MAX_S, 0, may_be_zero=True),
        "reconnect_timeout", "",
        "On servers: how long a client may be failed or left before it is removed. Default: 0, for ever.")
    advertise_reconnect_timeout_s: float = setting(0.0, duration_up_to(RECONNECT_TIMEOUT_MAX_S, 0, may_be_zero=True),
        "advertise_reconnect_timeout", "",
        "On a client: its own timeout, in place of the servers' reconnect_timeout.")
    session_failure_timeout_s: float = setting(SESSION_FAILURE_DEFAULT_S, SESSION_FAILURE_TIMEOUT,
        "session_failure_timeout", "", "How long this node may be unreachable before its sessions are invalidated.")
    leave_on_terminate: bool = reloadable(False, SWITCH, "leave_on_terminate", "",
        "Leave the cluster on SIGTERM, instead of only stopping.")
    skip_leave_on_interrupt: bool = reloadable(True, QUOTABLE_SWITCH, "skip_leave_on_interrupt", "",
        "If false, leave the cluster on SIGINT, instead of only stopping.")
    leave_drain_s: float = reloadable(0.0, duration_up_to(float("inf"), 0, may_be_zero=True),
        "performance.leave_drain_time", "",
        "How long a leaving node keeps serving after its services were removed from query results.")
    session_ttl_min_s: float = reloadable(10.0, DURATION, "session_ttl_min", "", "Shortest session TTL.")

    # Metrics
    metrics_prefix: str = setting("consul", _METRICS_PREFIX, "telemetry.metrics_prefix",
        "", "Prefix of all metric names.")
    metrics_filter: tuple[str, ...] = reloadable((), tolerant_texts("[+-].*", "+consul.raft or -consul.api"),
        "telemetry.prefix_filter", "", "Prefixes of the metrics to include (+) and to exclude (-).")
    metrics_filter_default: bool = reloadable(True, SWITCH, "telemetry.filter_default", "",
        "Include the metrics that prefix_filter does not match.")
    metrics_without_host: bool = setting(False, SWITCH, "telemetry.disable_hostname", "",
        "Leave the host name out of the keys of gauges for statsd and statsite.")
    statsd_address: str = setting("", _SINK, "telemetry.statsd_address", "", "Send metrics to statsd, by UDP.")
    statsite_address: str = setting("", _SINK, "telemetry.statsite_address", "", "Send metrics to statsite, by TCP.")
    dogstatsd_addr: str = setting("", _SINK, "telemetry.dogstatsd_addr", "", "Send metrics to DogStatsD, with tags.")
    dogstatsd_tags: tuple[str, ...] = setting((), tolerant_texts(r"[^|\n]+", "team:shop"), "telemetry.dogstatsd_tags",
        "", "Tags added to every metric sent to DogStatsD.")
    certificate_critical_days: int = setting(7, WHOLE, "telemetry.certificate.critical_threshold_days", "",
        "Days before expiry at which a manually managed certificate becomes critical.")
    certificate_warning_days: int = setting(30, WHOLE, "telemetry.certificate.warning_threshold_days", "",
        "Days before expiry at which a manually managed certificate causes a warning.")

    # Mesh
    mesh_enabled: bool = setting(True, QUOTABLE_SWITCH, "connect.enabled", "",
        "If false, the mesh CA's endpoints return an error, and servers sign no service certificates.")
    peering_enabled: bool = setting(True, QUOTABLE_SWITCH, "peering.enabled", "",
        "On a server: if false, it refuses to make peerings. Existing peerings keep working until they are deleted.")
    ca_provider: str = setting("consul", one_of("consul", "vault"), "connect.ca_provider", "",
        "On a server: CA provider of a new cluster. Change it later with `rostra connect ca set-config`.")
    ca_config: Secret = setting(Secret(), SECRET_BLOCKS, "connect.ca_config", "", "Configuration of that provider.")
    token_dirs: str = setting("", TEXT, "token_dirs", "",
        "On a server: comma-separated directories from which Vault credentials may be read.")
    first_entries: Secret = setting(Secret(), SECRET_BLOCKS, "config_entries.bootstrap", "",
        "On a server: configuration entries to create, if they are missing, whenever it becomes leader.")
    default_intention_policy: str = setting("", one_of("allow", "deny"), "default_intention_policy", "",
        "Policy for connections that match no intention.")
    acl_enabled: bool = setting(False, SWITCH, "acl.enabled", "", "Enable ACLs.")
    acl_default_policy: str = setting("allow", one_of("allow", "deny"), "acl.default_policy acl_default_policy", "",
        "Policy for requests that no rule matches. With acl.enabled, also for unmatched intentions.")
    acl_down_policy: str = setting("extend-cache", _DOWN_POLICY,
        "acl.down_policy acl_down_policy", "",
        "Policy while no server is reachable: use cached tokens (extend-cache, async-cache), deny or allow.")
    acl_lists_keys: bool = setting(False, SWITCH, "acl.enable_key_list_policy acl_enable_key_list_policy", "",
        "Require the 'list' permission to list keys.")
    acl_token_secrets: str = setting("hashed", one_of("hashed", "sealed"), "acl.token_secrets", "",
        "On a server: with sealed, token secrets are also stored encrypted, and acl:write can read them.")
    token_management: Secret = setting(Secret(), TOKEN,
        "acl.tokens.initial_management acl.tokens.master acl_master_token", "",
        "On a server: the SecretID of the initial management token.")
    token_default: Secret = reloadable(Secret(), TOKEN, "acl.tokens.default acl_token", "",
        "Token for requests and services that have none.")
    token_agent: Secret = reloadable(Secret(), TOKEN, "acl.tokens.agent acl_agent_token", "",
        "Token for the agent's own reads and writes. Default: acl.tokens.default.")
    token_files: Secret = reloadable(Secret(), TOKEN, "acl.tokens.config_file_service_registration", "",
        "Token for services in configuration files that have none. Default: the default, then the agent token.")
    token_dns: Secret = reloadable(Secret(), TOKEN, "acl.tokens.dns", "",
        "Token for DNS queries. Default: acl.tokens.default, or the token that the agent got when it joined.")
    token_recovery: Secret = reloadable(Secret(), TOKEN,
        "acl.tokens.agent_recovery acl.tokens.agent_master acl_agent_master_token", "",
        "Token that grants agent:write on this agent, and node:read, even while no server is reachable.")
    token_replication: Secret = reloadable(Secret(), TOKEN, "acl.tokens.replication acl_replication_token", "",
        "On a server: a token with acl:write in the primary datacenter, which then accepts this one's link at once.")
    keep_tokens: bool = setting(False, SWITCH, "acl.enable_token_persistence", "",
        "Store tokens that are set through the HTTP API in the data directory.")
    # fmt: on

    # Derived by the loader
    services: tuple[Definition, ...] = ()
    checks: tuple[Definition, ...] = ()
    watches: tuple[Definition, ...] = ()
    #: The `exec=` and `provider=` entries that were given in `retry_join`.
    join_sources: tuple[JoinSource, ...] = ()
    #: The same for `retry_join_wan`.
    join_wan_sources: tuple[JoinSource, ...] = ()
    #: With `check_tls`, what its files contain: the CAs, and the certificate followed by its key.
    check_anchors: str = field(default="", repr=False)
    check_certificate: Secret = Secret()
    #: The trust domain of a new cluster, from `connect.ca_config.cluster_id`; "" derives it from the cluster's ID.
    trust_domain: str = ""
    #: The settings, such as `http_addrs`, whose `::` stands for `0.0.0.0` too.
    implied_ipv4: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    #: Those of the warnings that `rostra doctor` repeats.
    concerns: tuple[str, ...] = ()
    #: The concerns that make `rostra doctor` fail, because a protection is missing.
    exposures: tuple[str, ...] = ()
    #: The keys of the exposures that only an upgraded node may have: see `agent/config/tolerated.py`.
    tolerated: tuple[str, ...] = ()
    #: The position in a file, or the flag, that sets `max_feature_level`.
    max_feature_level_where: str = field(default="", compare=False)
    #: By a setting's key: the position in a file, or the flag, that sets it, and the key as it is written there.
    origins: tuple[tuple[str, tuple[str, str]], ...] = field(default=(), compare=False)
    #: Changed settings that take effect only after a restart.
    needs_restart: tuple[str, ...] = ()
    #: If root loaded it with `as_writer`: who else can change its files.
    writer: Writer | None = None
    #: Each file and directory that was read, with its `stamp` from before the reading.
    sources: tuple[tuple[str, object], ...] = field(default=(), compare=False)

    @property
    def node_addresses(self) -> dict[str, str]:
        """Return all tagged addresses of this node. As in Consul, the advertised ones override `tagged_addresses`."""
        lan = self.advertise_addr or self.bind_addr
        tagged = dict(self.tagged_addresses)
        for name, address, ipv4, ipv6 in (
            ("lan", lan, self.advertise_ipv4, self.advertise_ipv6),
            ("wan", self.advertise_wan or lan, self.advertise_wan_ipv4, self.advertise_wan_ipv6),
        ):
            tagged |= {name: address, f"{name}_ipv{6 if ':' in address else 4}": address}
            tagged |= {tag: one for tag, one in ((f"{name}_ipv4", ipv4), (f"{name}_ipv6", ipv6)) if one}
        return dict(sorted(tagged.items()))

    def listen_address(self, given: str = "") -> str:
        """Return where a port that other hosts dial listens: on `given` or `bind_addr`, whose wildcard covers the
        advertised addresses.
        """
        return covering(given or self.bind_addr, (self.advertise_addr, self.advertise_wan))

    @property
    def has_web_ui(self) -> bool:
        return (self.server or self.dev) if self.ui is None else self.ui

    @property
    def hold(self) -> Hold | None:
        return Hold(self.max_feature_level, self.max_feature_level_where) if self.max_feature_level else None

    @property
    def intentions_default_allow(self) -> bool:
        """Return whether a connection that matches no intention is allowed."""
        if self.default_intention_policy:
            return self.default_intention_policy == "allow"
        return not (self.acl_enabled and self.acl_default_policy == "deny")


DEFAULTS: dict[str, object] = {f.name: {} if f.default is MISSING else f.default for f in fields(Config) if f.metadata}
SETTINGS: dict[str, Setting] = {f.name: f.metadata["setting"] for f in fields(Config) if f.metadata}
