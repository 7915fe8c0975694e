"""The facts about a host, its agent and its cluster that `rostra doctor` evaluates, as plain data classes.

A fact is None if the thing is absent, or if its probe failed or timed out. In the second case the probe is listed in
`Facts.unfinished`.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from rostra.agent.config import Config
from rostra.wire.methods.status import SERVER_HEALTH_PART, SLOW_LEADER_PART


class File(NamedTuple):
    """A file's owner and mode.

    If `is_secret` is true, the file must not be world-readable. If `is_key` is true, the file must be readable only by
    its owner.
    """

    path: str
    uid: int
    gid: int
    mode: int  # permissions and type, as in `st_mode`
    is_secret: bool = False
    is_key: bool = False


class User(NamedTuple):
    """The user that runs the agent: the owner of its data directory."""

    uid: int
    name: str
    gids: frozenset[int]


class Disk(NamedTuple):
    """The file system of the data directory. `sync_s` is the fastest of several syncs."""

    free_bytes: int
    free_files: int | None  # None: this file system does not count them
    is_read_only: bool
    sync_s: float | None = None


class Process(NamedTuple):
    """A running Rostra process. `open_files` is its limit of open files."""

    pid: int
    open_files: int


class Port(NamedTuple):
    """A port that the configuration tells the agent or server to listen on."""

    what: str  # HTTP, DNS, …
    setting: str
    protocol: str  # tcp, udp
    host: str
    number: int


class Listener(NamedTuple):
    """A listening socket on this host. `pid` is 0 if this user may not see its process."""

    protocol: str
    host: str
    number: int
    pid: int = 0
    program: str = ""


class Certificate(NamedTuple):
    path: str
    begin: float  # seconds since 1970
    end: float


class ServerStatus(NamedTuple):
    """The result of contacting one server. `unreachable`, `distrust` and `refusal` say why that failed, or are ""."""

    address: str
    name: str = ""
    unreachable: str = ""
    distrust: str = ""
    refusal: str = ""
    version: str = ""
    clock_off_s: float | None = None  # its clock is at least this far ahead of ours
    is_here: bool = False  # it is the server of this host
    near: tuple[tuple[str, str], ...] | None = None  # limits that it is close to, as (problem, fix)
    has_leader: bool = False
    counts_us_as_server: bool = False


class LinkStatus(NamedTuple):
    """A link to another datacenter or to a peer. `state` is one of those in `server/state/federation/link.py`."""

    name: str
    state: str
    reason: str = ""
    since_ms: int = 0
    level: int = 0  # the other site's feature level
    is_peer: bool = False
    withheld: int = 0  # the services whose import is incomplete because of the quota
    import_problem: str = ""  # why the imports across an active link are incomplete or not current
    is_optional: bool = False  # the primary has introduced it, and it has never been connected


class Replication(NamedTuple):
    """The replication of one secondary. `state` is one of those in `agent/views/replication.py`."""

    state: str
    lag_s: float = 0.0
    problem: str = ""
    primary: str = ""
    is_independent: bool = False  # the site does not follow `primary`, although its servers name it


class SiteStatus(NamedTuple):
    """This datacenter's links, and its primary, which is "" at an independent site."""

    datacenter: str
    level: int
    primary: str = ""
    links: tuple[LinkStatus, ...] = ()
    #: The sites that follow the same primary; None unless this site is a secondary and the primary has responded.
    secondaries: tuple[str, ...] | None = None
    replication: Replication | None = None  # None unless this site follows a primary, or is configured to
    blocked_tokens: int = 0
    local_denies: int = 0
    gateways: tuple[tuple[str, int, int], ...] = ()  # (site, healthy, all) of mesh gateways; this site is ""
    secondary_replication: tuple[tuple[str, Replication], ...] = ()  # at a primary: by secondary


class OfflinePart(NamedTuple):
    """The time for which DNS or the mesh can go on without servers. `limit` names what ends first."""

    is_stored: bool
    remaining_s: int | None = None  # None if the host does not have this part
    limit: str = ""


class OfflineStatus(NamedTuple):
    """The agent's report about `offline_start`."""

    is_offline: bool
    dns: OfflinePart
    mesh: OfflinePart


class AgentStatus(NamedTuple):
    """The state that this host's agent reports over HTTP. `error` says why it does not respond, or is ""."""

    address: str
    error: str = ""
    version: str = ""
    leader: str | None = None
    #: Whether the servers know the agent's token, and the missing permissions, such as `node:write on n1`.
    token_is_known: bool | None = None
    lacks: tuple[str, ...] = ()
    #: The registrations that the servers refuse, as (problem, fix), and why the list may be incomplete.
    refusals: tuple[tuple[str, str], ...] = ()
    refusals_skipped: str = ""
    #: Why the tokens could not be tested, and why not all proxies could be read; or "".
    tokens_skipped: str = ""
    proxies_skipped: str = ""
    #: Sidecars and other proxies of this host: (id, port).
    proxies: tuple[tuple[str, int], ...] = ()
    #: What `rostra proxy status` calls problems, each with its proxy.
    envoy_problems: tuple[str, ...] = ()
    #: What refuses traffic in the datacenter, and the other problems of its proxies, as (problem, fix, is a refusal).
    traffic: tuple[tuple[str, str, bool], ...] = ()
    traffic_skipped: str = ""
    #: The protective fields of stored configuration entries that no proxy applies, and why those could not be read.
    unapplied_fields: tuple[str, ...] = ()
    entries_skipped: str = ""
    #: Proxies that are closed because a token is refused: what was found, and what to do.
    proxy_token_problems: tuple[tuple[str, str], ...] = ()
    #: The settings that turn the HTTP fast path off, or None if the agent does not report them.
    fast_path_disabled_by: tuple[str, ...] | None = None
    #: The agent's `consul_api`, and the responses that depended on it: (count, route, User-Agent, row of the table).
    consul_api: str = ""
    api_differences: tuple[tuple[int, str, str, str], ...] = ()
    #: None if the agent or its servers do not support links, or for the reason in `site_skipped`.
    site: SiteStatus | None = None
    site_skipped: str = ""
    #: A summary of the live migration from Consul, or "" without one; its problems; and why it could not be read.
    migration: str = ""
    migration_problems: tuple[str, ...] = ()
    migration_skipped: str = ""
    #: The conditions of the agent and the servers, as (description, remedy, is critical); None if unread.
    conditions: tuple[tuple[str, str, bool], ...] | None = None
    conditions_skipped: str = ""
    #: Those conditions that name a server which is not current, as (problem, remedy).
    sick_servers: tuple[tuple[str, str], ...] = ()
    #: None for the reason in `offline_skipped`.
    offline: OfflineStatus | None = None
    offline_skipped: str = ""
    #: No configuration was found or given, and the defaults of -dev do not describe this agent.
    is_config_unknown: bool = False
    #: The versions of the Envoys that are connected to the agent.
    envoy_versions: tuple[str, ...] = ()
    #: "" unless the agent runs from a bundle.
    build: str = ""


class Redirect(NamedTuple):
    """The confirmed nftables rules of a transparent proxy."""

    table: str
    is_in_force: bool | None  # None if this user may not list the rules
    has_keeper: bool


@dataclass(frozen=True, slots=True)
class Facts:
    now: float
    version: str
    #: The build of this command; "" unless it runs from a bundle.
    build: str = ""
    #: Errors in the configuration. If there are any, `config` is None.
    config_problems: tuple[str, ...] = ()
    #: An error that concerns only the HTTPS certificate files.
    https_problem: str = ""
    config: Config | None = None
    user: User | None = None
    config_files: tuple[File, ...] = ()
    data_files: tuple[File, ...] = ()
    #: The errors of the node's startup checks: "" if they pass, and None without a data directory.
    format_problem: str | None = None
    files_problem: str | None = None
    disk: Disk | None = None
    #: Addresses of the configuration that this host does not have.
    foreign_addresses: tuple[str, ...] = ()
    ports: tuple[Port, ...] = ()
    listeners: tuple[Listener, ...] | None = None
    #: The agent and the server process; each is None if it is not running.
    agent: Process | None = None
    server_process: Process | None = None
    api: AgentStatus | None = None
    certificates: tuple[Certificate, ...] = ()
    served_certificates: tuple[Certificate, ...] = ()
    #: Why this node cannot authenticate to the servers, or "".
    no_identity: str = ""
    join_token_problem: str = ""
    uses_join_token: bool = False
    servers: tuple[ServerStatus, ...] | None = None
    #: Join addresses that do not respond, each with the reason.
    joins: Mapping[str, str] | None = None
    #: The error of a test query to each DNS address of the agent; "" if it succeeded.
    dns: Mapping[str, str] | None = None
    #: The error of that query through this host's resolver; None if it does not forward to the agent.
    resolver: str | None = None
    recursors: Mapping[str, str] = field(default_factory=dict)
    redirects: tuple[Redirect, ...] = ()
    #: None if rostra-firewall.service is not enabled, or this user may not list its rules.
    has_firewall_rules: bool | None = None
    #: By unit, the libraries that were replaced after its start; None if its processes cannot be inspected.
    replaced_libraries: Mapping[str, list[str]] | None = None
    #: The cluster admits nodes by `encrypt`, as far as this node knows.
    trusts_secret: bool = False
    recovery_keys: tuple[str, ...] = ()
    #: What this version will change on a host that an earlier release has run.
    upcoming_changes: tuple[str, ...] = ()
    #: The stored entries and policies with a protection that cannot work.
    stored_without_effect: tuple[str, ...] = ()
    #: The replacements for advice that needs systemd.
    without_systemd: Mapping[str, str] = field(default_factory=dict)
    #: The probes that failed or timed out, each with the reason.
    unfinished: Mapping[str, str] = field(default_factory=dict)


def names_sick_server(part: str) -> bool:
    """Return whether the conditions of a part belong in `AgentStatus.sick_servers`."""
    return part in (SERVER_HEALTH_PART, SLOW_LEADER_PART)
