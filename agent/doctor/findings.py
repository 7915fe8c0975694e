"""The table of the tests of `rostra doctor`, and their evaluation against the collected facts. Does no IO.

Each test states a condition that holds on a healthy host. Scripts rely on the tests' names, so a name never changes;
docs/reference/diagnostics.md lists them all. If a test fails only because another test (listed in its `because`)
failed, it is reported as skipped. A test that lacks the facts it needs does not pass: it returns `NotRun` with the
reason.
"""

from __future__ import annotations

import math
import re
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from rostra.agent.config import Config
from rostra.agent.definitions.values import ANY_ADDRESS
from rostra.agent.doctor import checklist, links
from rostra.agent.doctor.facts import (
    AgentStatus,
    Certificate,
    Facts,
    File,
    Listener,
    OfflineStatus,
    Port,
    ServerStatus,
    SiteStatus,
    User,
)
from rostra.agent.run import FDS_NEEDED
from rostra.agent.xds.pinned import missing_fixes
from rostra.runtime.consul_version import CURRENT, LEGACY
from rostra.wire.values.address import host_port

SPACE_MIN_BYTES = 200 << 20
FILES_MIN = 1000
#: Each write waits until a majority has synced. Server disks take one to ten milliseconds.
SYNC_MAX_S = 0.05
#: Logins, tokens and certificates depend on the clock.
CLOCK_OFF_MAX_S = 5.0
#: Fraction of a certificate's lifetime. Agents renew theirs before 0.9.
RENEWED_BY = 0.92
#: Paths named in one finding, so that ten thousand files with a wrong owner are one line.
NAMED_MAX = 3
#: At most this many clients that depend on `consul_api` get a note.
CLIENTS_SHOWN_MAX = 10

FAULT = "fault"
HEALTHY = "healthy"
UNKNOWN = "unknown"


class Problem(NamedTuple):
    """A problem that a test found. If `fix` is empty, the test's default fix is shown."""

    found: str
    fix: str = ""


@dataclass(frozen=True)
class NotRun:
    """The reason why a test has no result.

    `is_skipped` is true if the test should have run, which makes the report incomplete. It is false if the test does
    not apply to this host.
    """

    reason: str
    is_skipped: bool = True

    @property
    def needs_servers(self) -> bool:
        """True if an outage of the servers is the reason."""
        return self.reason in _OF_OUTAGE


def _not_applicable(reason: str) -> NotRun:
    return NotRun(reason, is_skipped=False)


Verdict = Iterable[Problem] | NotRun

_NO_CONFIG = NotRun("the configuration cannot be read")
_UNKNOWN_CONFIG = NotRun("it needs the agent's configuration: give -config-dir or -config-file on the agent's host")
_NO_AGENT = NotRun("the agent is not running")
_NO_LISTENERS = NotRun("the open ports of this host could not be listed")
_NO_IDENTITY = NotRun("this node has no usable identity")
_NO_SERVER = NotRun("no server responded")
_OF_OUTAGE = (
    "a server is unreachable",
    _NO_SERVER.reason,
    "the cluster has no leader",
    "it depends on server-ports, which failed",
)
_NO_DATA = _not_applicable("there is no data directory")

#: Tests that need only the agent's responses, and neither its configuration nor its host.
_API_ONLY = (
    *("http-fast-path", "consul-api", "proxy-tokens", "envoy", "config-entries", "leader", "offline-start", "parts"),
    *("links", "imports", "mesh-gateways", "link-levels", "replication", "local-overrides", "migration"),
    *("agent-rights", "refused-traffic", "server-health"),
)


class Test(NamedTuple):
    name: str
    holds: str
    fix: str
    judge: Callable[[Facts], Verdict]
    because: tuple[str, ...] = ()  # tests whose failure explains a failure of this one
    notes: Callable[[Facts], Sequence[str]] | None = None  # remarks that are not failures
    needs: tuple[str, ...] = ()  # probes of `examine.gather`: the test is skipped if one of them did not finish


class Finding(NamedTuple):
    """One line of the report of `rostra doctor`.

    `status` is FAULT, HEALTHY or UNKNOWN. For FAULT, `found` describes the problem and `fix` says how to fix it. For
    HEALTHY, `found` may hold an informational note. For UNKNOWN, `not_run` says why the test did not run.
    """

    name: str
    status: str
    holds: str
    found: str = ""
    fix: str = ""
    not_run: NotRun | None = None


def examine(facts: Facts) -> list[Finding]:
    """Run all tests in order. A test with several problems or notes gives several findings."""
    verdicts = {test.name: _verdict(test, facts) for test in TESTS}
    failed = {name for name, verdict in verdicts.items() if isinstance(verdict, list) and verdict}
    findings = []
    for test in TESTS:
        faults = verdicts[test.name]
        if test.name in failed and (causes := [cause for cause in test.because if cause in failed]):
            faults = NotRun(f"it depends on {causes[0]}, which failed")
        if isinstance(faults, NotRun):
            findings.append(Finding(test.name, UNKNOWN, test.holds, not_run=faults))
            continue
        lines = [Finding(test.name, FAULT, test.holds, f.found, f.fix or test.fix) for f in faults]
        lines += [Finding(test.name, HEALTHY, test.holds, note) for note in (test.notes(facts) if test.notes else ())]
        findings += lines or [Finding(test.name, HEALTHY, test.holds)]
    for command, instead in facts.without_systemd.items():
        findings = [
            one._replace(found=one.found.replace(command, instead), fix=one.fix.replace(command, instead))
            for one in findings
        ]
    return findings


def _verdict(test: Test, facts: Facts) -> list[Problem] | NotRun:
    if facts.config is None and test.name != "configuration":
        return _NO_CONFIG
    if facts.api is not None and facts.api.is_config_unknown and test.name not in _API_ONLY:
        return _verdict_without_config(test, facts.api)
    verdict = test.judge(facts)
    found = verdict if isinstance(verdict, NotRun) else list(verdict)
    if reasons := [facts.unfinished[probe] for probe in test.needs if probe in facts.unfinished]:
        return found if isinstance(found, list) and found else NotRun(reasons[0])
    return found


def _verdict_without_config(test: Test, api: AgentStatus) -> list[Problem] | NotRun:
    """Judge a test of the host when only the agent's address is known. A response proves that the agent runs."""
    if test.name == "agent":
        fix = "start the agent, or correct its address with -http-addr"
        return [Problem(api.error, fix)] if api.error else []
    if test.name == "agent-answers":
        return _NO_AGENT if api.error else []
    return _UNKNOWN_CONFIG


def _no_api(facts: Facts) -> NotRun:
    return _NO_AGENT if facts.agent is None else NotRun("the agent's HTTP API does not respond")


def _no_servers(facts: Facts) -> NotRun:
    """Return the reason for not running a test that needs data from the servers, when no server has supplied
    that data.
    """
    if facts.config is not None and facts.config.dev:
        return _not_applicable("a development agent has no other servers")
    if facts.no_identity:
        return _NO_IDENTITY
    if any(one.name and not one.refusal for one in facts.servers or ()):
        return NotRun("the servers run an older version that does not report this")
    return _NO_SERVER if facts.servers else NotRun("this node knows no server to ask")


# -- files and disk ----------------------------------------------------------------------------------------------------


def _configuration(facts: Facts) -> Verdict:
    if facts.config is not None and not facts.config_files and facts.config.dev:
        return _not_applicable("no configuration file was found or given, so the defaults of -dev are assumed")
    return [Problem(problem) for problem in facts.config_problems]


def _settings(facts: Facts) -> Verdict:
    return _NO_CONFIG if facts.config is None else [Problem(exposure) for exposure in facts.config.exposures]


_TOKEN_SECRETS = {
    "hashed": (
        'acl.token_secrets is "hashed": a token that is read back shows <hidden> as its secret. If Terraform'
        " (consul_acl_token_secret_id), Ansible (consul_token) or a script needs that secret,"
        ' set "sealed" on all servers'
    ),
    "sealed": (
        'acl.token_secrets is "sealed": acl:write, a server\'s data directory, or a snapshot together with `encrypt`'
        ' reveals the secrets of tokens. If no program reads them back, "hashed" on all servers is safer'
    ),
}


_DRAIN_PROXIES = (
    "this host was upgraded from a release without draining, so deregistering a sidecar or gateway closes its"
    ' connections at once. Set `proxy { drain_timeout = "30s" }` (Ansible: in rostra_config) and reload the agent,'
    ' or set "0s" to keep that'
)


def _settings_notes(facts: Facts) -> Sequence[str]:
    config = facts.config
    if config is None:
        return ()
    notes = [concern for concern in config.concerns if concern not in config.exposures]
    if config.server and config.acl_enabled:
        notes.append(_TOKEN_SECRETS[config.acl_token_secrets])
    if not config.drains_by_default and not config.is_drain_timeout_set:
        notes.append(_DRAIN_PROXIES)
    if config.max_feature_level and not config.server:  # a server reports its own as a condition
        notes.append(
            f"{config.hold} holds only this client's files, not the"
            " cluster's feature level. To finish the upgrade, remove the setting and restart the agent"
        )
    return notes


def _config_access(facts: Facts) -> Verdict:
    user = facts.user
    if user is None:
        return _NO_DATA
    hidden = [file.path for file in facts.config_files if not _may_read(user, file)]
    return [Problem(f"the agent's user {user.name} cannot read {_some(hidden)}")] if hidden else []


def _may_read(user: User, file: File) -> bool:
    wanted = 0o5 if stat.S_ISDIR(file.mode) else 0o4
    if user.uid == file.uid:
        shift = 6
    elif file.gid in user.gids:
        shift = 3
    else:
        shift = 0
    return user.uid == 0 or file.mode >> shift & wanted == wanted


def _secrets(facts: Facts) -> Verdict:
    faults = []
    for file in (*facts.config_files, *facts.data_files):
        if file.is_key:
            others = 0o077
        elif file.is_secret:
            others = 0o004
        else:
            others = 0
        if file.mode & others:
            closed = "0600" if file.is_key else "o-rwx"
            message = f"{file.path} contains a secret and is readable by other users"
            faults.append(Problem(message, f"chmod {closed} {file.path}"))
    return faults


def _data_owner(facts: Facts) -> Verdict:
    user = facts.user
    if user is None or facts.config is None:
        return _NO_DATA
    foreign = [file.path for file in facts.data_files if file.uid != user.uid and "/lost+found" not in file.path]
    fix = f"chown -R {user.name} {facts.config.data_dir}, and start the agent only as {user.name}"
    return [Problem(f"{_some(foreign)}: not owned by the agent's user {user.name}", fix)] if foreign else []


def _startup_error(message: str | None) -> Verdict:
    """Split the error of a startup check into the problem and the remedy."""
    if message is None:
        return _NO_DATA
    return [Problem(*re.split(r"(?<=Nothing was changed)[.;] |; ", message, maxsplit=1))] if message else []


def _is_writable(facts: Facts) -> Verdict:
    if facts.disk is None or facts.config is None:
        return _NO_DATA
    return [Problem(f"{facts.config.data_dir} is on a read-only file system")] if facts.disk.is_read_only else []


def _disk_space(facts: Facts) -> Verdict:
    if facts.disk is None or facts.config is None:
        return _NO_DATA
    free = facts.disk.free_bytes
    message = f"{facts.config.data_dir} has {free >> 20} MB free (minimum {SPACE_MIN_BYTES >> 20} MB)"
    return [Problem(message)] if free < SPACE_MIN_BYTES else []


def _disk_files(facts: Facts) -> Verdict:
    if facts.disk is None or facts.config is None:
        return _NO_DATA
    if facts.disk.free_files is None:
        return _not_applicable("this file system has no inode limit")
    free = facts.disk.free_files
    message = f"{facts.config.data_dir} has {free} free inodes (minimum {FILES_MIN})"
    return [Problem(message)] if free < FILES_MIN else []


def _disk_sync(facts: Facts) -> Verdict:
    if facts.disk is None:
        return _NO_DATA
    if facts.disk.sync_s is None:
        return NotRun("a test file could not be written to the data directory")
    if facts.disk.sync_s == math.inf:
        return [Problem("a sync failed or did not finish", "look for disk errors in `dmesg`, and replace the disk")]
    took = facts.disk.sync_s * 1000
    most = SYNC_MAX_S * 1000
    return [Problem(f"the fastest sync took {took:.0f} ms (limit {most:.0f} ms)")] if took > most else []


# -- addresses, ports and processes ------------------------------------------------------------------------------------


def _address(facts: Facts) -> Verdict:
    return [Problem(f"{address} is not an address of this host") for address in facts.foreign_addresses]


def _port_taken(facts: Facts) -> Verdict:
    if facts.listeners is None:
        return _NO_LISTENERS
    own = {process.pid for process in (facts.agent, facts.server_process) if process is not None}
    faults = {}
    for port in facts.ports:
        for listener in _at(port, facts.listeners):
            # If the owning process is hidden, assume that it is the agent, provided that one is running.
            if listener.pid not in own if listener.pid else not own:
                who = f"{listener.program} (process {listener.pid})" if listener.pid else "another program"
                message = f"{_shown(port)} is in use by {who}"
                faults[message] = Problem(message, f"stop that program, or set {port.setting} to another port")
    return list(faults.values())


def _port_closed(facts: Facts) -> Verdict:
    if facts.listeners is None or facts.agent is None:
        return _NO_AGENT if facts.agent is None else _NO_LISTENERS
    closed = [
        port
        for port in facts.ports
        if not _at(port, facts.listeners) and (port.setting != "ports.server" or facts.server_process is not None)
    ]
    return [Problem(f"nothing listens on {message}") for message in dict.fromkeys(map(_shown, closed))]


def _at(port: Port, listeners: Iterable[Listener]) -> list[Listener]:
    """Return the listeners that occupy this port."""
    return [
        one
        for one in listeners
        if (one.protocol, one.number) == (port.protocol, port.number)
        and (one.host == port.host or {one.host, port.host} & set(ANY_ADDRESS))
    ]


def _shown(port: Port) -> str:
    return f"{host_port(port.host, port.number)} ({port.what})"


def _agent(facts: Facts) -> Verdict:
    return [] if facts.agent is not None else [Problem("no agent is running on this host")]


def _server(facts: Facts) -> Verdict:
    if facts.config is None or not facts.config.server or facts.config.dev:
        return _not_applicable("this node is a client or a development agent")
    if facts.agent is None:
        return _NO_AGENT
    return (
        []
        if facts.server_process is not None
        else [Problem("this node is a server, but its server process is not running")]
    )


def _open_files(facts: Facts) -> Verdict:
    running = [process for process in (facts.agent, facts.server_process) if process is not None]
    if not running:
        return _NO_AGENT
    few = [process for process in running if process.open_files < FDS_NEEDED]
    return [Problem(f"process {p.pid} may open {p.open_files} files (minimum {FDS_NEEDED})") for p in few]


def _agent_answers(facts: Facts) -> Verdict:
    api = facts.api
    if api is None or facts.agent is None:
        return _no_api(facts)
    return [Problem(f"process {facts.agent.pid} is running but does not respond: {api.error}")] if api.error else []


def _agent_version(facts: Facts) -> Verdict:
    if facts.api is None or facts.api.error:
        return _no_api(facts)
    if not facts.api.version:
        return NotRun("the agent does not report a version of Rostra")
    runs = facts.api.version
    return [Problem(f"the agent runs {runs}, but {facts.version} is installed")] if runs != facts.version else []


def _fast_path(facts: Facts) -> Verdict:
    """Pass whenever the agent reports its fast path. Only valid settings turn it off, so this test only adds notes."""
    if facts.api is None or facts.api.error:
        return _no_api(facts)
    if facts.api.fast_path_disabled_by is None:
        return NotRun("the agent reports this only on its socket or a loopback address, and only since version 0.2")
    return []


def _fast_path_settings(facts: Facts) -> Sequence[str]:
    settings = facts.api.fast_path_disabled_by if facts.api else ()
    return [f"the HTTP fast path is off because of {', '.join(settings)}"] if settings else []


def _consul_api(facts: Facts) -> Verdict:
    """Pass whenever the agent responds. Both values of the setting `consul_api` are valid, so this test only adds
    notes.
    """
    return _no_api(facts) if facts.api is None or facts.api.error else []


def _consul_api_clients(facts: Facts) -> Sequence[str]:
    if facts.api is None:
        return []
    other = LEGACY if facts.api.consul_api == CURRENT else CURRENT
    counts = facts.api.api_differences
    notes = [
        f'consul_api = "{other}" would have changed {count} response{"s" * (count != 1)} to {route}'
        f" for {client or 'a client without User-Agent'} ({name})"
        for count, route, client, name in counts[:CLIENTS_SHOWN_MAX]
    ]
    more = len(counts) - len(notes)
    return notes + [f"{more} more routes or clients depend on consul_api: see /v1/agent/version"] * bool(more)


def _proxies(facts: Facts) -> Verdict:
    if facts.api is None or facts.api.error:
        return _no_api(facts)
    if facts.listeners is None:
        return _NO_LISTENERS
    faults = [
        Problem(f"{proxy}: nothing listens on port {number}")
        for proxy, number in facts.api.proxies
        if not _at(Port("", "", "tcp", "0.0.0.0", number), facts.listeners)
    ]
    return _of_proxies(facts.api, faults)


def _of_proxies(api: AgentStatus, faults: list[Problem]) -> Verdict:
    """Return the result of a test of this host's proxies, given the problems that it found (`faults`).

    If no problem was found but some proxies could not be examined, the test must not pass, so the result is `NotRun`.
    """
    return NotRun(api.proxies_skipped) if api.proxies_skipped and not faults else faults


def _proxy_tokens(facts: Facts) -> Verdict:
    if facts.api is None or facts.api.error:
        return _no_api(facts)
    return _of_proxies(facts.api, [Problem(*one) for one in facts.api.proxy_token_problems])


def _config_entries(facts: Facts) -> Verdict:
    if facts.api is None or facts.api.error:
        return _no_api(facts)
    return NotRun(facts.api.entries_skipped) if facts.api.entries_skipped else map(Problem, facts.api.unapplied_fields)


def _envoy(facts: Facts) -> Verdict:
    if facts.api is None or facts.api.error:
        return _no_api(facts)
    return _of_proxies(facts.api, [*map(Problem, facts.api.envoy_problems)])


def _envoy_notes(facts: Facts) -> list[str]:
    versions = facts.api.envoy_versions if facts.api else ()
    return [*filter(None, map(missing_fixes, versions)), *_gateway_notes(facts)]


def _refused_traffic(facts: Facts) -> Verdict:
    if facts.config is not None and not facts.config.server:
        return _not_applicable("only a server tests the whole datacenter")
    if facts.api is None or facts.api.error:
        return _no_api(facts)
    if facts.api.traffic_skipped:
        return NotRun(facts.api.traffic_skipped)
    return [Problem(found, fix) for found, fix, is_refusal in facts.api.traffic if is_refusal]


def _proxy_warnings(facts: Facts) -> list[str]:
    traffic = facts.api.traffic if facts.api else ()
    return [f"{found}. Fix: {fix}" for found, fix, is_refusal in traffic if not is_refusal]


def _gateway_notes(facts: Facts) -> list[str]:
    api = facts.api
    if not (api and api.gateways and facts.config) or api.is_config_unknown or facts.config.replace_forwarded_headers:
        return []
    return [
        f"clients of this host's gateways ({', '.join(api.gateways[:NAMED_MAX])}) can forge X-Forwarded-* headers."
        " Set `proxy { replace_forwarded_headers = true }` (Ansible: in rostra_config) and restart the agent;"
        " a gateway behind an HTTP load balancer first needs envoy_gateway_trusted_hops"
    ]


# -- maintenance of the host -------------------------------------------------------------------------------------------

_RESTORE = "as root, run `rostra connect redirect-traffic -restore`"


def _redirect(facts: Facts) -> Verdict:
    if not facts.redirects:
        return _not_applicable("no redirect to a transparent proxy is confirmed")
    if any(one.is_in_force is None for one in facts.redirects):
        return _not_applicable("only root can list the nftables rules")
    return [
        Problem(f"the nftables rules of {one.table} are missing, so connections bypass the proxy and its intentions")
        for one in facts.redirects
        if not one.is_in_force
    ]


def _redirect_notes(facts: Facts) -> list[str]:
    return [
        f"nothing would restore the rules of {one.table} after a firewall reload. Fix: {_RESTORE}"
        for one in facts.redirects
        if one.is_in_force and not one.has_keeper
    ]


def _firewall(facts: Facts) -> Verdict:
    if facts.has_firewall_rules is None:
        return _not_applicable("this needs root, and an enabled rostra-firewall.service")
    if facts.has_firewall_rules:
        return []
    return [Problem("the rules of rostra-firewall.service are missing, so other hosts can reach the cluster's ports")]


def _libraries(facts: Facts) -> Verdict:
    if facts.replaced_libraries is None:
        return _not_applicable("this needs a data directory, and permission to inspect Rostra's processes")
    return []


def _library_notes(facts: Facts) -> list[str]:
    """Name the units that are due for a restart. The Ansible play `restart` reads the first word."""
    fixes = {
        "rostra": "`systemctl restart rostra`",
        "rostra-server": "`systemctl restart rostra-server`, on one server at a time",
        "rostra-proxies": "`systemctl reload rostra-proxies` updates the proxies, and closes no connection. Only a"
        " restart updates their supervisor and clears this note: see docs/operate/host-maintenance.md",
    }
    return [
        f"{unit} was started before an update of {', '.join(names[:NAMED_MAX])}. Fix: {fixes[unit]}"
        for unit, names in (facts.replaced_libraries or {}).items()
    ]


# -- certificates and tokens -------------------------------------------------------------------------------------------


def _node_certificate(facts: Facts) -> Verdict:
    found = [one for one in facts.certificates if facts.config and one.path != facts.config.https_cert_file]
    return _ages(found, facts.now) if found else _not_applicable("this node has no certificate from the cluster CA")


def _https_certificate(facts: Facts) -> Verdict:
    if facts.config is None or (facts.config.https_port < 0 and not (facts.https_problem or facts.served_certificates)):
        return _not_applicable("HTTPS is disabled")
    if facts.https_problem:
        return [Problem(facts.https_problem)]
    own = [one for one in facts.certificates if one.path == facts.config.https_cert_file]
    expired = [one for one in own if one.end < facts.now]
    faults = [Problem(f"{one.path}: the certificate expired {_span(facts.now - one.end)} ago") for one in expired]
    return faults or _ages(own, facts.now) or _ages(facts.served_certificates, facts.now)


def _ages(certificates: Sequence[Certificate], now: float) -> list[Problem]:
    faults = []
    for one in certificates:
        left_s = one.end - now
        if left_s < 0:
            faults.append(Problem(f"{one.path} expired {_span(-left_s)} ago"))
        elif left_s < (1 - RENEWED_BY) * (one.end - one.begin):
            faults.append(Problem(f"{one.path} expires in {_span(left_s)}, and should have been renewed by now"))
    return faults


def _span(seconds: float) -> str:
    if seconds < 120:
        return f"{seconds:.0f} seconds"
    days = seconds / 86_400
    hours = seconds / 3600
    if days >= 2:
        return f"{days:.0f} days"
    if hours >= 2:
        return f"{hours:.0f} hours"
    return f"{seconds / 60:.0f} minutes"


def _join_token(facts: Facts) -> Verdict:
    if not facts.uses_join_token:
        return _not_applicable("this node is not joining with a join token")
    if facts.join_token_problem:
        return [Problem(facts.join_token_problem)]
    asked = [answer for answer in facts.servers or () if not answer.unreachable]
    if not asked:
        return _NO_SERVER
    refused = dict.fromkeys(answer.refusal or answer.distrust for answer in asked)
    return [] if "" in refused else [Problem(why) for why in refused]


def _tokens_untested(facts: Facts) -> NotRun:
    if facts.config is not None and not facts.config.acl_enabled:
        return _not_applicable("ACLs are disabled in this configuration")
    return NotRun(facts.api.tokens_skipped) if facts.api and facts.api.tokens_skipped else _no_api(facts)


def _agent_token(facts: Facts) -> Verdict:
    if facts.api is None or facts.api.token_is_known is None:
        return _tokens_untested(facts)
    return [] if facts.api.token_is_known else [Problem("the servers do not know the agent's token")]


def _agent_permissions(facts: Facts) -> Verdict:
    api = facts.api
    if api is None:
        return _tokens_untested(facts)
    if api.token_is_known is False:
        return NotRun("it depends on agent-token, which failed")
    problems = [_lacking(one, facts.config.datacenter if facts.config else "DATACENTER") for one in api.lacks]
    fixes = {one.fix for one in problems}
    problems += [Problem(found, fix) for found, fix in api.refusals if fix not in fixes]
    if problems:
        return problems
    if api.token_is_known is None:
        return _UNKNOWN_CONFIG if api.is_config_unknown else _tokens_untested(facts)
    return NotRun(api.refusals_skipped) if api.refusals_skipped else []


def _lacking(permission: str, datacenter: str) -> Problem:
    resource, _, name = permission.partition(":write on ")
    if resource == "node":
        create = f"rostra acl token create -node-identity {name}:{datacenter}"
        return Problem(
            f"the agent's token lacks {permission}", f"`{create}`, then `rostra acl set-agent-token agent TOKEN`"
        )
    create = f"rostra acl token create -service-identity {name}"
    fix = f"`{create}`, set it as `token` in the service definition, then `rostra reload`"
    return Problem(f"the token that registers {name} is invalid or lacks {permission}", fix)


# -- the servers -------------------------------------------------------------------------------------------------------


_ALL_SERVERS_DOWN = (
    "start the servers, or open 8300/tcp to them; if all of them are lost, see docs/operate/disaster-recovery.md"
)


def _server_ports(facts: Facts) -> Verdict:
    if not facts.servers:
        return _no_servers(facts)
    fix = _ALL_SERVERS_DOWN if all(one.unreachable for one in facts.servers) else ""
    return [
        Problem(f"{_called(one)} is unreachable from this host: {one.unreachable}", fix)
        for one in facts.servers
        if one.unreachable and not (one.is_here and facts.server_process is None)
    ]


def _joins(facts: Facts) -> Verdict:
    config = facts.config
    if facts.joins is None or not (
        facts.joins or (config and (config.retry_join or config.start_join or config.join_sources))
    ):
        if facts.no_identity:
            return _NO_IDENTITY
        return _not_applicable("this node does not join through `retry_join`")
    message = {one.address.rpartition(":")[0] for one in facts.servers or () if one.unreachable or one.distrust}
    faults = [Problem(f"{where}: {why}") for where, why in facts.joins.items() if not _is_of(where, message)]
    if facts.joins and not faults:  # another test reports these hosts
        if any(one.unreachable for one in facts.servers or ()):
            return NotRun("a server is unreachable")
        return NotRun("it depends on trust, which failed")
    return faults


def _is_of(address: str, hosts: set[str]) -> bool:
    return address in hosts or address.rpartition(":")[0] in hosts


def _trust(facts: Facts) -> Verdict:
    if facts.no_identity:
        return [Problem(facts.no_identity)]
    if facts.uses_join_token:
        return _not_applicable("the test join-token covers a node that is still joining")
    if not facts.servers or all(one.unreachable for one in facts.servers):
        return _no_servers(facts)
    reasons = dict.fromkeys(one.distrust for one in facts.servers if one.distrust)
    return [
        Problem(f"{_some([one.address for one in facts.servers if one.distrust == why])}: {why}") for why in reasons
    ]


def _admission(facts: Facts) -> Verdict:
    if facts.uses_join_token:
        return _not_applicable("the test join-token covers a node that is still joining")
    if not facts.servers or all(one.unreachable or one.distrust for one in facts.servers):
        return _no_servers(facts)
    return [Problem(why) for why in dict.fromkeys(one.refusal for one in facts.servers) if why]


_RESTORE_QUORUM = "start the missing servers; if they are permanently lost, run `rostra recover plan`"
_RESTORE_PATH = "the cluster has a quorum; open port 8300/tcp between this host and all servers, and among the servers"


def _leader(facts: Facts) -> Verdict:
    if facts.api is None or facts.api.leader is None:
        return _no_api(facts)
    if facts.api.leader:
        return []
    problem = "the agent knows no leader, so all writes fail"
    own_name = facts.config.node_name if facts.config is not None and facts.config.server else ""
    admit = f"run `rostra operator raft add-peer {own_name}` there"
    admit = f"if `rostra operator raft list-peers` on another server shows this server as waiting, {admit}"
    if led := next((one for one in facts.servers or () if one.has_leader), None):
        is_unadmitted = own_name and not led.counts_us_as_server
        fix = admit if is_unadmitted else _RESTORE_PATH
        return [Problem(f"{problem} here, although {_called(led)} has one", fix)]
    return [Problem(problem, f"{admit}. Otherwise {_RESTORE_QUORUM}" if own_name else _RESTORE_QUORUM)]


def _server_health(facts: Facts) -> Verdict:
    """Fail only on a server. A client uses another server, so it gets notes."""
    if facts.api is None or facts.api.error:
        return _no_api(facts)
    if facts.api.conditions_skipped:
        return NotRun(facts.api.conditions_skipped)
    if facts.config is None or not facts.config.server:
        return []
    unreachable = [f"({one.address})" for one in facts.servers or () if one.unreachable]
    problems = [Problem(*one) for one in facts.api.sick_servers if not any(at in one[0] for at in unreachable)]
    if facts.api.sick_servers and not problems:
        return NotRun("a server is unreachable")
    return problems


def _server_health_notes(facts: Facts) -> list[str]:
    if facts.api is None or (facts.config is not None and facts.config.server):
        return []
    return [f"{found}. Fix: {remedy}" for found, remedy in facts.api.sick_servers]


_STORE_THE_MESH = (
    "after a restart, this host's proxies need a server. To start them from disk, set `offline_start { mesh = true }`"
    " (Ansible: rostra_offline_mesh) and restart the agent; that stores their private keys in the data directory"
)


def _offline_start(facts: Facts) -> Verdict:
    if facts.api is None or facts.api.error:
        return _no_api(facts)
    if facts.api.offline_skipped:
        return NotRun(facts.api.offline_skipped)
    if facts.api.offline is None:
        return _not_applicable("this version of the agent stores no state for an outage")
    return [Problem(text) for text, has_ended in _remaining_times(facts.api.offline) if has_ended]


def _offline_notes(facts: Facts) -> list[str]:
    status = facts.api.offline if facts.api else None
    if status is None:
        return []
    notes = [text for text, has_ended in _remaining_times(status) if not has_ended]
    if status.mesh.remaining_s is not None and not status.mesh.is_stored:
        warning = "do not restart this host or its proxies until the servers are back: offline_start.mesh is off"
        notes.append(warning if status.is_offline else _STORE_THE_MESH)
    return notes


def _remaining_times(status: OfflineStatus) -> Iterator[tuple[str, bool]]:
    """Yield how long DNS and the mesh can go on without servers, and whether an outage has lasted longer."""
    for name, part in (("DNS", status.dns), ("the mesh", status.mesh)):
        if part.remaining_s:
            hours = part.remaining_s / 3600  # not days: 61 hours would be rounded to three
            span = f"{hours:.0f} hours" if hours >= 2 else _span(part.remaining_s)
            yield f"{name} can go on without servers for {span} (limit: {part.limit})", False
        elif part.remaining_s is not None:
            yield f"{name} cannot go on without servers (limit reached: {part.limit})", status.is_offline


def _clock(facts: Facts) -> Verdict:
    timed = {_called(one): one.clock_off_s for one in facts.servers or () if one.clock_off_s is not None}
    if not timed:
        return _no_servers(facts)
    off = {name: by for name, by in timed.items() if abs(by) > CLOCK_OFF_MAX_S}
    if not off:
        return []
    behind = ", ".join(f"{_span(abs(by))} {'behind' if by > 0 else 'ahead of'} {name}" for name, by in off.items())
    if len(off) * 2 > len(timed):
        return [Problem(f"this host's clock is {behind}")]
    return [
        Problem(f"this host's clock is {behind}, and agrees with the other servers", "set the clock of that server")
    ]


def _server_versions(facts: Facts) -> Verdict:
    known = [one for one in facts.servers or () if one.version]
    if not known:
        return _no_servers(facts)
    newest = max((facts.version, *(one.version for one in known)), key=_release)
    old = [one for one in known if _release(one.version) < _release(newest)]
    return [Problem(f"{_called(one)} runs {one.version}, but {newest} is also in use") for one in old]


def _capacity(facts: Facts) -> Verdict:
    known = [one for one in facts.servers or () if one.near is not None]
    if not known:
        return _no_servers(facts)
    return [Problem(f"{_called(one)}: {found}", fix) for one in known for found, fix in one.near or ()]


def _release(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", version)[:3]))


def _called(server: ServerStatus) -> str:
    return f"server {server.name} ({server.address})" if server.name else f"server {server.address}"


# -- DNS ---------------------------------------------------------------------------------------------------------------


def _dns(facts: Facts) -> Verdict:
    if not facts.dns:
        return _not_applicable("DNS is disabled")
    if facts.agent is None:
        return _NO_AGENT
    return [Problem(f"{where}: {why}") for where, why in facts.dns.items() if why]


def _resolver(facts: Facts) -> Verdict:
    if facts.resolver is None:
        return _not_applicable("this host's resolver is not set up to forward to the agent")
    return [Problem(facts.resolver)] if facts.resolver else []


def _recursors(facts: Facts) -> Verdict:
    if not facts.recursors:
        return _not_applicable("no recursors are configured")
    return [Problem(f"{where}: {why}") for where, why in facts.recursors.items() if why]


def _some(paths: Sequence[str]) -> str:
    more = len(paths) - NAMED_MAX
    return ", ".join(paths[:NAMED_MAX]) + (f" and {more} more" if more > 0 else "")


#: Tests whose failure keeps an agent from starting.
_STOPPERS = (
    *("config-access", "secret-files", "data-owner", "data-format", "data-writable", "disk-space", "disk-files"),
    *("data-files", "address", "port-taken", "https-certificate", "join-token"),
)
_NO_ANSWER = ("agent", "agent-answers", *_STOPPERS)

# -- other datacenters -------------------------------------------------------------------------------------------------


def _of_site(problems: Callable[[SiteStatus, Config], links.Found]) -> Callable[[Facts], Verdict]:
    """Turn a function of `links.py` into a test, which applies only to a site that has links or a primary."""

    def judge(facts: Facts) -> Verdict:
        if facts.api is None or facts.api.error or facts.config is None:
            return _no_api(facts)
        if facts.api.site_skipped:
            return NotRun(facts.api.site_skipped)
        if facts.api.site is None or not links.is_federated(facts.api.site, facts.config):
            return _not_applicable("this datacenter has no links")
        return [Problem(*found) for found in problems(facts.api.site, facts.config)]

    return judge


def _parts(facts: Facts) -> Verdict:
    if facts.api is None or facts.api.error:
        return _no_api(facts)
    if facts.api.conditions_skipped:
        return NotRun(facts.api.conditions_skipped)
    if facts.api.conditions is None:
        return _not_applicable("this version of the agent reports no conditions")
    problems = [Problem(found, remedy) for found, remedy, is_critical in facts.api.conditions if is_critical]
    if problems and facts.server_process is None and (facts.files_problem or facts.format_problem):
        cause = "data-format" if facts.format_problem else "data-files"
        others = [one for one in problems if ", server process: " not in one.found]
        return others or NotRun(f"it depends on {cause}, which failed")
    return problems


def _part_warnings(facts: Facts) -> list[str]:
    conditions = facts.api.conditions if facts.api else None
    return [f"{found}. Fix: {remedy}" for found, remedy, is_critical in conditions or () if not is_critical]


def _migration(facts: Facts) -> Verdict:
    if facts.api is None or facts.api.error:
        return _no_api(facts)
    if facts.api.migration_skipped:
        return NotRun(facts.api.migration_skipped)
    if not facts.api.migration:
        return _not_applicable("no live migration from Consul was found")
    return [Problem(found, "") for found in facts.api.migration_problems]


def _outdated_nodes(site: SiteStatus) -> Iterator[str]:
    if not site.outdated_nodes:
        return
    names = [name for name in site.outdated_nodes if name][:CLIENTS_SHOWN_MAX]
    if unnamed := len(site.outdated_nodes) - len(names):
        names.append(f"{unnamed} not shown (see `rostra members`)")
    yield f"calls from other sites avoid the sidecars on these nodes until they are upgraded: {', '.join(names)}"


def _site_notes(notes: Callable[[SiteStatus], Iterable[str]]) -> Callable[[Facts], Sequence[str]]:
    return lambda facts: list(notes(facts.api.site)) if facts.api and facts.api.site else []


def _of_checklist(item: checklist.Item) -> Test:
    """Turn an item of the production checklist into a test that only adds notes."""

    def judge(facts: Facts) -> Verdict:
        return _not_applicable("a development agent is not for production") if facts.config and facts.config.dev else []

    def notes(facts: Facts) -> list[str]:
        if why := facts.unfinished.get(item.probe):
            return [f"not tested, because {why}"]
        return [f"{risk}. Fix: {fix}" for risk, fix in item.advise(facts.config, facts)] if facts.config else []

    return Test(item.name, item.holds, "follow the note", judge, notes=notes)


TESTS = (
    Test(
        "configuration",
        "the configuration is valid",
        "correct the error, and check with `rostra validate DIRECTORY`",
        _configuration,
    ),
    Test(
        "settings",
        "all configured security settings take effect",
        "change the setting or file that is named, then reload or restart the agent",
        _settings,
        notes=_settings_notes,
    ),
    Test(
        "config-access",
        "the agent's user can read the configuration",
        "let the agent's group read the files: `chgrp GROUP FILE; chmod g+r FILE`",
        _config_access,
        needs=("user", "config_files"),
    ),
    Test(
        "secret-files",
        "keys and tokens are not readable by other users",
        "run the `chmod` command that is shown",
        _secrets,
        needs=("config_files", "data_files"),
    ),
    Test(
        "data-owner",
        "the agent's user owns all files in the data directory",
        "`chown -R USER DIRECTORY`, and start the agent only as that user",
        _data_owner,
        needs=("user", "data_files"),
    ),
    Test(
        "data-format",
        "this version can read the data directory",
        "repair the file `format`, or install the newer version that wrote it",
        lambda facts: _startup_error(facts.format_problem),
        needs=("format_problem",),
    ),
    Test(
        "data-files",
        "the essential files in the data directory pass the node's startup checks",
        "follow the advice in the finding, and start the node again",
        lambda facts: _startup_error(facts.files_problem),
        ("secret-files", "data-owner", "data-format", "data-writable"),
        needs=("files_problem",),
    ),
    Test(
        "data-writable",
        "the data directory is writable",
        "see `dmesg` and `mount`: a file system becomes read-only after disk errors",
        _is_writable,
        needs=("disk",),
    ),
    Test(
        "disk-space",
        "the data directory has enough free space",
        "free space on that file system, or enlarge it",
        _disk_space,
        needs=("disk",),
    ),
    Test(
        "disk-files",
        "the data directory has enough free inodes",
        "delete unneeded small files on that file system; see `df -i`",
        _disk_files,
        needs=("disk",),
    ),
    Test(
        "disk-sync",
        "the data directory's disk syncs quickly",
        "stop other heavy writers on that disk, or move the data directory to a faster one",
        _disk_sync,
        ("disk-space", "disk-files"),
        needs=("disk",),
    ),
    Test(
        "address",
        "the configured addresses belong to this host",
        "set `bind_addr`, `client_addr` or `addresses` to an address that `ip address` shows",
        _address,
        needs=("foreign_addresses",),
    ),
    Test(
        "port-taken",
        "no other program uses the agent's ports",
        "stop that program, or choose another port",
        _port_taken,
    ),
    Test(
        "agent",
        "the agent is running",
        "`systemctl start rostra`; `journalctl -u rostra` shows why it stopped",
        _agent,
        _STOPPERS,
    ),
    Test(
        "server",
        "the server process is running",
        "`systemctl start rostra-server`; `journalctl -u rostra-server` shows why it stopped",
        _server,
        _STOPPERS,
    ),
    Test(
        "port-closed",
        "the agent listens on all configured ports",
        "restart the agent to apply its configuration: `systemctl restart rostra`",
        _port_closed,
        ("port-taken", "address"),
    ),
    Test(
        "open-files",
        "the open file limits are high enough",
        "set `LimitNOFILE=65536` in the systemd unit, and restart it",
        _open_files,
    ),
    Test(
        "agent-answers",
        "the agent's HTTP API responds",
        "see `journalctl -u rostra`, and restart the agent: `systemctl restart rostra`",
        _agent_answers,
        ("port-taken", "port-closed"),
    ),
    Test(
        "agent-version",
        "the agent runs the installed version",
        "restart the agent: `systemctl restart rostra`",
        _agent_version,
    ),
    Test(
        "libraries",
        "no update of a library awaits a restart",
        "restart the units that the notes name",
        _libraries,
        notes=_library_notes,
        needs=("replaced_libraries",),
    ),
    Test(
        "http-fast-path",
        "the agent reports whether settings turn its HTTP fast path off",
        "remove the settings that the notes name, if you need speed more than their limits",
        _fast_path,
        notes=_fast_path_settings,
    ),
    Test(
        "consul-api",
        "the agent serves the Consul API version set in `consul_api`",
        "before you change `consul_api`, check the clients that the notes name",
        _consul_api,
        notes=_consul_api_clients,
    ),
    Test(
        "proxies",
        "the sidecar proxies of this host are listening",
        "see the agent's log; start an unsupervised proxy with `rostra connect proxy -sidecar-for SERVICE`",
        _proxies,
    ),
    Test(
        "proxy-tokens",
        "the servers accept the token of each proxy",
        "give the proxy a token that has `service:write` on its service",
        _proxy_tokens,
    ),
    Test(
        "envoy",
        "Envoy runs for each proxy that needs it, and accepts its configuration",
        "correct the error, then run `rostra mesh check SERVICE`",
        _envoy,
        notes=_envoy_notes,
    ),
    Test(
        "refused-traffic",
        "no proxy of the datacenter refuses traffic, no instance is withdrawn, and no server has failed",
        "run `rostra doctor` on that node",
        _refused_traffic,
        notes=_proxy_warnings,
    ),
    Test(
        "redirect",
        "the confirmed rules of each transparent proxy are in force",
        _RESTORE,
        _redirect,
        notes=_redirect_notes,
        needs=("redirects",),
    ),
    Test(
        "firewall",
        "the rules that restrict the cluster's ports to its nodes are in force",
        "run `systemctl reload-or-restart rostra-firewall`",
        _firewall,
        needs=("has_firewall_rules",),
    ),
    Test(
        "config-entries",
        "the protective fields of the readable configuration entries can be applied",
        "correct the entry with `rostra config write`; until then, that field does not protect traffic",
        _config_entries,
    ),
    Test(
        "node-certificate",
        "the node certificate is renewed on time",
        "see the agent's log for the cause; 30 days after expiry a client needs a new join token",
        _node_certificate,
        needs=("node",),
    ),
    Test(
        "https-certificate",
        "the HTTPS certificate is usable and renewed on time",
        "renew `cert_file`, then `systemctl reload rostra`",
        _https_certificate,
        needs=("https", "served_certificates"),
    ),
    Test(
        "join-token",
        "the servers accept the join token",
        "create one with `rostra join-token create`, and put it in the configuration",
        _join_token,
        needs=("servers",),
    ),
    Test(
        "server-ports",
        "all servers are reachable",
        "start that server, or open its port (8300/tcp) between the two hosts",
        _server_ports,
        needs=("servers",),
    ),
    Test(
        "join-addresses",
        "all addresses in `retry_join` respond",
        "correct `retry_join`, or open that port (8301/tcp)",
        _joins,
        ("trust",),
        needs=("servers",),
    ),
    Test(
        "trust",
        "this node and the servers trust each other",
        "set `encrypt` to the cluster's key, or join with a join token",
        _trust,
        ("secret-files", "data-files"),
        needs=("servers",),
    ),
    Test(
        "admission",
        "the servers admit this node",
        "follow the message; if two nodes have the same name, change one `node_name`;"
        " to undo a revocation, run `rostra operator node restore`",
        _admission,
        needs=("servers",),
    ),
    Test(
        "leader",
        "the cluster has a leader",
        _RESTORE_QUORUM,
        _leader,
        ("server-ports", "trust", "admission", "server"),
    ),
    Test(
        "server-health",
        "all servers are healthy and current",
        "see `rostra operator autopilot state`",
        _server_health,
        ("server",),
        notes=_server_health_notes,
    ),
    Test(
        "offline-start",
        "no server outage has outlasted this host's stored state or leaf certificates",
        "bring the servers back; docs/operate/outage.md says how to outlast a longer outage",
        _offline_start,
        ("trust", "admission", "data-format", "data-files"),
        notes=_offline_notes,
    ),
    Test(
        "clock",
        "this host's clock agrees with the servers",
        "enable NTP: `timedatectl set-ntp true`",
        _clock,
        needs=("servers",),
    ),
    Test(
        "server-versions",
        "the servers run the newest version in use",
        "upgrade that server; upgrade servers before clients",
        _server_versions,
        ("agent-version",),
        needs=("servers",),
    ),
    Test(
        "capacity",
        "no server is near a limit",
        "follow the message: add replicas, memory or open files",
        _capacity,
        needs=("servers",),
    ),
    Test(
        "agent-token",
        "the servers know the agent's token",
        "set a valid token: `rostra acl set-agent-token agent TOKEN`",
        _agent_token,
    ),
    Test(
        "agent-rights",
        "the tokens may register this node and its services",
        "give the agent a token with the node's identity, and each service a token with its service identity",
        _agent_permissions,
    ),
    Test(
        "links",
        "the links to other datacenters and to peers are active, and their trust bundles are accepted",
        "`rostra link status NAME` shows the reason",
        _of_site(links.link_problems),
        notes=_site_notes(links.link_notes),
    ),
    Test(
        "imports",
        "the services that are imported from each linked site are current, and fit its quota",
        "remove unused upstreams to that site; `rostra link status NAME` shows the quota",
        _of_site(links.import_problems),
        notes=_site_notes(_outdated_nodes),
    ),
    Test(
        "mesh-gateways",
        "this site's mesh gateways are healthy, and so is one of each linked site that has any",
        "find them in the Links view of the web UI, and run `rostra mesh check GATEWAY` on their hosts",
        _of_site(links.gateway_problems),
    ),
    Test(
        "primary",
        "`primary_datacenter` names the cluster's primary, and that datacenter is linked",
        "correct `primary_datacenter`, or link with the primary",
        _of_site(links.primary_problems),
    ),
    Test(
        "link-levels",
        "this site supports the primary's feature level",
        "upgrade the servers of this site, and remove their `max_feature_level`; replication stops at the first change"
        " that they do not know",
        _of_site(links.level_problems),
        notes=_site_notes(links.level_notes),
    ),
    Test(
        "replication",
        "this site, or at a primary each secondary, replicates and is at most 60 s behind",
        "follow the message; until then, take permissions away with `rostra link block`",
        _of_site(links.replication_problems),
    ),
    Test(
        "local-overrides",
        "no token is blocked and no connection is denied at this site only",
        "list them with `rostra link overrides`, make the changes at the primary, then run `rostra link unblock`",
        _of_site(links.override_problems),
    ),
    Test(
        "migration",
        "the live migration from Consul has no problems, and is at most 60 s behind",
        "follow the message; `rostra migrate status` has the details",
        _migration,
        notes=lambda facts: [facts.api.migration] if facts.api and facts.api.migration else [],
    ),
    Test(
        "dns",
        "the agent responds to DNS queries",
        "restart the agent, and check that no firewall drops DNS on this host",
        _dns,
        ("port-taken", "port-closed", "agent-answers"),
        needs=("dns",),
    ),
    Test(
        "resolver",
        "applications on this host can resolve the cluster's names",
        "`rostra dns setup -apply` makes this host's resolver forward to the agent",
        _resolver,
        ("dns", "port-closed", *_NO_ANSWER),
        needs=("resolver",),
    ),
    Test(
        "recursors",
        "the agent's `recursors` respond",
        "correct `recursors`, or open 53/udp to them",
        _recursors,
        needs=("recursors",),
    ),
    Test(
        "parts",
        "no part of the agent or of a server, such as the mesh CA, reports a failure",
        "follow the message; the process log of that node has the details",
        _parts,
        notes=_part_warnings,
    ),
    *map(_of_checklist, checklist.ITEMS),
)
