"""What is known of a host, its agent and its cluster when `rostra doctor` judges. Values only.

None stands for what is absent or could not be determined. `Facts.unfinished` tells the two apart.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from rostra.agent.config import Config


class File(NamedTuple):
    """`is_secret`: nobody but its owner, its group and root may read it; a `is_key` is for the owner alone."""

    path: str
    uid: int
    gid: int
    mode: int  # permissions and type, as in `st_mode`
    is_secret: bool = False
    is_key: bool = False


class User(NamedTuple):
    """Who runs the agent: the owner of its data directory."""

    uid: int
    name: str
    gids: frozenset[int]


class Disk(NamedTuple):
    """Of the data directory. `sync_s`: the fastest of some syncs."""

    free_bytes: int
    free_files: int | None  # None: this file system does not count them
    is_read_only: bool
    sync_s: float | None = None


class Process(NamedTuple):
    """`open_files`: how many it may have."""

    pid: int
    open_files: int


class Port(NamedTuple):
    """One that the configuration names."""

    what: str  # HTTP, DNS, …
    setting: str
    protocol: str  # tcp, udp
    host: str
    number: int


class Listener(NamedTuple):
    """A port that a program of this host has. `pid` is 0 where this user may not know."""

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
    """What a server says to this node. `unreachable`, `distrust`, `refusal`: why it says nothing more, or ""."""

    address: str
    name: str = ""
    unreachable: str = ""
    distrust: str = ""
    refusal: str = ""
    version: str = ""
    clock_off_s: float | None = None  # its clock is so much ahead of ours, at least
    is_here: bool = False  # it is the server of this host
    near: tuple[tuple[str, str], ...] | None = None  # the bounds that it is near: what it has found, and what helps


class AgentStatus(NamedTuple):
    """What this host's agent answers over HTTP. `error`: why it does not, or ""."""

    address: str
    error: str = ""
    version: str = ""
    leader: str | None = None
    #: Of the agent's own token: whether servers know it, and what it may not do, as `node:write on n1`.
    token_is_known: bool | None = None
    lacks: tuple[str, ...] = ()
    #: Why the tokens could not be tested, and why not all proxies could be read; or "".
    tokens_skipped: str = ""
    proxies_skipped: str = ""
    #: Sidecars and other proxies of this host: (id, port).
    proxies: tuple[tuple[str, int], ...] = ()
    #: What `rostra proxy status` calls problems, each with its proxy.
    envoy_problems: tuple[str, ...] = ()
    #: Proxies that are closed because a token is refused: what was found, and what to do.
    proxy_token_problems: tuple[tuple[str, str], ...] = ()
    #: Why the HTTP fast path cannot work, or ""; and the settings that turn it off.
    fast_path_problem: str | None = None
    fast_path_disabled_by: tuple[str, ...] = ()
    #: The agent's `consul_api`, and the responses that depended on it: (count, route, User-Agent, row of the table).
    consul_api: str = ""
    api_differences: tuple[tuple[int, str, str, str], ...] = ()


@dataclass(frozen=True, slots=True)
class Facts:
    now: float
    version: str
    #: What is wrong with the configuration; then there is no `config`.
    config_problems: tuple[str, ...] = ()
    #: With the files for HTTPS alone.
    https_problem: str = ""
    config: Config | None = None
    user: User | None = None
    config_files: tuple[File, ...] = ()
    data_files: tuple[File, ...] = ()
    #: Version of the data directory, and the one that this program knows.
    data_format: tuple[int, int] | None = None
    disk: Disk | None = None
    #: Addresses of the configuration that this host does not have.
    foreign_addresses: tuple[str, ...] = ()
    ports: tuple[Port, ...] = ()
    listeners: tuple[Listener, ...] | None = None
    #: The agent, and the server's core where there is one; None while it does not run.
    agent: Process | None = None
    server_process: Process | None = None
    api: AgentStatus | None = None
    certificates: tuple[Certificate, ...] = ()
    #: Why this node can show the servers nothing, or "".
    no_identity: str = ""
    join_token_problem: str = ""
    uses_join_token: bool = False
    servers: tuple[ServerStatus, ...] | None = None
    #: Join addresses where nobody answers, and why.
    joins: Mapping[str, str] | None = None
    #: What went wrong with a question to the agent's DNS, by address; "" where it answered.
    dns: Mapping[str, str] | None = None
    #: The same through the resolver of this host; None where it is not set up to ask the agent.
    resolver: str | None = None
    recursors: Mapping[str, str] = field(default_factory=dict)
    #: The probes that failed or timed out, each with the reason.
    unfinished: Mapping[str, str] = field(default_factory=dict)
