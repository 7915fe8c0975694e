"""The settings: each field of `Config` names its key, its flag and its meaning.

A setting with several keys lists them by precedence: specific before general, current before deprecated. The first one
that is given anywhere applies. A new setting also needs a row in the docs, which a test compares. Consul's keys that
Rostra does not act on are in `ignored.py`, each with its reason.
"""

# ruff: noqa: RUF009  (setting() returns a dataclass field)

from __future__ import annotations

from dataclasses import MISSING, dataclass, field, fields
from functools import partial
from typing import Any, NamedTuple

from rostra.agent.config.addresses import ADDRESS, ADDRESSES, HOSTS, JOIN_ADDRESS, LISTEN_ADDRESSES, advertised
from rostra.agent.config.joins import RETRY_JOINS, START_JOINS, JoinSource
from rostra.agent.config.tolerant import (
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
from rostra.agent.config.writers import Writer
from rostra.agent.definitions.values import (
    DURATION,
    DURATIONS,
    LOG_LEVEL,
    PORT,
    SECRET_BLOCKS,
    SECRET_KEY,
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
from rostra.runtime.consul_version import ANNOUNCED, default_consul_api

#: Where Envoy looks for its agent.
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
_FACILITY = tolerant(
    shaped(TEXT._replace(read=lambda value: TEXT.read(value).upper()), _FACILITIES, "LOCAL0 or DAEMON"),
    "LOCAL0",
    "the default applies",
)
_DOWN_POLICY = empty_as("extend-cache", one_of("extend-cache", "async-cache", "deny", "allow"))


class Definition(NamedTuple):
    """A service, check or watch definition of a file: snake_case keys, checked; `where` is its file:line:column."""

    value: dict[str, Any]
    where: str

    def __repr__(self) -> str:
        return f"Definition({self.value.get('name', '')!r}, {self.where!r})"  # the value may hold a token


class Setting(NamedTuple):
    kind: Kind
    keys: tuple[str, ...]  # by precedence
    flag: str
    help: str
    reloadable: bool  # a running agent takes another value over, see agent/reload.py
    inherits: tuple[str, ...]  # keys of other settings that apply if none of `keys` is given, by precedence

    @property
    def name(self) -> str:
        """As an operator knows it."""
        return self.keys[0] if self.keys else f"-{self.flag}"


def setting(
    default: Any,
    kind: Kind,
    keys: str = "",
    flag: str = "",
    help: str = "",
    *,
    can_reload: bool = False,
    inherits: str = "",
) -> Any:
    """A field of Config: `keys` are dotted configuration keys (several are separated by spaces)."""
    metadata = {"setting": Setting(kind, tuple(keys.split()), flag, help, can_reload, tuple(inherits.split()))}
    if isinstance(default, dict):
        return field(default_factory=dict, metadata=metadata)
    return field(default=default, metadata=metadata)


#: The same, of which a running agent takes another value over.
reloadable = partial(setting, can_reload=True)


@dataclass(frozen=True, slots=True)
class Config:
    """What the agent was told, with defaults filled in and addresses settled. Times are in seconds."""

    # fmt: off
    # Who and where
    dev: bool = setting(False, SWITCH, "", "dev",
        "Development mode: one server in memory on 127.0.0.1, open to this host.")
    server: bool = setting(False, SWITCH, "server", "server", "Run a server on this node.")
    bootstrap: bool = setting(False, SWITCH, "bootstrap", "bootstrap", "Form a cluster of one server.")
    bootstrap_expect: int = setting(0, WHOLE, "bootstrap_expect", "bootstrap-expect",
        "Number of servers that form the cluster at its first start.")
    non_voting_server: bool = setting(False, SWITCH, "read_replica non_voting_server", "non-voting-server",
        "Run a server that has everything and never votes.")
    node_name: str = setting("", TEXT, "node_name", "node",
        "Name of this node, unique in the cluster. Default: the host name.")
    node_id: str = setting("", TEXT, "node_id", "node-id",
        "UUID of this node. Default: a random one kept in the data directory.")
    node_meta: dict[str, str] = reloadable({}, TEXT_MAP, "node_meta", "node-meta",
        "key:value to attach to this node. Repeatable.")
    datacenter: str = setting("dc1", TEXT, "datacenter", "datacenter", "Datacenter of this node.")
    primary_datacenter: str = setting("", TEXT, "primary_datacenter acl_datacenter", "",
        "Any other than this node's own gets a warning. acl_datacenter also enables ACLs, unless acl.enabled is given.")
    domain: str = reloadable("consul", TEXT, "domain", "domain", "DNS domain.")
    alt_domain: str = reloadable("", TEXT, "alt_domain", "alt-domain", "A second DNS domain.")
    data_dir: str = setting("", TEXT, "data_dir", "data-dir", "Directory for the state of this node.")
    disable_coordinates: bool = setting(False, SWITCH, "disable_coordinates", "",
        "Measure no ways to the servers: this node is then far from every other.")
    access_log_dir: str = reloadable("", TEXT, "access_log_dir", "",
        "Where access logs of the type file are written; by default access-logs in the data directory.")
    pid_file: str = setting("", TEXT, "pid_file", "pid-file", "File to write the process id to.")
    auto_reload: bool = reloadable(False, QUOTABLE_SWITCH, "auto_reload_config", "auto-reload-config",
        "Reload when a configuration file, certificate, key or CA file changes.")

    # Addresses and ports
    bind_addr: str = setting("0.0.0.0", ADDRESS, "bind_addr", "bind", "Address for cluster communication.")
    advertise_addr: str = setting("", ADDRESS, "advertise_addr", "advertise",
        "Address that other nodes are told. Default: -bind, or this host's private address.")
    advertise_ipv4: str = setting("", advertised(4), "advertise_addr_ipv4", "",
        "The tagged address lan_ipv4, which DNS gives for A queries.")
    advertise_ipv6: str = setting("", advertised(6), "advertise_addr_ipv6", "",
        "The tagged address lan_ipv6, which DNS gives for AAAA queries.")
    advertise_wan: str = setting("", advertised(), "advertise_addr_wan", "advertise-wan",
        "The tagged address wan. Default: -advertise.")
    advertise_wan_ipv4: str = setting("", advertised(4), "advertise_addr_wan_ipv4", "", "The tagged address wan_ipv4.")
    advertise_wan_ipv6: str = setting("", advertised(6), "advertise_addr_wan_ipv6", "", "The tagged address wan_ipv6.")
    tagged_addresses: dict[str, str] = setting({}, TEXT_MAP, "tagged_addresses", "",
        "More addresses of this node in the catalog, by name.")
    client_addrs: tuple[str, ...] = setting(("127.0.0.1",), ADDRESSES, "client_addr", "client",
        "Addresses for HTTP and DNS, with spaces between them.")
    unix_user: str = setting("", TEXT, "unix_sockets.user", "", "Owner of unix sockets for HTTP: a name or number.")
    unix_group: str = setting("", TEXT, "unix_sockets.group", "", "Their group.")
    unix_mode: str = setting("0660", TEXT, "unix_sockets.mode", "", "Their mode, in octal digits.")
    http_addrs: tuple[str, ...] = setting((), ADDRESSES, "addresses.http", "",
        "Addresses for HTTP instead of client_addr; unix:///path for a socket.")
    dns_addrs: tuple[str, ...] = setting((), ADDRESSES, "addresses.dns", "",
        "Addresses for DNS instead of client_addr.")
    http_port: int = setting(8500, PORT, "ports.http", "http-port",
        "HTTP port; -1 switches HTTP off, 0 takes any free one.")
    https_port: int = setting(-1, OPTIONAL_PORT, "ports.https", "https-port",
        "HTTPS port; by default with the node's own certificate.")
    https_addrs: tuple[str, ...] = setting((), LISTEN_ADDRESSES, "addresses.https", "",
        "Addresses for HTTPS instead of client_addr.")
    grpc_port: int = setting(-1, OPTIONAL_PORT, "ports.grpc", "grpc-port",
        "Port for Envoys that are started by hand; 8502 with -dev. The agent's own need none.")
    grpc_tls_port: int = setting(-1, OPTIONAL_PORT, "ports.grpc_tls", "grpc-tls-port",
        "The same with TLS, as tls.grpc configures it; usually 8503.")
    grpc_addrs: tuple[str, ...] = setting((), LISTEN_ADDRESSES, "addresses.grpc", "",
        "Addresses for gRPC instead of client_addr; unix:///path for a socket.")
    grpc_tls_addrs: tuple[str, ...] = setting((), LISTEN_ADDRESSES, "addresses.grpc_tls", "", "The same with TLS.")
    dns_port: int = setting(8600, PORT, "ports.dns", "dns-port", "DNS port; -1 switches DNS off, 0 takes any free one.")
    server_port: int = setting(8300, PORT, "ports.server", "server-port", "Port of the servers' RPC and Raft.")
    join_port: int = setting(8301, PORT, "ports.serf_lan", "serf-lan-port",
        "Port on which agents answer probes and joins.")
    join_addr: str = setting("", JOIN_ADDRESS, "serf_lan", "serf-lan-bind", "Address of that port instead of -bind.")
    node_networks: tuple[str, ...] = setting((), ONE_OR_MORE, "serf_lan_allowed_cidrs", "serf-lan-allowed-cidrs",
        "Networks (CIDR) from which other nodes may connect to the join port and the server port. Repeatable.")
    sidecar_min_port: int = setting(21000, PORT, "ports.sidecar_min_port", "", "First of the ports given to sidecars.")
    sidecar_max_port: int = setting(21255, PORT, "ports.sidecar_max_port", "", "Last of the ports given to sidecars.")
    expose_min_port: int = setting(21500, QUOTABLE_PORT, "ports.expose_min_port", "",
        "First of the ports for exposed checks.")
    expose_max_port: int = setting(21755, QUOTABLE_PORT, "ports.expose_max_port", "",
        "Last of the ports for exposed checks.")

    # TLS of the HTTPS port and the gRPC port
    https_cert_file: str = reloadable("", TEXT, "tls.https.cert_file tls.defaults.cert_file cert_file", "",
        "Certificate for HTTPS, as PEM, followed by its intermediates.")
    https_key_file: str = reloadable("", TEXT, "tls.https.key_file tls.defaults.key_file key_file", "",
        "Its private key.")
    https_ca_file: str = reloadable("", TEXT, "tls.https.ca_file tls.defaults.ca_file ca_file", "",
        "CA certificates that sign the certificates of clients.")
    https_ca_path: str = reloadable("", TEXT, "tls.https.ca_path tls.defaults.ca_path ca_path", "",
        "Directory of such files, used if there is no ca_file.")
    https_verify: bool = reloadable(False, SWITCH,
        "tls.https.verify_incoming verify_incoming_https tls.defaults.verify_incoming verify_incoming", "",
        "Require a client certificate from those CAs.")
    tls_min_version: str = reloadable("TLSv1_2", _TLS_VERSION,
        "tls.https.tls_min_version tls.defaults.tls_min_version tls_min_version", "",
        "TLSv1_3 refuses clients of TLS 1.2. Older versions are always refused.")
    https_ciphers: str = reloadable("", COMMA_SEPARATED,
        "tls.https.tls_cipher_suites tls.defaults.tls_cipher_suites tls_cipher_suites", "",
        "Cipher suites allowed with TLS 1.2, by their IANA names, with commas between them.")
    https_handshake_s: float = setting(10.0, duration_up_to(3600, 10), "limits.https_handshake_timeout", "",
        "How long a TLS handshake on the HTTPS port may take.")
    # gRPC falls back on the certificate and version of tls.https, which configurations of earlier releases rely on.
    grpc_cert_file: str = reloadable("", TEXT, "tls.grpc.cert_file", "", "As for HTTPS, for ports.grpc_tls.",
        inherits="tls.defaults.cert_file cert_file tls.https.cert_file")
    grpc_key_file: str = reloadable("", TEXT, "tls.grpc.key_file", "", "As for HTTPS.",
        inherits="tls.defaults.key_file key_file tls.https.key_file")
    grpc_ca_file: str = reloadable("", TEXT, "tls.grpc.ca_file", "", "As for HTTPS.",
        inherits="tls.defaults.ca_file ca_file")
    grpc_ca_path: str = reloadable("", TEXT, "tls.grpc.ca_path", "", "As for HTTPS.",
        inherits="tls.defaults.ca_path ca_path")
    grpc_verify: bool = reloadable(False, QUOTABLE_SWITCH, "tls.grpc.verify_incoming", "",
        "As for HTTPS. As in Consul, the top-level verify_incoming does not apply.",
        inherits="tls.defaults.verify_incoming")
    grpc_min_version: str = reloadable("TLSv1_2", _TLS_VERSION, "tls.grpc.tls_min_version", "", "As for HTTPS.",
        inherits="tls.defaults.tls_min_version tls_min_version tls.https.tls_min_version")
    grpc_ciphers: str = reloadable("", COMMA_SEPARATED, "tls.grpc.tls_cipher_suites", "", "As for HTTPS.",
        inherits="tls.defaults.tls_cipher_suites tls_cipher_suites")
    auto_encrypt: bool = setting(False, QUOTABLE_SWITCH, "auto_encrypt.tls", "",
        "Of a client: TLS ports without cert_file serve a certificate from the mesh CA.")
    auto_encrypt_dns_san: tuple[str, ...] = setting((), ONE_OR_MORE, "auto_encrypt.dns_san", "",
        "More DNS names for it.")
    auto_encrypt_ip_san: tuple[str, ...] = setting((), ONE_OR_MORE, "auto_encrypt.ip_san", "",
        "More addresses for it.")
    allow_auto_encrypt: bool = setting(False, QUOTABLE_SWITCH, "auto_encrypt.allow_tls", "",
        "Of a server: sign such certificates.")
    check_tls: bool = reloadable(False, QUOTABLE_SWITCH, "enable_agent_tls_for_checks", "",
        "Checks present the certificate below, and also trust its CAs.")
    check_cert_file: str = reloadable("", TEXT, "tls.internal_rpc.cert_file", "", "The client certificate of checks.",
        inherits="tls.defaults.cert_file cert_file")
    check_key_file: str = reloadable("", TEXT, "tls.internal_rpc.key_file", "", "Its private key.",
        inherits="tls.defaults.key_file key_file")
    check_ca_file: str = reloadable("", TEXT, "tls.internal_rpc.ca_file", "", "CA certificates that checks trust.",
        inherits="tls.defaults.ca_file ca_file")
    check_ca_path: str = reloadable("", TEXT, "tls.internal_rpc.ca_path", "", "Directory of such files.",
        inherits="tls.defaults.ca_path ca_path")

    # Joining
    retry_join: tuple[str, ...] = reloadable((), RETRY_JOINS, "retry_join", "retry-join",
        "A server to join, tried until it works: host, host:port, exec=PROGRAM or provider=CLOUD .... Repeatable.")
    start_join: tuple[str, ...] = setting((), START_JOINS, "start_join", "join",
        "Like -retry-join, but the agent fails if none can be joined at the start. Repeatable.")
    retry_interval_s: float = setting(30.0, DURATION, "retry_interval", "retry-interval",
        "Time between attempts to join.")
    retry_max: int = setting(0, WHOLE, "retry_max", "retry-max", "Attempts to join before giving up; 0 never gives up.")
    encrypt: Secret = setting(Secret(), SECRET_KEY, "encrypt", "encrypt",
        "The cluster secret, as printed by 'rostra keygen'.")
    join_token: Secret = setting(Secret(), TOKEN, "join_token", "",
        "As printed by 'rostra join-token create': lets this node in at its first start.")
    raft_multiplier: int = setting(1, between(1, 10), "performance.raft_multiplier", "",
        "Scales the election timeouts.")

    # Autopilot. A leader writes these if the cluster has no autopilot configuration yet.
    autopilot_cleanup: bool = setting(True, QUOTABLE_SWITCH, "autopilot.cleanup_dead_servers", "",
        "Remove failed servers.")
    autopilot_min_quorum: int = setting(0, whole_up_to(1 << 31), "autopilot.min_quorum", "",
        "Remove no failed server if fewer voters would remain.")
    autopilot_contact_s: float = setting(0.2, duration_up_to(86_400, 0.2), "autopilot.last_contact_threshold", "",
        "How long a healthy server may be without contact with the leader.")
    autopilot_trailing: int = setting(250, whole_up_to(1 << 31), "autopilot.max_trailing_logs", "",
        "How many Raft log entries a healthy server may lag behind.")
    autopilot_stable_s: float = setting(10.0, duration_up_to(86_400, 10, may_be_zero=True),
        "autopilot.server_stabilization_time", "", "How long a new server must be healthy before it votes.")

    # Logs
    log_level: str = reloadable("info", LOG_LEVEL, "log_level", "log-level",
        "trace, debug, info, warn or error.")
    log_json: bool = reloadable(False, SWITCH, "log_json", "log-json", "Write the log as JSON lines.")
    log_file: str = setting("", shaped(TEXT, r"[^\x00]*", "a path"), "log_file", "log-file",
        "Also write the log to this file, or to consul.log in this directory.")
    log_rotate_bytes: int = setting(0, whole_up_to(1 << 62), "log_rotate_bytes", "log-rotate-bytes",
        "Rotate the log file at this size; 0 is no limit.")
    log_rotate_s: float = setting(86_400.0, duration_up_to(float("inf"), 86_400), "log_rotate_duration",
        "log-rotate-duration", "Rotate the log file after this time.")
    log_max_files: int = setting(0, whole_up_to(1 << 31, -1), "log_rotate_max_files", "log-rotate-max-files",
        "How many rotated log files are kept; 0 keeps all, and -1 none.")
    enable_syslog: bool = setting(False, QUOTABLE_SWITCH, "enable_syslog", "syslog", "Also send the log to syslog.")
    syslog_facility: str = setting("LOCAL0", _FACILITY, "syslog_facility", "", "The facility for syslog.")

    # HTTP
    consul_api: str = reloadable(default_consul_api(), one_of(*ANNOUNCED), "consul_api", "consul-api",
        "Version of Consul that the agent announces and answers as: 1.8, or 1.22 (the default of the consul command).")
    ui: bool | None = reloadable(None, SWITCH, "ui_config.enabled ui", "ui",
        "Serve the page at /ui. Default: on servers and with -dev.")
    http_response_headers: dict[str, str] = reloadable({}, TEXT_MAP,
        "http_config.response_headers http_api_response_headers", "",
        "Headers to add to every HTTP response.")
    http_block_endpoints: tuple[str, ...] = reloadable((), TEXTS, "http_config.block_endpoints", "",
        "HTTP path prefixes to answer with 403.")
    allow_write_http_from: tuple[str, ...] = reloadable((), TEXTS,
        "http_config.allow_write_http_from", "allow-write-http-from",
        "Networks (CIDR) from which writes are accepted. Repeatable.")
    http_max_conns_per_client: int = reloadable(200, WHOLE, "limits.http_max_conns_per_client", "",
        "Connections that one client address may have open to HTTP.")
    request_limits: str = reloadable("disabled", one_of("disabled", "permissive", "enforcing"),
        "limits.request_limits.mode", "",
        "Whether the two rates below count.")
    read_rate: float = reloadable(-1.0, RATE, "limits.request_limits.read_rate", "",
        "Reads that an address or a token may make in a second; -1 is no limit.")
    write_rate: float = reloadable(-1.0, RATE, "limits.request_limits.write_rate", "", "The same of writes.")
    rpc_rate: float = reloadable(-1.0, RATE, "limits.rpc_rate", "",
        "Requests for the servers that this agent takes in a second; -1 is no limit.")
    rpc_max_burst: int = reloadable(1000, WHOLE, "limits.rpc_max_burst", "", "So many of them may come at once.")
    watches_per_token: int = reloadable(4096, WHOLE, "limits.watches_per_token", "",
        "Blocking queries of one token that may wait at this agent; -1 is no limit.")
    kv_max_value_bytes: int = reloadable(512 * 1024, WHOLE, "limits.kv_max_value_size", "",
        "Largest KV value, in bytes.")
    txn_max_bytes: int = reloadable(512 * 1024, WHOLE, "limits.txn_max_req_len", "",
        "Largest body of a transaction, in bytes.")
    default_query_time_s: float = reloadable(300.0, DURATION, "default_query_time", "default-query-time",
        "How long a blocking query without 'wait' waits.")
    max_query_time_s: float = reloadable(600.0, DURATION, "max_query_time", "max-query-time",
        "How long a blocking query may wait.")

    # DNS
    recursors: tuple[str, ...] = reloadable((), HOSTS, "recursors", "recursor",
        "Upstream DNS server for other names. Repeatable.")
    dns_recursor_strategy: str = reloadable("sequential", _RECURSOR_STRATEGY,
        "dns_config.recursor_strategy", "", "In which order recursors are asked.")
    dns_recursor_timeout_s: float = reloadable(2.0, duration_up_to(30, 2), "dns_config.recursor_timeout", "",
        "How long a recursor may be silent before the next is asked.")
    dns_trusted_networks: tuple[str, ...] = setting((), TEXTS, "dns_config.trusted_networks", "",
        "Networks (CIDR) whose DNS clients are not limited; default: loopback and the private ones.")
    dns_rate_limit: int = setting(100, WHOLE, "dns_config.rate_limit", "",
        "Answers a second over UDP to each other /24 or /56; 0 is no limit.")
    dns_node_ttl_s: float = reloadable(0.0, DURATION, "dns_config.node_ttl", "", "TTL of node answers.")
    dns_service_ttl_s: dict[str, float] = reloadable({}, DURATIONS, "dns_config.service_ttl", "",
        "TTL of service answers, by name or prefix*.")
    dns_only_passing: bool = reloadable(False, SWITCH, "dns_config.only_passing", "",
        "Leave instances with warnings out of DNS.")
    dns_enable_truncate: bool = reloadable(False, SWITCH, "dns_config.enable_truncate", "",
        "Set TC on cut UDP answers.")
    dns_udp_answer_limit: int = reloadable(3, WHOLE, "dns_config.udp_answer_limit", "",
        "Most answers to a UDP client without EDNS.")
    dns_a_record_limit: int = reloadable(0, WHOLE, "dns_config.a_record_limit", "",
        "Most address records in an answer; 0 is no limit.")
    dns_soa_refresh_s: int = reloadable(3600, WHOLE, "dns_config.soa.refresh", "", "SOA refresh.")
    dns_soa_retry_s: int = reloadable(600, WHOLE, "dns_config.soa.retry", "", "SOA retry.")
    dns_soa_expire_s: int = reloadable(86400, WHOLE, "dns_config.soa.expire", "", "SOA expire.")
    dns_soa_min_ttl_s: int = reloadable(0, WHOLE, "dns_config.soa.min_ttl", "",
        "SOA minimum: how long 'no such name' is kept.")

    # Checks and local state
    enable_script_checks: bool = setting(False, SWITCH, "enable_script_checks", "enable-script-checks",
        "Allow script checks, from the API too.")
    enable_local_script_checks: bool = setting(False, SWITCH,
        "enable_local_script_checks", "enable-local-script-checks",
        "Allow script checks from configuration files. Default: as enable_script_checks.",
        inherits="enable_script_checks")
    check_update_interval_s: float = reloadable(300.0, DURATION, "check_update_interval", "",
        "How often a check's output alone is written to the catalog.")
    check_targets: tuple[str, ...] = reloadable((), TEXTS, "check_targets", "",
        "Networks (CIDR) to which checks and proxies may connect; default: all but cloud metadata.")
    check_output_bytes_max: int = reloadable(4096, WHOLE, "check_output_max_size", "check_output_max_size",
        "Longest check output that is kept, in bytes.")
    discard_check_output: bool = reloadable(False, SWITCH, "discard_check_output", "",
        "Keep no check output at all.")
    disable_flap_damping: bool = reloadable(False, SWITCH, "disable_flap_damping", "",
        "Hold no check of this agent, however often it flaps.")
    disable_remote_exec: bool = reloadable(True, SWITCH, "disable_remote_exec", "",
        "Run nothing that 'rostra exec' asks for.")
    proxy_shared: bool | None = setting(None, SWITCH, "proxy.shared", "",
        "One process serves the sidecars of all services of this host. Default: one Envoy, a built-in proxy each.")
    proxy_escape_hatches: bool = setting(False, SWITCH, "proxy.escape_hatches", "",
        "The agent's Envoys obey envoy_*_json and envoy_*_url. Whoever registers a service can then run code in Envoy.")
    proxy_socket_dirs: tuple[str, ...] = setting((), shaped(TEXTS, "/.*", "/run/mesh"), "proxy.socket_dirs", "",
        "Directories in which proxies that are registered over HTTP may use Unix sockets.")
    envoy_threads: int = reloadable(2, between(1, 256), "proxy.envoy_threads", "", "Worker threads of each Envoy.")
    envoy_memory_mb: int = reloadable(2048, between(256, 1 << 20), "proxy.envoy_memory_mb", "",
        "An Envoy that takes more ends, and is started again.")
    ledger_mb: int = setting(256, between(0, 1 << 20), "proxy.ledger_mb", "",
        "So much of the disk the flows of this host may take; 0: none are counted.")
    leave_on_terminate: bool = reloadable(False, SWITCH, "leave_on_terminate", "",
        "Take the node out of the cluster at SIGTERM, and not only stop.")
    skip_leave_on_interrupt: bool = reloadable(True, QUOTABLE_SWITCH, "skip_leave_on_interrupt", "",
        "With false, take the node out of the cluster at SIGINT, and not only stop.")
    leave_drain_s: float = reloadable(0.0, duration_up_to(float("inf"), 0, may_be_zero=True),
        "performance.leave_drain_time", "",
        "How long a node that leaves goes on serving, after its services were taken out of all answers.")
    session_ttl_min_s: float = reloadable(10.0, DURATION, "session_ttl_min", "", "Shortest session TTL.")

    # Metrics
    metrics_prefix: str = setting("consul", _METRICS_PREFIX, "telemetry.metrics_prefix",
        "", "What the names of metrics begin with.")
    metrics_filter: tuple[str, ...] = reloadable((), tolerant_texts("[+-].*", "+consul.raft or -consul.api"),
        "telemetry.prefix_filter", "", "Beginnings of the names of metrics that are shown (+) and left out (-).")
    metrics_filter_default: bool = reloadable(True, SWITCH, "telemetry.filter_default", "",
        "Show the metrics that prefix_filter does not name.")
    metrics_without_host: bool = setting(False, SWITCH, "telemetry.disable_hostname", "",
        "Leave the host name out of the keys of gauges for statsd and statsite.")
    statsd_address: str = setting("", _SINK, "telemetry.statsd_address", "", "Send metrics to statsd, by UDP.")
    statsite_address: str = setting("", _SINK, "telemetry.statsite_address", "", "Send metrics to statsite, by TCP.")
    dogstatsd_addr: str = setting("", _SINK, "telemetry.dogstatsd_addr", "", "Send metrics to DogStatsD, with tags.")
    dogstatsd_tags: tuple[str, ...] = setting((), tolerant_texts(r"[^|\n]+", "team:shop"), "telemetry.dogstatsd_tags",
        "", "Tags of all that DogStatsD gets.")
    certificate_critical_days: int = setting(7, WHOLE, "telemetry.certificate.critical_threshold_days", "",
        "A certificate that must be replaced by hand is critical from so many days before its end.")
    certificate_warning_days: int = setting(30, WHOLE, "telemetry.certificate.warning_threshold_days", "",
        "The same for a warning.")

    # Mesh
    mesh_enabled: bool = setting(True, QUOTABLE_SWITCH, "connect.enabled", "",
        "With false, the mesh CA's endpoints answer with an error, and a server signs no certificates for services.")
    ca_provider: str = setting("consul", one_of("consul", "vault"), "connect.ca_provider", "",
        "Of a server: the CA with which a cluster begins; `rostra connect ca set-config` chooses another later.")
    ca_config: Secret = setting(Secret(), SECRET_BLOCKS, "connect.ca_config", "", "Its configuration.")
    token_dirs: str = setting("", TEXT, "token_dirs", "",
        "Of a server: the only directories, with commas between, from which credentials for Vault are read.")
    first_entries: Secret = setting(Secret(), SECRET_BLOCKS, "config_entries.bootstrap", "",
        "Of a server: configuration entries that it writes whenever it is elected, where they are missing.")
    default_intention_policy: str = setting("", one_of("allow", "deny"), "default_intention_policy", "",
        "What holds where no intention matches.")
    acl_enabled: bool = setting(False, SWITCH, "acl.enabled", "", "Access control by tokens.")
    acl_default_policy: str = setting("allow", one_of("allow", "deny"), "acl.default_policy acl_default_policy", "",
        "What tokens may do that no rule names; decides unmatched intentions when acl.enabled.")
    acl_down_policy: str = setting("extend-cache", _DOWN_POLICY,
        "acl.down_policy acl_down_policy", "",
        "What tokens may do here while no server can be asked: what was known last (the first two), nothing, all.")
    acl_lists_keys: bool = setting(False, SWITCH, "acl.enable_key_list_policy acl_enable_key_list_policy", "",
        "To list keys takes the level 'list'.")
    acl_token_secrets: str = setting("hashed", one_of("hashed", "sealed"), "acl.token_secrets", "",
        "Of a server: with sealed, the secrets of tokens are also stored encrypted, and shown to acl:write.")
    token_management: Secret = setting(Secret(), TOKEN,
        "acl.tokens.initial_management acl.tokens.master acl_master_token", "",
        "Of a server: the secret of a token that may do everything.")
    token_default: Secret = reloadable(Secret(), TOKEN, "acl.tokens.default acl_token", "",
        "For requests that bring no token, and for services without one.")
    token_agent: Secret = reloadable(Secret(), TOKEN, "acl.tokens.agent acl_agent_token", "",
        "For what the agent itself writes and reads; default: the one before.")
    token_files: Secret = reloadable(Secret(), TOKEN, "acl.tokens.config_file_service_registration", "",
        "For services of the configuration files without a token; default: the two before.")
    token_dns: Secret = reloadable(Secret(), TOKEN, "acl.tokens.dns", "",
        "For what DNS is answered with; default: acl.tokens.default, or that of the agent's joining.")
    token_recovery: Secret = reloadable(Secret(), TOKEN,
        "acl.tokens.agent_recovery acl.tokens.agent_master acl_agent_master_token", "",
        "Grants agent:write on this agent, and node:read, even while no server answers.")
    keep_tokens: bool = setting(False, SWITCH, "acl.enable_token_persistence", "",
        "Keep tokens that are set over HTTP in the data directory.")
    # fmt: on

    # Collected, not set
    services: tuple[Definition, ...] = ()
    checks: tuple[Definition, ...] = ()
    watches: tuple[Definition, ...] = ()
    #: The `exec=` and `provider=` entries that were given in `retry_join`.
    join_sources: tuple[JoinSource, ...] = ()
    #: With `check_tls`, what its files contain: the CAs, and the certificate followed by its key.
    check_anchors: str = field(default="", repr=False)
    check_certificate: Secret = Secret()
    #: Of a new cluster's mesh, from `connect.ca_config.cluster_id`; "" lets the cluster's own ID decide.
    trust_domain: str = ""
    warnings: tuple[str, ...] = ()
    #: Those of the warnings that `rostra doctor` repeats.
    concerns: tuple[str, ...] = ()
    #: Those of the concerns that are faults for `rostra doctor`, because a protection is missing.
    exposures: tuple[str, ...] = ()
    #: Settings that differ from those of the running agent, which keeps its own until it is started anew.
    needs_restart: tuple[str, ...] = ()
    #: If root loaded it with `as_writer`: who else can change its files.
    writer: Writer | None = None
    #: Each file and directory that was read, with its `stamp` from before the reading.
    sources: tuple[tuple[str, object], ...] = field(default=(), compare=False)

    @property
    def node_addresses(self) -> dict[str, str]:
        """All tagged addresses of this node. As in Consul, the advertised ones override `tagged_addresses`."""
        lan = self.advertise_addr or self.bind_addr
        tagged = dict(self.tagged_addresses)
        for name, address, ipv4, ipv6 in (
            ("lan", lan, self.advertise_ipv4, self.advertise_ipv6),
            ("wan", self.advertise_wan or lan, self.advertise_wan_ipv4, self.advertise_wan_ipv6),
        ):
            tagged |= {name: address, f"{name}_ipv{6 if ':' in address else 4}": address}
            tagged |= {tag: one for tag, one in ((f"{name}_ipv4", ipv4), (f"{name}_ipv6", ipv6)) if one}
        return dict(sorted(tagged.items()))

    @property
    def has_page(self) -> bool:
        return (self.server or self.dev) if self.ui is None else self.ui

    @property
    def intentions_default_allow(self) -> bool:
        """Whether a connection that no intention speaks of is allowed."""
        if self.default_intention_policy:
            return self.default_intention_policy == "allow"
        return not (self.acl_enabled and self.acl_default_policy == "deny")


DEFAULTS: dict[str, Any] = {f.name: {} if f.default is MISSING else f.default for f in fields(Config) if f.metadata}
SETTINGS: dict[str, Setting] = {f.name: f.metadata["setting"] for f in fields(Config) if f.metadata}
