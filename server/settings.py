"""The settings of a server process. They come from flags, or as msgpack over a socket from the agent that spawns it."""

from dataclasses import dataclass, fields
from typing import Any

from rostra.wire.conventions.access_policy import AccessPolicy
from rostra.wire.errors import BadRequest


@dataclass(frozen=True, slots=True)
class ServerSettings:
    """The settings of one server. Times are in seconds.

    `secrets` are the cluster secrets in base64, as in `encrypt`. They are never logged or passed on a command line.
    """

    node_name: str
    data_dir: str  # "" in dev mode: nothing is kept
    bind: str
    advertise: str
    datacenter: str = "dc1"
    primary_datacenter: str = ""  # as configured; the replicated `PrimaryRow` takes precedence
    makes_links: bool = True  # the agent has `link_token`, `retry_join_wan` or the like
    advertise_wan: str = ""  # the address for other datacenters; "" is `advertise`
    rpc_port: int = 8300
    serf_port: int = 8301
    wan_port: int = 0  # a second RPC port, for `join -wan` between development servers; 0: none
    bootstrap_expect: int = 0
    non_voting_server: bool = False  # a replica of everything that never votes
    candidates: tuple[str, ...] = ()  # host:port of other servers' RPC
    secrets: tuple[str, ...] = ()
    secrets_are_local: bool = False  # generated on this machine instead of taken from `encrypt`
    node_id: str = ""
    dev: bool = False
    retry_interval_s: float = 30.0
    reconnect_timeout_s: float = 0.0  # 0: absent clients are never removed
    election_min_s: float = 0.4
    election_max_s: float = 0.7
    heartbeat_s: float = 0.1
    acl_enabled: bool = False
    acl_default_allow: bool = True
    intentions_default_allow: bool = True  # the agents enforce it
    acl_lists_keys: bool = False
    acl_seals_secrets: bool = False  # `acl.token_secrets` is "sealed"
    acl_management: str = ""  # the secret of the management token, which is created if there is none
    ca_config: str = ""  # of the mesh's first root, as JSON; it may hold a key or a token
    token_dirs: tuple[str, ...] = ()  # if any, the only directories from which credentials for Vault are read
    trust_domain: str = ""  # of that root; "" derives it from the cluster's ID
    mesh_enabled: bool = True
    peering_enabled: bool = True
    allow_auto_encrypt: bool = False
    required_ca_file: str = ""  # with this or the next, a newcomer needs a certificate besides the shared secret
    required_ca_path: str = ""
    cert_file: str = ""  # this server's own such certificate
    key_file: str = ""
    node_networks: tuple[str, ...] = ()  # CIDRs from which nodes may connect; empty allows all
    wan_networks: tuple[str, ...] = ()  # the same for servers of other datacenters
    links_through_gateways: bool = False  # `connect.enable_mesh_gateway_wan_federation`
    first_autopilot: dict[str, Any] | None = None  # fields of `SetAutopilot`, for a cluster that has none yet
    first_entries: str = ""  # configuration entries, as JSON
    health_history_retention_s: float = 7 * 86400.0
    health_history_mb: int = 64
    max_feature_level: int = 0  # 0: not set
    max_feature_level_where: str = ""
    stop_on_divergence: bool = True
    transfer_slow_leader: bool = True
    log_level: str = "info"
    log_json: bool = False
    log_outputs: dict[str, Any] | None = None  # fields of `LogOutputs`
    version: str = ""

    @property
    def access_policy(self) -> AccessPolicy:
        denies_requests = self.acl_enabled and not self.acl_default_allow
        return AccessPolicy(self.acl_enabled, denies_requests, not self.intentions_default_allow)

    @classmethod
    def from_map(cls, message: object) -> ServerSettings:
        """Parse the agent's message. Raises BadRequest if an agent of another version sends unknown settings."""
        known = {f.name for f in fields(cls)}
        if not isinstance(message, dict) or not set(message) <= known:
            raise BadRequest("the agent that started this server is of another version; restart both from one version")
        return cls(**message)
