"""Values derived from the agent's configuration: data directory, enrolment secrets and server process settings."""

import base64
from pathlib import Path

from rostra import __version__
from rostra.agent.cluster.connection.saved_servers import joined_servers
from rostra.agent.settings.table import DEFAULTS, Config
from rostra.runtime.observability.log_outputs import LogOutputs
from rostra.runtime.tls.identity import has_certificate
from rostra.runtime.tls.secret import (
    Secret,
    generate_secret,
    is_loopback,
    local_secret,
    local_secret_path,
    parse_secret,
    require_loopback,
    resolve_secrets,
)
from rostra.wire.errors import BadRequest
from rostra.wire.values.address import host_port, split_optional_port

#: File in the data directory of a bootstrapping server: the secret that it uses until the cluster CA exists.
FOUNDING_KEY = "founding.key"


def server_settings(config: Config) -> dict[str, object]:
    """Return the settings for this node's server process; see `server/settings.py`."""
    advertise = config.advertise_addr or config.bind_addr
    joins = (*config.retry_join, *config.start_join)
    proofs = secrets(config)
    joined = joined_servers(Path(data_dir(config))) if data_dir(config) else []

    # A development server has no peers, so its Raft timeouts can be as short as the library allows.
    scale = config.raft_multiplier
    return {
        "node_name": config.node_name,
        "node_id": config.node_id,
        "data_dir": data_dir(config),
        "bind": config.listen_address(),
        "advertise": advertise,
        "datacenter": config.datacenter,
        "primary_datacenter": config.primary_datacenter,
        "makes_links": bool(config.link_token.reveal()) or _joins_wan(config),
        "advertise_wan": config.advertise_wan,
        "rpc_port": config.server_port,
        "serf_port": config.join_port,
        "wan_port": _wan_port(config),
        "bootstrap_expect": 1 if config.dev or config.bootstrap else config.bootstrap_expect,
        "non_voting_server": config.non_voting_server,
        "candidates": [*(_with_port(host, config.server_port) for host in joins), *joined],
        "secrets": [base64.b64encode(s.value).decode() for s in proofs],
        "secrets_are_local": not config.encrypt.reveal(),
        "dev": config.dev,
        "retry_interval_s": config.retry_interval_s,
        "reconnect_timeout_s": config.reconnect_timeout_s,
        "heartbeat_s": 0.1 * scale,
        "election_min_s": 0.4 * scale,
        "election_max_s": 0.7 * scale,
        "acl_enabled": config.acl_enabled,
        "acl_default_allow": config.acl_default_policy == "allow",
        "intentions_default_allow": config.intentions_default_allow,
        "acl_lists_keys": config.acl_lists_keys,
        "acl_seals_secrets": config.acl_token_secrets == "sealed",  # noqa: S105
        "acl_management": config.token_management.reveal(),
        "ca_config": config.ca_config.reveal(),
        "token_dirs": [one.strip() for one in config.token_dirs.split(",") if one.strip()],
        "trust_domain": config.trust_domain,
        "mesh_enabled": config.mesh_enabled,
        "health_history_retention_s": config.health_history_retention_s,
        "health_history_mb": config.health_history_mb,
        "peering_enabled": config.peering_enabled,
        "allow_auto_encrypt": config.allow_auto_encrypt,
        "required_ca_file": config.check_ca_file if config.rpc_verify else "",
        "required_ca_path": config.check_ca_path if config.rpc_verify else "",
        "cert_file": config.check_cert_file,
        "key_file": config.check_key_file,
        "node_networks": list(config.node_networks),
        "wan_networks": list(config.wan_networks),
        "links_through_gateways": config.links_through_gateways,
        "first_autopilot": _first_autopilot(config),
        "first_entries": config.first_entries.reveal(),
        "max_feature_level": config.max_feature_level,
        "max_feature_level_where": config.max_feature_level_where,
        "stop_on_divergence": config.stop_on_divergence,
        "transfer_slow_leader": config.transfer_slow_leader,
        "log_level": config.log_level,
        "log_json": config.log_json,
        "log_outputs": log_outputs(config)._asdict(),
        "version": __version__,
    }


def _joins_wan(config: Config) -> bool:
    return bool(config.retry_join_wan or config.start_join_wan or config.join_wan_sources)


def _wan_port(config: Config) -> int:
    """Return the `ports.serf_wan` on which a development server also serves RPC, or 0.

    Development servers on one address differ only in their ports, so one cannot derive another's server port.
    """
    taken = (config.http_port, config.https_port, config.dns_port, config.grpc_port, config.grpc_tls_port)
    is_wanted = config.dev and config.wan_port > 0 and config.wan_port not in (DEFAULTS["wan_port"], *taken)
    return config.wan_port if is_wanted else 0


def log_outputs(config: Config) -> LogOutputs:
    facility = config.syslog_facility if config.enable_syslog else ""
    return LogOutputs(config.log_file, config.log_rotate_bytes, config.log_rotate_s, config.log_max_files, facility)


def _first_autopilot(config: Config) -> dict[str, object] | None:
    """Return the fields of the initial `SetAutopilot` command, or None if all have their defaults."""
    if all(getattr(config, name) == default for name, default in DEFAULTS.items() if name.startswith("autopilot_")):
        return None
    return {
        "cleanup_dead_servers": config.autopilot_cleanup,
        "last_contact_threshold_ms": round(config.autopilot_contact_s * 1000),
        "max_trailing_logs": config.autopilot_trailing,
        "min_quorum": config.autopilot_min_quorum,
        "server_stabilization_time_ms": round(config.autopilot_stable_s * 1000),
    }


def secrets(config: Config) -> tuple[Secret, ...]:
    """Return the secrets with which this node may enrol. A node that already has a certificate needs none."""
    encrypt = config.encrypt.reveal() or None
    joins = (*config.retry_join, *config.start_join)
    addresses = (config.bind_addr, config.advertise_addr or config.bind_addr)
    is_local = all(map(is_loopback, [*addresses, *joins]))
    if config.dev and encrypt is None and not joins and is_local:
        try:
            return (local_secret(local_secret_path()),)  # so that this user's development servers can link
        except BadRequest:
            return (parse_secret(generate_secret()),)  # -dev must start without a home directory, too
    joins_others = joins or config.join_sources or _joins_wan(config)
    if config.dev and encrypt is None and not joins_others:
        return (parse_secret(generate_secret()),)
    # Keep using this user's local key if it exists: new nodes on this machine identify the cluster only by it.
    founding_key = Path(data_dir(config)) / FOUNDING_KEY
    has_own_key = bool(data_dir(config)) and founding_key.exists()  # `rostra init` creates one on loopback, too
    goes_on = is_local and not has_own_key and local_secret_path().exists()
    if encrypt is None and data_dir(config) and has_certificate(data_dir(config)) and not goes_on:
        return ()
    if encrypt is None and data_dir(config) and _bootstraps_alone(config) and (has_own_key or not is_local):
        # This node bootstraps a cluster that others join with join tokens. Its own secret serves until the CA exists.
        return (local_secret(founding_key),)
    return resolve_secrets(encrypt.split(",") if encrypt else None, [*addresses, *joins])


def check_can_enrol(config: Config) -> None:
    """Raise the error of `secrets` for a new node that has neither a secret nor a join token. Creates no file."""
    if config.dev or config.encrypt.reveal() or config.join_token.reveal() or _bootstraps_alone(config):
        return
    if not has_certificate(config.data_dir):
        addresses = (config.bind_addr, config.advertise_addr or config.bind_addr)
        require_loopback([*addresses, *config.retry_join, *config.start_join])


def _bootstraps_alone(config: Config) -> bool:
    has_joins = bool(config.retry_join or config.start_join)
    return config.server and (config.bootstrap or (config.bootstrap_expect == 1 and not has_joins))


def keeps_tokens(config: Config) -> bool:
    """Return whether the agent's ACL tokens are persisted in the data directory.

    Configuring a join token turns persistence on, as does `acl.enable_token_persistence`.
    """
    return bool(data_dir(config)) and (config.keep_tokens or bool(config.join_token.reveal()))


def data_dir(config: Config) -> str:
    """Return the data directory, or "" in development mode, which persists nothing."""
    return "" if config.dev else config.data_dir


def _with_port(host: str, port: int) -> str:
    """Return the join address `host` with the port `port`, replacing any port that the address already has."""
    bare, _ = split_optional_port(host)
    return host_port(bare, port)
