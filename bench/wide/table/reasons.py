"""Why a declaration has no row. A name that ends in "after a change" lacks only that row."""

from fnmatch import fnmatchcase

AFTER_A_CHANGE = " after a change"

#: Each reason, with the glob patterns of the declarations to which it applies.
REASONS: dict[str, tuple[str, ...]] = {
    "Rostra refuses every such request": (
        "PUT /v1/acl/create",
        "PUT /v1/acl/update",
        "PUT /v1/acl/destroy/*",
        "PUT /v1/acl/clone/*",
        "GET /v1/acl/info/*",
        "GET /v1/acl/list",
        "* /v1/acl/rules/translate*",
        "* /v1/operator/keyring",
        "GET /v1/operator/utilization",
        "rostra keyring",
    ),
    "it succeeds only once in a cluster": ("PUT /v1/acl/bootstrap", "rostra acl bootstrap"),
    "it runs until it is stopped, or for a set time": (
        "GET /v1/agent/monitor",
        "GET /v1/agent/metrics/stream",
        "rostra agent",
        "rostra server",
        "rostra connect proxy",
        "rostra connect proxies",
        "rostra debug",
        "rostra exec",
        "rostra mesh tap",
        "rostra mesh top",
        "rostra monitor",
        "rostra snapshot agent",
    ),
    "it removes a member, or needs a further server or host": (
        "PUT /v1/agent/leave",
        "PUT /v1/agent/force-leave/*",
        "* /v1/operator/raft/peer",
        "* /v1/operator/raft/transfer-leader",
        "PUT /v1/operator/node/*",
        "DELETE /v1/operator/revoked-key/*",
        "rostra leave",
        "rostra force-leave",
        "rostra operator raft *-peer",
        "rostra operator raft transfer-leader",
        "rostra operator node revoke",
        "rostra operator node restore",
    ),
    "it needs another datacenter or peer": (
        "GET /v1/internal/federation-state/*",
        "* /v1/link/*",
        "POST /v1/peering/establish",
        "POST /v1/operator/primary/*",
        "* /v1/operator/overrides/token/*",
        "* /v1/operator/overrides/intention",
        "rostra link accept",
        "rostra link *block",
        "rostra link create",
        "rostra link establish",
        "rostra link follow",
        "rostra link promote",
        "rostra link remove",
        "rostra peering establish",
    ),
    "it needs a running proxy": (
        "* /v1/agent/connect/envoy/*",
        "* /v1/agent/connect/proxy/*",
        "PUT /v1/agent/connect/flows/*",
        "rostra connect envoy",
        "rostra intention suggest",
        "rostra mesh check",
        "rostra mesh wait",
        "rostra proxy clusters",
        "rostra proxy config",
        "rostra proxy log-level",
        "rostra proxy routes",
        "rostra traffic fault",
        "rostra traffic rollback",
        "rostra traffic shift",
        "rostra troubleshoot proxy",
        "rostra troubleshoot upstreams",
    ),
    "it needs an identity provider, an outside CA, Prometheus, a trace collector or a recursor": (
        "POST /v1/acl/oidc/*",
        "PUT /v1/connect/ca/chain",
        "PUT /v1/connect/ca/csr",
        "GET /v1/internal/ui/metrics-proxy/*",
        "rostra connect ca csr",
        "rostra connect ca import",
        "rostra trace *",
        "DNS outside",
    ),
    "it needs an audit log, which would slow the writes of one side": ("GET /v1/operator/audit", "rostra audit *"),
    "it is a step of a migration from Consul": ("* /v1/*/migration/*", "rostra migrate *"),
    "it is a step of a key rotation or a recovery, which is rare and changes the whole cluster": (
        "PUT /v1/connect/ca/rotation",
        "* /v1/operator/cluster-ca/*",
        "PUT /v1/operator/recovery-key",
        "PUT /v1/rostra/index",
        "rostra connect ca rotate",
        "rostra operator cluster-ca rotate",
        "rostra operator cluster-ca *-secret",
        "rostra recover *",
        "rostra recovery-key create",
        "rostra snapshot verify",
        "rostra tls *seal",
    ),
    "it needs root, or changes or probes the host": (
        "PUT /v1/connect/host-denies",
        "DELETE /v1/connect/host-denies",
        "rostra connect keep-redirect",
        "rostra connect redirect-traffic",
        "rostra init",
        "rostra intention block",
        "rostra intention unblock",
        "rostra troubleshoot ports",
    ),
    "Consul stores coordinates only every 5 s": ("GET /v1/coordinate/node* after a change",),
    "Consul lists an event only once gossip has delivered it": ("GET /v1/event/list after a change",),
    "no ordinary write changes the result": (
        "GET /v1/session/info/* after a change",
        "GET /v1/*connect/ca/* after a change",
        "GET /v1/internal/federation-states* after a change",
    ),
}


def reason_for(name: str) -> str:
    """Return why a declaration, or its read after a change, has no row. Return "" if no reason is recorded."""
    return next((reason for reason, patterns in REASONS.items() if any(covers(one, name) for one in patterns)), "")


def covers(pattern: str, name: str) -> bool:
    return pattern.endswith(AFTER_A_CHANGE) == name.endswith(AFTER_A_CHANGE) and fnmatchcase(name, pattern)
