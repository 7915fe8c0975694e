"""The tests of the servers, as this host sees them."""

import re
from collections.abc import Iterator

from rostra.cli.doctor.facts import (
    Facts,
    OfflineStatus,
    ServerStatus,
)
from rostra.cli.doctor.judges.verdict import (
    NAMED_MAX,
    NO_IDENTITY,
    NotRun,
    Problem,
    Verdict,
    format_span,
    no_api,
    no_servers,
    not_applicable,
)
from rostra.wire.values.address import split_host_port, split_optional_port
from rostra.wire.values.shell import shell_words
from rostra.wire.values.text import some_of

#: Logins, tokens and certificates depend on the clock.
CLOCK_OFF_MAX_S = 5.0


_ALL_SERVERS_DOWN = (
    "start the servers, or open 8300/tcp to them; if all of them are lost, see docs/operate/disaster-recovery.md"
)
_TIMED_OUT = "look for packet loss, a firewall that drops that port (8301/tcp), or a host that is down or overloaded"


def server_ports(facts: Facts) -> Verdict:
    if not facts.servers:
        return no_servers(facts)
    fix = _ALL_SERVERS_DOWN if all(one.unreachable for one in facts.servers) else ""
    return [
        Problem(f"{_called(one)} is unreachable from this host: {one.unreachable}", fix)
        for one in facts.servers
        if one.unreachable and not (one.is_here and facts.server_process is None)
    ]


def joins(facts: Facts) -> Verdict:
    config = facts.config
    if facts.joins is None or not (
        facts.joins or (config and (config.retry_join or config.start_join or config.join_sources))
    ):
        if facts.no_identity:
            return NO_IDENTITY
        return not_applicable("this node does not join through `retry_join`")
    reported = {split_host_port(one.address)[0] for one in facts.servers or () if one.unreachable or one.distrust}
    faults = [
        Problem(f"{where}: {why}", _TIMED_OUT if "timed out" in why else "")
        for where, why in facts.joins.items()
        if split_optional_port(where)[0] not in reported
    ]
    if facts.joins and not faults:  # another test reports these hosts
        if any(one.unreachable for one in facts.servers or ()):
            return NotRun("a server is unreachable")
        return NotRun("it depends on trust, which failed")
    return faults


def trust(facts: Facts) -> Verdict:
    if facts.no_identity:
        return [Problem(facts.no_identity)]
    if facts.uses_join_token:
        return not_applicable("the test join-token covers a node that is still joining")
    if not facts.servers or all(one.unreachable for one in facts.servers):
        return no_servers(facts)
    addresses: dict[str, list[str]] = {}  # by the reason
    for server in facts.servers:
        if server.distrust:
            addresses.setdefault(server.distrust, []).append(server.address)
    return [Problem(f"{some_of(some, NAMED_MAX)}: {why}") for why, some in addresses.items()]


def admission(facts: Facts) -> Verdict:
    if facts.uses_join_token:
        return not_applicable("the test join-token covers a node that is still joining")
    if not facts.servers or all(one.unreachable or one.distrust for one in facts.servers):
        return no_servers(facts)
    return [Problem(why) for why in dict.fromkeys(one.refusal for one in facts.servers) if why]


RESTORE_QUORUM = "start the missing servers; if they are permanently lost, run `rostra recover plan`"
_RESTORE_PATH = "the cluster has a quorum; open port 8300/tcp between this host and all servers, and among the servers"


def leader(facts: Facts) -> Verdict:
    if facts.api is None or facts.api.leader is None:
        return no_api(facts)
    if facts.api.leader:
        return []
    problem = "the agent knows no leader, so all writes fail"
    own_name = facts.config.node_name if facts.config is not None and facts.config.server else ""
    admit = f"run `rostra operator raft add-peer {shell_words(own_name)}` there"
    admit = f"if `rostra operator raft list-peers` on another server shows this server as waiting, {admit}"
    if led := next((one for one in facts.servers or () if one.has_leader), None):
        is_unadmitted = own_name and not led.counts_us_as_server
        fix = admit if is_unadmitted else _RESTORE_PATH
        return [Problem(f"{problem} here, although {_called(led)} has one", fix)]
    return [Problem(problem, f"{admit}. Otherwise {RESTORE_QUORUM}" if own_name else RESTORE_QUORUM)]


def server_health(facts: Facts) -> Verdict:
    """Fail only on a server. A client uses another server, so it gets notes."""
    if facts.api is None or facts.api.error:
        return no_api(facts)
    if facts.api.conditions_skipped:
        return NotRun(facts.api.conditions_skipped)
    if facts.config is None or not facts.config.server:
        return []
    unreachable = [f"({one.address})" for one in facts.servers or () if one.unreachable]
    problems = [Problem(*one) for one in facts.api.sick_servers if not any(at in one[0] for at in unreachable)]
    if facts.api.sick_servers and not problems:
        return NotRun("; ".join(found for found, _ in facts.api.sick_servers) + " (see server-ports)")
    return problems


def server_health_notes(facts: Facts) -> list[str]:
    if facts.api is None or (facts.config is not None and facts.config.server):
        return []
    return [f"{found}. Fix: {remedy}" for found, remedy in facts.api.sick_servers]


_STORE_THE_MESH = (
    "after a restart, this host's proxies need a server. To start them from disk, set `offline_start { mesh = true }`"
    " (Ansible: rostra_offline_mesh) and restart the agent; that stores their private keys in the data directory"
)


def offline_start(facts: Facts) -> Verdict:
    if facts.api is None or facts.api.error:
        return no_api(facts)
    if facts.api.offline_skipped:
        return NotRun(facts.api.offline_skipped)
    if facts.api.offline is None:
        return not_applicable("the agent reports no stored state")
    return [Problem(text) for text, has_ended in _remaining_times(facts.api.offline) if has_ended]


def offline_notes(facts: Facts) -> list[str]:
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
            span = f"{hours:.0f} hours" if hours >= 2 else format_span(part.remaining_s)
            yield f"{name} can go on without servers for {span} (limit: {part.limit})", False
        elif part.remaining_s is not None:
            yield f"{name} cannot go on without servers (limit reached: {part.limit})", status.is_offline


def clock(facts: Facts) -> Verdict:
    timed = {_called(one): one.clock_off_s for one in facts.servers or () if one.clock_off_s is not None}
    if not timed:
        return no_servers(facts)
    off = {name: by for name, by in timed.items() if abs(by) > CLOCK_OFF_MAX_S}
    if not off:
        return []
    behind = ", ".join(
        f"{format_span(abs(by))} {'behind' if by > 0 else 'ahead of'} {name}" for name, by in off.items()
    )
    if len(off) * 2 > len(timed):
        return [Problem(f"this host's clock is {behind}")]
    return [
        Problem(f"this host's clock is {behind}, and agrees with the other servers", "set the clock of that server")
    ]


def server_versions(facts: Facts) -> Verdict:
    known = [one for one in facts.servers or () if one.version]
    if not known:
        return no_servers(facts)
    newest = max((facts.version, *(one.version for one in known)), key=_release)
    old = [one for one in known if _release(one.version) < _release(newest)]
    return [Problem(f"{_called(one)} runs {one.version}, but {newest} is also in use") for one in old]


def capacity(facts: Facts) -> Verdict:
    known = [one for one in facts.servers or () if one.near is not None]
    if not known:
        return no_servers(facts)
    return [Problem(f"{_called(one)}: {found}", fix) for one in known for found, fix in one.near or ()]


def _release(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", version)[:3]))


def _called(server: ServerStatus) -> str:
    return f"server {server.name} ({server.address})" if server.name else f"server {server.address}"
