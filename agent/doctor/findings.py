"""Which tests there are, and what the facts say to each. Pure.

A test is a sentence that is true on a healthy host. Its name is for programs and never changes;
docs/operate/troubleshooting.md has them
all. One fault has one line: what only follows from another fault is not told (`because`).
"""

from __future__ import annotations

import math
import re
import stat
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from rostra.agent.definitions.values import ANY_ADDRESS
from rostra.agent.doctor.facts import Answer, Certificate, Facts, File, Listener, Port, User
from rostra.agent.run import FDS_NEEDED
from rostra.runtime.consul_version import CURRENT, LEGACY
from rostra.wire.address import host_port

SPACE_MIN_BYTES = 200 << 20
FILES_MIN = 1000
#: Each write waits for a sync of a majority. Disks of servers take one to ten milliseconds.
SYNC_MAX_S = 0.05
#: Logins, tokens and certificates tell the time.
CLOCK_OFF_MAX_S = 5.0
#: Of a certificate's life: agents renew theirs before 0.9 of it.
RENEWED_BY = 0.92
#: Of one test, so that ten thousand files with a wrong owner are one line.
NAMED_MAX = 3
#: So many clients that depend on `consul_api` get a note.
CLIENTS_SHOWN_MAX = 10

FAULT, HEALTHY, UNKNOWN = "fault", "healthy", "unknown"


class Fault(NamedTuple):
    """`mend` "" is what the test says."""

    found: str
    mend: str = ""


#: None where the facts say nothing.
Verdict = Iterable[Fault] | None


class Test(NamedTuple):
    name: str
    holds: str
    mend: str
    judge: Callable[[Facts], Verdict]
    because: tuple[str, ...] = ()  # a fault of these explains one of this
    notes: Callable[[Facts], Sequence[str]] | None = None  # what is worth knowing although it is no fault


class Finding(NamedTuple):
    """One line of the report. `status`: FAULT, HEALTHY or UNKNOWN; only a fault has `mend`.

    `found` describes the fault, or is a note, which has the status HEALTHY.
    """

    name: str
    status: str
    holds: str
    found: str = ""
    mend: str = ""


def examine(facts: Facts) -> list[Finding]:
    """All tests in their order; one with several faults or notes has several findings."""
    verdicts = {test.name: None if (told := test.judge(facts)) is None else list(told) for test in TESTS}
    findings = []
    for test in TESTS:
        faults = verdicts[test.name]
        if faults is None or (faults and any(verdicts[cause] for cause in test.because)):
            findings.append(Finding(test.name, UNKNOWN, test.holds))
            continue
        lines = [Finding(test.name, FAULT, test.holds, f.found, f.mend or test.mend) for f in faults]
        lines += [Finding(test.name, HEALTHY, test.holds, note) for note in (test.notes(facts) if test.notes else ())]
        findings += lines or [Finding(test.name, HEALTHY, test.holds)]
    return findings


# -- files and disk ----------------------------------------------------------------------------------------------------


def _configuration(facts: Facts) -> Verdict:
    return [Fault(problem) for problem in facts.config_problems]


def _settings(facts: Facts) -> Verdict:
    return None if facts.config is None else [Fault(exposure) for exposure in facts.config.exposures]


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


def _settings_notes(facts: Facts) -> Sequence[str]:
    config = facts.config
    if config is None:
        return ()
    notes = [concern for concern in config.concerns if concern not in config.exposures]
    if config.server and config.acl_enabled:
        notes.append(_TOKEN_SECRETS[config.acl_token_secrets])
    return notes


def _config_access(facts: Facts) -> Verdict:
    user = facts.user
    if user is None:
        return None
    hidden = [file.path for file in facts.config_files if not _may_read(user, file)]
    return [Fault(f"{user.name}, who runs the agent, cannot read {_some(hidden)}")] if hidden else []


def _may_read(user: User, file: File) -> bool:
    wanted = 0o5 if stat.S_ISDIR(file.mode) else 0o4
    shift = 6 if user.uid == file.uid else 3 if file.gid in user.gids else 0
    return user.uid == 0 or file.mode >> shift & wanted == wanted


def _secrets(facts: Facts) -> Verdict:
    faults = []
    for file in (*facts.config_files, *facts.data_files):
        others = 0o077 if file.is_key else 0o004 if file.is_secret else 0
        if file.mode & others:
            closed = "0600" if file.is_key else "o-rwx"
            told = f"{file.path} holds a secret, and others can read it"
            faults.append(Fault(told, f"chmod {closed} {file.path}"))
    return faults


def _data_owner(facts: Facts) -> Verdict:
    user = facts.user
    if user is None or facts.config is None:
        return None
    foreign = [file.path for file in facts.data_files if file.uid != user.uid and "/lost+found" not in file.path]
    mend = f"chown -R {user.name} {facts.config.data_dir}, and start the agent only as {user.name}"
    return [Fault(f"{_some(foreign)}: not {user.name}'s, who runs the agent", mend)] if foreign else []


def _data_format(facts: Facts) -> Verdict:
    if facts.data_format is None:
        return None
    found, known = facts.data_format
    return [Fault(f"its format is {found}, and {facts.version} knows up to {known}")] if found > known else []


def _is_writable(facts: Facts) -> Verdict:
    if facts.disk is None or facts.config is None:
        return None
    return [Fault(f"{facts.config.data_dir} is on a read-only file system")] if facts.disk.is_read_only else []


def _disk_space(facts: Facts) -> Verdict:
    if facts.disk is None or facts.config is None:
        return None
    free = facts.disk.free_bytes
    told = f"{facts.config.data_dir} has {free >> 20} MB free; {SPACE_MIN_BYTES >> 20} are the least"
    return [Fault(told)] if free < SPACE_MIN_BYTES else []


def _disk_files(facts: Facts) -> Verdict:
    if facts.disk is None or facts.disk.free_files is None or facts.config is None:
        return None
    free = facts.disk.free_files
    told = f"{facts.config.data_dir} has room for {free} more files (inodes); {FILES_MIN} are the least"
    return [Fault(told)] if free < FILES_MIN else []


def _disk_sync(facts: Facts) -> Verdict:
    if facts.disk is None or facts.disk.sync_s is None:
        return None
    if facts.disk.sync_s == math.inf:
        return [Fault("a sync fails, or does not end", "see what the kernel says of this disk (dmesg), and replace it")]
    took, most = facts.disk.sync_s * 1000, SYNC_MAX_S * 1000
    return [Fault(f"the fastest sync took {took:.0f} ms; {most:.0f} are the most")] if took > most else []


# -- addresses, ports and processes ------------------------------------------------------------------------------------


def _address(facts: Facts) -> Verdict:
    if facts.config is None:
        return None
    return [Fault(f"{address} is no address of this host") for address in facts.foreign_addresses]


def _port_taken(facts: Facts) -> Verdict:
    if facts.listeners is None:
        return None
    own = {process.pid for process in (facts.agent, facts.core) if process is not None}
    faults = {}
    for port in facts.ports:
        for listener in _at(port, facts.listeners):
            # Whose it is may be hidden: then it is the agent's where one runs.
            if listener.pid not in own if listener.pid else not own:
                who = f"{listener.program} (process {listener.pid})" if listener.pid else "another program"
                told = f"{_shown(port)} is taken by {who}"
                faults[told] = Fault(told, f"stop that program, or set {port.setting} to another port")
    return list(faults.values())


def _port_closed(facts: Facts) -> Verdict:
    if facts.listeners is None or facts.agent is None:
        return None
    closed = [
        port
        for port in facts.ports
        if not _at(port, facts.listeners) and (port.setting != "ports.server" or facts.core is not None)
    ]
    return [Fault(f"nothing listens on {told}") for told in dict.fromkeys(map(_shown, closed))]


def _at(port: Port, listeners: Iterable[Listener]) -> list[Listener]:
    """Those that have it."""
    return [
        one
        for one in listeners
        if (one.protocol, one.number) == (port.protocol, port.number)
        and (one.host == port.host or {one.host, port.host} & set(ANY_ADDRESS))
    ]


def _shown(port: Port) -> str:
    return f"{host_port(port.host, port.number)} ({port.what})"


def _agent(facts: Facts) -> Verdict:
    if facts.config is None:
        return None
    return [] if facts.agent is not None else [Fault("no agent runs on this host")]


def _server(facts: Facts) -> Verdict:
    if facts.config is None or facts.agent is None or not facts.config.server or facts.config.dev:
        return None
    return [] if facts.core is not None else [Fault("this host is a server, and its core does not run")]


def _open_files(facts: Facts) -> Verdict:
    running = [process for process in (facts.agent, facts.core) if process is not None]
    if not running:
        return None
    few = [process for process in running if process.open_files < FDS_NEEDED]
    return [Fault(f"process {p.pid} may open {p.open_files} files; {FDS_NEEDED} are the least") for p in few]


def _agent_answers(facts: Facts) -> Verdict:
    api = facts.api
    if api is None or facts.agent is None:
        return None
    return [Fault(f"process {facts.agent.pid} runs, and does not answer: {api.error}")] if api.error else []


def _agent_version(facts: Facts) -> Verdict:
    if facts.api is None or not facts.api.version:
        return None
    runs = facts.api.version
    return [Fault(f"the agent runs {runs}, and {facts.version} is installed")] if runs != facts.version else []


def _fast_path(facts: Facts) -> Verdict:
    problem = facts.api.fast_path_problem if facts.api else None
    if problem is None:
        return None
    return [Fault(f"the HTTP fast path is off, so requests are slower: {problem}")] if problem else []


def _fast_path_settings(facts: Facts) -> Sequence[str]:
    settings = facts.api.fast_path_disabled_by if facts.api else ()
    return [f"the HTTP fast path is off because of {', '.join(settings)}"] if settings else []


def _consul_api(facts: Facts) -> Verdict:
    """Either value is valid, so this check only has notes."""
    return None if facts.api is None or facts.api.error else []


def _consul_api_clients(facts: Facts) -> Sequence[str]:
    if facts.api is None:
        return []
    other, counts = LEGACY if facts.api.consul_api == CURRENT else CURRENT, facts.api.api_differences
    notes = [
        f'consul_api = "{other}" would have changed {count} response{"s" * (count != 1)} to {route}'
        f" for {client or 'a client without User-Agent'} ({name})"
        for count, route, client, name in counts[:CLIENTS_SHOWN_MAX]
    ]
    more = len(counts) - len(notes)
    return notes + [f"{more} more routes or clients depend on consul_api: see /v1/agent/version"] * bool(more)


def _proxies(facts: Facts) -> Verdict:
    if facts.api is None or facts.api.error or facts.listeners is None:
        return None
    return [
        Fault(f"{proxy}: nothing listens on port {number}")
        for proxy, number in facts.api.proxies
        if not _at(Port("", "", "tcp", "0.0.0.0", number), facts.listeners)
    ]


def _proxy_tokens(facts: Facts) -> Verdict:
    return None if facts.api is None or facts.api.error else [Fault(*one) for one in facts.api.proxy_token_problems]


def _envoy(facts: Facts) -> Verdict:
    return None if facts.api is None or facts.api.error else [*map(Fault, facts.api.envoy_problems)]


# -- certificates and tokens -------------------------------------------------------------------------------------------


def _node_certificate(facts: Facts) -> Verdict:
    found = [one for one in facts.certificates if facts.config and one.path != facts.config.https_cert_file]
    return _ages(found, facts.now) if found else None


def _https_certificate(facts: Facts) -> Verdict:
    if facts.config is None or (facts.config.https_port < 0 and not facts.https_problem):
        return None
    if facts.https_problem:
        return [Fault(facts.https_problem)]
    own = [one for one in facts.certificates if one.path == facts.config.https_cert_file]
    expired = [one for one in own if one.end < facts.now]
    faults = [Fault(f"{one.path}: the certificate has expired {_span(facts.now - one.end)} ago") for one in expired]
    return faults or _ages(own, facts.now)


def _ages(certificates: Sequence[Certificate], now: float) -> list[Fault]:
    faults = []
    for one in certificates:
        left_s = one.end - now
        if left_s < 0:
            faults.append(Fault(f"{one.path} has expired {_span(-left_s)} ago"))
        elif left_s < (1 - RENEWED_BY) * (one.end - one.begin):
            faults.append(Fault(f"{one.path} expires in {_span(left_s)}, and should have been renewed by now"))
    return faults


def _span(seconds: float) -> str:
    days, hours = seconds / 86_400, seconds / 3600
    return f"{days:.0f} days" if days >= 2 else f"{hours:.0f} hours" if hours >= 2 else f"{seconds / 60:.0f} minutes"


def _join_token(facts: Facts) -> Verdict:
    if not facts.uses_join_token:
        return None
    if facts.join_token_problem:
        return [Fault(facts.join_token_problem)]
    asked = [answer for answer in facts.servers or () if not answer.unreachable]
    if not asked:
        return None
    refused = dict.fromkeys(answer.refusal or answer.distrust for answer in asked)
    return [] if "" in refused else [Fault(why) for why in refused]


def _agent_token(facts: Facts) -> Verdict:
    if facts.api is None or facts.api.token_is_known is None:
        return None
    return [] if facts.api.token_is_known else [Fault("the servers do not know the agent's token")]


def _agent_rights(facts: Facts) -> Verdict:
    if facts.api is None or not facts.api.token_is_known:
        return None
    return [Fault(f"the agent's token lacks {right}") for right in facts.api.lacks]


# -- the servers -------------------------------------------------------------------------------------------------------


def _server_ports(facts: Facts) -> Verdict:
    if not facts.servers:
        return None
    return [
        Fault(f"{_called(one)} cannot be reached from here: {one.unreachable}")
        for one in facts.servers
        if one.unreachable and not (one.is_here and facts.core is None)
    ]


def _joins(facts: Facts) -> Verdict:
    if facts.joins is None:
        return None
    told = {one.address.rpartition(":")[0] for one in facts.servers or () if one.unreachable or one.distrust}
    return [Fault(f"{where}: {why}") for where, why in facts.joins.items() if not _is_of(where, told)]


def _is_of(address: str, hosts: set[str]) -> bool:
    return address in hosts or address.rpartition(":")[0] in hosts


def _trust(facts: Facts) -> Verdict:
    if facts.no_identity:
        return [Fault(facts.no_identity)]
    if not facts.servers or facts.uses_join_token:
        return None
    reasons = dict.fromkeys(one.distrust for one in facts.servers if one.distrust)
    return [Fault(f"{_some([one.address for one in facts.servers if one.distrust == why])}: {why}") for why in reasons]


def _admission(facts: Facts) -> Verdict:
    if not facts.servers or facts.uses_join_token:
        return None
    return [Fault(why) for why in dict.fromkeys(one.refusal for one in facts.servers) if why]


def _leader(facts: Facts) -> Verdict:
    if facts.api is None or facts.api.leader is None:
        return None
    return [] if facts.api.leader else [Fault("the agent knows no leader: nothing can be written")]


def _clock(facts: Facts) -> Verdict:
    timed = {_called(one): one.clock_off_s for one in facts.servers or () if one.clock_off_s is not None}
    if not timed:
        return None
    off = {name: by for name, by in timed.items() if abs(by) > CLOCK_OFF_MAX_S}
    if not off:
        return []
    behind = ", ".join(f"{_span(abs(by))} {'behind' if by > 0 else 'ahead of'} {name}" for name, by in off.items())
    if len(off) * 2 > len(timed):
        return [Fault(f"this host's clock is {behind}")]
    return [Fault(f"this host's clock is {behind}, and agrees with the other servers", "set the clock of that server")]


def _server_versions(facts: Facts) -> Verdict:
    known = [one for one in facts.servers or () if one.version]
    if not known:
        return None
    newest = max((facts.version, *(one.version for one in known)), key=_release)
    old = [one for one in known if _release(one.version) < _release(newest)]
    return [Fault(f"{_called(one)} runs {one.version}, and {newest} is in use, too") for one in old]


def _capacity(facts: Facts) -> Verdict:
    known = [one for one in facts.servers or () if one.near is not None]
    if not known:
        return None
    return [Fault(f"{_called(one)}: {found}", mend) for one in known for found, mend in one.near or ()]


def _release(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", version)[:3]))


def _called(server: Answer) -> str:
    return f"server {server.name} ({server.address})" if server.name else f"server {server.address}"


# -- DNS ---------------------------------------------------------------------------------------------------------------


def _dns(facts: Facts) -> Verdict:
    if facts.dns is None or facts.agent is None:
        return None
    return [Fault(f"{where}: {why}") for where, why in facts.dns.items() if why]


def _resolver(facts: Facts) -> Verdict:
    return None if facts.resolver is None else [Fault(facts.resolver)] if facts.resolver else []


def _recursors(facts: Facts) -> Verdict:
    return [Fault(f"{where}: {why}") for where, why in facts.recursors.items() if why] if facts.recursors else None


def _some(paths: Sequence[str]) -> str:
    more = len(paths) - NAMED_MAX
    return ", ".join(paths[:NAMED_MAX]) + (f" and {more} more" if more > 0 else "")


#: What keeps an agent from starting.
_STOPPERS = (
    *("config-access", "secret-files", "data-owner", "data-format", "data-writable", "disk-space", "disk-files"),
    *("address", "port-taken", "https-certificate", "join-token"),
)
_NO_ANSWER = ("agent", "agent-answers", *_STOPPERS)

TESTS = (
    Test(
        "configuration",
        "the configuration can be read",
        "correct it; `rostra validate DIRECTORY` reads it again",
        _configuration,
    ),
    Test(
        "settings",
        "every protection that the configuration asks for applies",
        "change the setting or the file as the line says, then reload or restart the agent",
        _settings,
        notes=_settings_notes,
    ),
    Test(
        "config-access",
        "the agent's user can read the configuration",
        "give the files to its group: `chgrp GROUP FILE; chmod g+r FILE`",
        _config_access,
    ),
    Test("secret-files", "only those who must can read keys and tokens", "`chmod` as the line says", _secrets),
    Test(
        "data-owner",
        "all in the data directory belongs to the agent's user",
        "`chown -R USER DIRECTORY`, and start the agent only as that user",
        _data_owner,
    ),
    Test(
        "data-format",
        "this version can read the data directory",
        "install the newer version that wrote it",
        _data_format,
    ),
    Test(
        "data-writable",
        "the data directory can be written",
        "look why (`dmesg`, `mount`): file systems go read-only after errors of the disk",
        _is_writable,
    ),
    Test("disk-space", "the data directory has room", "remove what fills that file system, or enlarge it", _disk_space),
    Test(
        "disk-files",
        "the data directory has room for more files",
        "remove the many small files on that file system (`df -i`)",
        _disk_files,
    ),
    Test(
        "disk-sync",
        "the disk of the data directory syncs fast",
        "find what else writes to that disk, or give the data directory a faster one",
        _disk_sync,
        ("disk-space", "disk-files"),
    ),
    Test(
        "address",
        "the configured addresses are this host's",
        "set `bind_addr`, `advertise_addr` or `client_addr` to an address that `ip address` shows",
        _address,
    ),
    Test("port-taken", "no other program has the ports", "stop that program, or choose another port", _port_taken),
    Test(
        "agent",
        "the agent runs",
        "`systemctl start rostra`; `journalctl -u rostra` has its last words",
        _agent,
        _STOPPERS,
    ),
    Test(
        "server",
        "the core of this server runs",
        "`systemctl start rostra-server`; `journalctl -u rostra-server` has its last words",
        _server,
        _STOPPERS,
    ),
    Test(
        "port-closed",
        "the agent listens on all its ports",
        "it runs with settings of before: restart it (`systemctl restart rostra`)",
        _port_closed,
        ("port-taken", "address"),
    ),
    Test(
        "open-files",
        "agent and server may open enough files",
        "`LimitNOFILE=65536` in the unit, and restart it",
        _open_files,
    ),
    Test(
        "agent-answers",
        "the agent answers over HTTP",
        "restart it (`systemctl restart rostra`); `journalctl -u rostra` may say why",
        _agent_answers,
        ("port-taken", "port-closed"),
    ),
    Test(
        "agent-version",
        "the agent runs the version that is installed",
        "restart it (`systemctl restart rostra`)",
        _agent_version,
    ),
    Test(
        "http-fast-path",
        "the HTTP fast path works with the installed aiohttp",
        "install the version of aiohttp that Rostra's `constraints.txt` names, and restart the agent",
        _fast_path,
        notes=_fast_path_settings,
    ),
    Test(
        "consul-api",
        "the agent answers as the version of Consul that `consul_api` names",
        "before you change `consul_api`, check the clients that the notes name",
        _consul_api,
        notes=_consul_api_clients,
    ),
    Test(
        "proxies",
        "the proxies of this host's services run",
        "`rostra connect proxy -sidecar-for SERVICE` for one that the agent does not supervise; else see its log",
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
        "Envoy runs where it is needed, and takes what it is told",
        "`rostra mesh check SERVICE` finds the broken link",
        _envoy,
    ),
    Test(
        "node-certificate",
        "the certificate of this node is renewed in time",
        "see why the agent's log says it was not; one that has expired 30 days ago needs a join token",
        _node_certificate,
    ),
    Test(
        "https-certificate",
        "the certificate for HTTPS is usable, and renewed in time",
        "renew `cert_file`, then `systemctl reload rostra`",
        _https_certificate,
    ),
    Test(
        "join-token",
        "the join token lets this node in",
        "put a new one into the configuration: `rostra join-token create`",
        _join_token,
    ),
    Test(
        "server-ports",
        "each server can be reached",
        "start that server, or open its port (8300/tcp) between the two hosts",
        _server_ports,
    ),
    Test(
        "join-addresses",
        "each address of `retry_join` answers",
        "correct `retry_join`, or open that port (8301/tcp)",
        _joins,
        ("trust",),
    ),
    Test(
        "trust",
        "this node and the servers trust each other",
        "set `encrypt` to the cluster's, or let the node in with a join token",
        _trust,
        ("secret-files",),
    ),
    Test(
        "admission",
        "the servers let this node in",
        "as the line says; two nodes of one name: give one another `node_name`",
        _admission,
    ),
    Test(
        "leader",
        "the servers have a leader",
        "start the missing servers; where they are lost for good, `rostra recover plan`",
        _leader,
        ("server-ports", "trust", "admission", "server"),
    ),
    Test(
        "clock",
        "the clocks of this host and of the servers agree",
        "let an NTP client set it: `timedatectl set-ntp true`",
        _clock,
    ),
    Test(
        "server-versions",
        "the servers run the newest version in use",
        "upgrade that server: servers first, then agents",
        _server_versions,
        ("agent-version",),
    ),
    Test(
        "capacity",
        "no server is near a bound",
        "as the line says: more replicas, memory or open files",
        _capacity,
    ),
    Test(
        "agent-token",
        "the servers know the agent's token",
        "`rostra acl set-agent-token agent TOKEN`",
        _agent_token,
    ),
    Test(
        "agent-rights",
        "the agent may write its node and services",
        "give its token a policy with that right, or the node's identity",
        _agent_rights,
    ),
    Test(
        "dns",
        "the agent answers DNS",
        "restart it; a firewall may drop DNS on this host",
        _dns,
        ("port-taken", "port-closed", "agent-answers"),
    ),
    Test(
        "resolver",
        "applications of this host resolve names of the cluster",
        "`rostra dns setup -apply` has the resolver in `/etc/resolv.conf` ask the agent",
        _resolver,
        ("dns", "port-closed", *_NO_ANSWER),
    ),
    Test(
        "recursors",
        "the agent's `recursors` answer",
        "correct `recursors`, or open 53/udp to them",
        _recursors,
    ),
)
