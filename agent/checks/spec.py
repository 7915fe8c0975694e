"""`CheckSpec`, the form in which the agent stores a check of any type.

All types share this one flat class, so that the agent can read checks that another version saved to disk.
`agent/definitions/definition.py` builds specs from definitions. `kinds.py` lists the fields that each type uses.
"""

from dataclasses import dataclass, field

TIMEOUT_DEFAULT_S = 10.0
OUTPUT_BYTES_MAX = 4096
#: The name of a sidecar's default TCP check.
SIDECAR_LISTENING = "Connect Sidecar Listening"
GATEWAY_LISTENING = "Mesh Gateway Listening"


@dataclass(frozen=True, slots=True)
class CheckSpec:
    """The settings of one check: its target, its interval, and its status thresholds."""

    id: str
    name: str
    type: str  # the name of its kind
    status: str = "critical"  # until the first result
    notes: str = ""
    service_id: str = ""
    token: str = ""
    interval_s: float = 0.0
    timeout_s: float = TIMEOUT_DEFAULT_S
    ttl_s: float = 0.0
    http: str = ""
    method: str = ""
    header: dict[str, tuple[str, ...]] = field(default_factory=dict)
    body: str = ""
    tls_skip_verify: bool = False
    tls_server_name: str = ""
    disable_redirects: bool = False
    tcp: str = ""
    tcp_use_tls: bool = False
    args: tuple[str, ...] = ()
    docker_container_id: str = ""
    alias_node: str = ""
    alias_service: str = ""
    grpc: str = ""
    grpc_use_tls: bool = False
    udp: str = ""
    h2ping: str = ""
    h2ping_use_tls: bool = True
    os_service: str = ""
    success_before_passing: int = 0
    failures_before_warning: int = 0
    failures_before_critical: int = 0
    disable_flap_damping: bool = False
    enable_flap_damping: bool = False  # the definition explicitly sets `disable_flap_damping` to false
    deregister_after_s: float = 0.0  # 0: never
    output_bytes_max: int = OUTPUT_BYTES_MAX
    expected_statuses: tuple[int, ...] = ()  # none: 2xx
    tls_ca_file: str = ""
    tls_cert_file: str = ""
    tls_key_file: str = ""
