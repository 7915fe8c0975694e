"""The table of Consul's configuration keys and flags that Rostra accepts but ignores, each with the reason.

A key is *harmless* if ignoring it changes nothing that an operator relies on. A single warning lists all harmless keys
that are set. Any other key is *unsupported*: if its value asks for something that Rostra does not do, the key gets its
own warning, which `rostra doctor` repeats.

`x.*` stands for the block `x` with any contents, and `x_*` for any key with that prefix.
docs/reference/configuration.md shows this table, and a test compares the two. The settings that Rostra acts on are in
`agent/settings/table.py`.
"""

from collections.abc import Callable
from typing import NamedTuple

from rostra.wire.values.durations import SECOND, parse_duration


class Ignored(NamedTuple):
    """A group of Consul's keys and flags that Rostra ignores for the same reason. Flag names start with a dash.

    `warns_if(value)` says whether a value gets its own warning. It is None if ignoring the keys is harmless.
    """

    names: tuple[str, ...]
    reason: str
    warns_if: Callable[[object], bool] | None


def harmless(names: str, reason: str) -> Ignored:
    return Ignored(tuple(names.split()), reason, None)


def unsupported(names: str, reason: str, warns_if: Callable[[object], bool] = bool) -> Ignored:
    """Declare unsupported keys. By default, every value except false, zero and empty ones causes a warning."""
    return Ignored(tuple(names.split()), reason, warns_if)


def _other_than(*same: object) -> Callable[[object], bool]:
    return lambda value: value not in same


def _below(limit: int) -> Callable[[object], bool]:
    """Make a predicate that is true if a configured limit is stricter than Rostra's fixed `limit`, or is not a number.

    A configured zero means no limit.
    """
    return lambda value: not isinstance(value, int | float) or 0 < value < limit


def _shorter_than(seconds: int) -> Callable[[object], bool]:
    def is_stricter(value: object) -> bool:
        try:
            return 0 < parse_duration(str(value)) < seconds * SECOND
        except ValueError:
            return True

    return is_stricter


def _in_tls(blocks: str, keys: str) -> str:
    return " ".join(f"tls.{block}.{key}" for block in blocks.split() for key in keys.split())


# fmt: off
IGNORED: tuple[Ignored, ...] = (
    # TLS and encryption
    harmless(
        "verify_outgoing verify_server_hostname server_name "
        + _in_tls("defaults https grpc internal_rpc", "verify_outgoing verify_server_hostname") + " "
        + _in_tls("internal_rpc", "tls_min_version")
        + " tls.internal_rpc.tls_cipher_suites",
        "nodes always use mutual TLS 1.3 with certificates of the cluster's own CA, and verify a server by its key"),
    harmless(_in_tls("defaults https grpc internal_rpc", "use_auto_cert"),
        "a TLS port without `cert_file` always serves the certificate of `auto_encrypt`, or else the node's own"),
    harmless("tls_prefer_server_cipher_suites", "the server's cipher suite order always applies"),
    unsupported(_in_tls("defaults https grpc internal_rpc", "tls_ecdh_curves"),
        "the key exchange groups of an agent cannot be chosen; those of the mesh are `ECDHCurves` in the `mesh` entry"),
    harmless("encrypt_verify_incoming encrypt_verify_outgoing", "traffic between nodes is always encrypted"),
    harmless("disable_keyring_file -disable-keyring-file", "there is no keyring file"),
    unsupported(
        "auto_config.enabled auto_config.authorization.* auto_config.intro_token auto_config.intro_token_file"
        " auto_config.server_addresses auto_config.dns_sans auto_config.ip_sans",
        "use `join_token`, and set `tls` on every agent; the servers decide the ACL policy"),

    # ACLs
    harmless("acl.policy_ttl acl.role_ttl acl.token_ttl acl_ttl acl.disabled_ttl acl_disabled_ttl",
        "the servers notify agents of ACL changes, so no cache has to expire"),
    harmless("acl_enforce_version_8", "all ACL rules are always enforced"),
    unsupported("acl.msp_disable_bootstrap acl.tokens.managed_service_provider",
        "there are no managed service providers; to disable the ACL bootstrap, set `acl.tokens.initial_management`"),
    unsupported("audit.*", "the audit log is not configured here: servers always keep one, see `rostra audit`"),

    # Limits
    unsupported("limits.rpc_handshake_timeout", "the handshake timeout between nodes is fixed at 3s", _shorter_than(3)),
    unsupported("limits.rpc_max_conns_per_client",
        "a server allows 8 connections for each node's key, and does not count them by address", _below(8)),
    unsupported("limits.grpc_max_conns_per_client", "gRPC connections are not limited by address", _below(2**31)),
    unsupported("http_config.max_header_bytes limits.http_max_header_bytes",
        "the size limit for request headers is fixed at 256 KiB", _below(256 << 10)),
    unsupported("limits.http_max_request_body_size",
        "request bodies have fixed limits, mostly 512 KiB; see `limits.kv_max_value_size` and `limits.txn_max_req_len`",
        _other_than(0, 512 << 10)),
    unsupported("http_config.read_timeout http_config.read_header_timeout http_config.write_timeout",
        "the request timeout is fixed at 30s, and is longer for blocking queries and streams", _shorter_than(30)),
    unsupported("http_config.idle_timeout", "an idle connection is always closed after 5m", _shorter_than(300)),
    harmless("limits.rpc_client_timeout performance.rpc_hold_timeout rpc_hold_timeout",
        "requests to the servers have fixed deadlines"),
    harmless("disable_http_unprintable_char_filter disable_kv_key_validation",
        "validation of paths and keys cannot be disabled"),

    # Other datacenters, and Consul Enterprise
    harmless("acl.enable_token_replication enable_acl_replication",
        "a datacenter that follows a primary always replicates its global tokens"),
    harmless(
        "primary_gateways_interval reconnect_timeout_wan serf_wan gossip_wan.*"
        " federation_state_anti_entropy_sync_interval -serf-wan-bind",
        "there is no WAN gossip: links between datacenters use the server port"),
    harmless("peering.test_allow_peer_registrations", "imported services cannot be registered by hand"),
    harmless("retry_max_wan -retry-max-wan", "a server never gives up on another datacenter, and keeps running"),
    unsupported("partition", "there are no admin partitions: this node shares catalog and ACLs with all others",
        _other_than("", "default")),
    unsupported("segment segments -segment", "there are no network segments: every node must reach every server"),
    unsupported("cloud.*", "the cluster is not linked to HCP"),
    harmless(
        "license_path reporting.* locality.* segment_limit segment_name_limit dns_config.prefer_namespace"
        " autopilot.disable_upgrade_migration autopilot.redundancy_zone_tag autopilot.upgrade_version_tag"
        " snapshot_agent.*",
        "only Consul Enterprise acts on it"),

    # Membership and Raft
    unsupported("gossip_lan.*", "there is no gossip: `session_failure_timeout` lets locks survive longer outages"),
    unsupported("server_rejoin_age_max", "a server can rejoin after any length of downtime"),
    unsupported("leave_drain_time", "write it as `performance.leave_drain_time`"),
    harmless("rejoin_after_leave -rejoin", "an agent always joins its cluster when it starts"),
    harmless("disable_host_node_id -disable-host-node-id", "the node ID is random, and kept in the data directory"),
    harmless("protocol -protocol", "there is no gossip: the servers detect failed nodes"),
    harmless(
        "raft_protocol raft_snapshot_interval raft_snapshot_threshold raft_trailing_logs raft_prevote_disabled"
        " raft_boltdb.* raft_logstore.* -raft-protocol",
        "it tunes Consul's Raft library and log store; Rostra has its own"),

    # Reads, DNS and the mesh
    harmless(
        "cache.* discovery_max_stale dns_config.use_cache dns_config.cache_max_age http_config.use_cache"
        " rpc.* use_streaming_backend",
        "the servers push changes to the agents' caches"),
    harmless("dns_config.disable_compression", "every DNS client must accept compressed names"),
    harmless("dns_config.enable_additional_node_meta_txt", "node metadata is only sent for TXT and ANY queries"),
    unsupported("enable_central_service_config",
        "`service-defaults` and `proxy-defaults` always apply", _other_than(True)),
    unsupported("connect.virtual_ip_cidr_v4 connect.virtual_ip_cidr_v6", "the range of virtual IPs is fixed"),
    unsupported("connect.enable_serverless_plugin", "the Lambda extension is not supported"),
    harmless("ports.proxy_min_port ports.proxy_max_port",
        "no ports are allocated from this range"),
    harmless(
        "xds.* performance.enable_xds_load_balancing performance.grpc_keepalive_interval"
        " performance.grpc_keepalive_timeout",
        "each agent serves xDS to the Envoy proxies on its own host"),

    # Logs, metrics and the web UI
    unsupported("log_sublevels.*", "`log_level` applies to all subsystems"),
    unsupported("telemetry.circonus_*", "metrics are not sent to Circonus"),
    unsupported("telemetry.enable_host_metrics", "host metrics are not collected: use a node exporter"),
    harmless(
        "telemetry.prometheus_retention_time telemetry.retry_failed_connection telemetry.disable_compat_1.9"
        " telemetry.disable_per_tenancy_usage_metrics telemetry.certificate.enabled"
        " telemetry.certificate.cache_duration telemetry.certificate.info_threshold_days"
        " telemetry.certificate.exclude_auto_renewable",
        "Prometheus and certificate metrics are always served, and sinks are always retried"),
    unsupported("ui_config.content_path ui_content_path -ui-content-path", "the web UI is always at `/ui`",
        _other_than("", "/ui", "/ui/", "ui")),
    unsupported("ui_config.dir ui_dir -ui-dir", "only the built-in web UI is served"),
    harmless(
        "ui_config.dashboard_url_templates.* ui_config.metrics_provider ui_config.metrics_provider_files"
        " ui_config.metrics_provider_options_json ui_config.metrics_proxy.*",
        "the web UI shows Rostra's own metrics, and proxies no requests"),
    harmless("enable_debug", "there are no profiling endpoints"),
    harmless("disable_update_check disable_anonymous_signature", "the agent never checks for updates"),

    harmless(
        "ae_interval check_deregister_interval_min check_reap_interval connect.test_ca_leaf_root_change_spread"
        " consul.* experiments feature_gates revision sync_coordinate_interval_min sync_coordinate_rate_target"
        " version version_prerelease version_metadata build_date",
        "it is internal to Consul, or for its tests and experiments"),
)
# fmt: on

#: By key or flag. The key of a block has no `.*` here.
IGNORED_BY_NAME = {name.removesuffix(".*"): row for row in IGNORED for name in row.names}
UNUSED = tuple(name for name in IGNORED_BY_NAME if not name.startswith("-"))
UNUSED_FLAGS = tuple(name[1:] for name in IGNORED_BY_NAME if name.startswith("-"))
#: Those of the flags that take no value.
UNUSED_SWITCHES = ("disable-host-node-id", "disable-keyring-file", "rejoin")
