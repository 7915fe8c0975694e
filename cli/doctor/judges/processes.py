"""The tests of this host's addresses and ports, and of the agent, the server process and the proxies."""

from collections.abc import Iterable, Sequence

from rostra.agent.definitions.values import ANY_ADDRESS
from rostra.agent.proxies.xds.pinned import missing_fixes, untested
from rostra.agent.run import FDS_NEEDED
from rostra.cli.doctor.facts import (
    AgentStatus,
    Facts,
    Listener,
    Port,
)
from rostra.cli.doctor.judges.verdict import (
    CLIENTS_SHOWN_MAX,
    NO_AGENT,
    NotRun,
    Problem,
    Verdict,
    no_api,
    not_applicable,
)
from rostra.runtime.consul_version import CURRENT, LEGACY
from rostra.wire.values.address import host_port

_NO_LISTENERS = NotRun("the open ports of this host could not be listed")


def address(facts: Facts) -> Verdict:
    return [Problem(f"{address} is not an address of this host") for address in facts.foreign_addresses]


def port_taken(facts: Facts) -> Verdict:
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


def port_closed(facts: Facts) -> Verdict:
    if facts.listeners is None or facts.agent is None:
        return NO_AGENT if facts.agent is None else _NO_LISTENERS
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


def agent(facts: Facts) -> Verdict:
    return [] if facts.agent is not None else [Problem("no agent is running on this host")]


def server(facts: Facts) -> Verdict:
    if facts.config is None or not facts.config.server or facts.config.dev:
        return not_applicable("this node is a client or a development agent")
    if facts.agent is None:
        return NO_AGENT
    return (
        []
        if facts.server_process is not None
        else [Problem("this node is a server, but its server process is not running")]
    )


def open_files(facts: Facts) -> Verdict:
    running = [process for process in (facts.agent, facts.server_process) if process is not None]
    if not running:
        return NO_AGENT
    few = [process for process in running if process.open_files < FDS_NEEDED]
    return [Problem(f"process {p.pid} may open {p.open_files} files (minimum {FDS_NEEDED})") for p in few]


def agent_answers(facts: Facts) -> Verdict:
    api = facts.api
    if api is None or facts.agent is None:
        return no_api(facts)
    return [Problem(f"process {facts.agent.pid} is running but does not respond: {api.error}")] if api.error else []


def agent_version(facts: Facts) -> Verdict:
    if facts.api is None or facts.api.error:
        return no_api(facts)
    if not facts.api.version:
        return NotRun("the agent does not report a version of Rostra")
    runs = facts.api.version
    if runs != facts.version:
        return [Problem(f"the agent runs {runs}, but {facts.version} is installed")]
    if facts.build and facts.api.build not in ("", facts.build):
        return [Problem(f"the agent runs build {facts.api.build} of {runs}, but build {facts.build} is installed")]
    return []


def fast_path(facts: Facts) -> Verdict:
    """Pass whenever the agent reports its fast path. Only valid settings turn it off, so this test only adds notes."""
    if facts.api is None or facts.api.error:
        return no_api(facts)
    if facts.api.fast_path_disabled_by is None:
        return NotRun("the agent reports this only on its socket or a loopback address")
    return []


def fast_path_settings(facts: Facts) -> Sequence[str]:
    settings = facts.api.fast_path_disabled_by if facts.api else ()
    return [f"the HTTP fast path is off because of {', '.join(settings)}"] if settings else []


def consul_api(facts: Facts) -> Verdict:
    """Pass whenever the agent responds. Both values of the setting `consul_api` are valid, so this test only adds
    notes.
    """
    return no_api(facts) if facts.api is None or facts.api.error else []


def consul_api_clients(facts: Facts) -> Sequence[str]:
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


def proxies(facts: Facts) -> Verdict:
    if facts.api is None or facts.api.error:
        return no_api(facts)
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


def proxy_tokens(facts: Facts) -> Verdict:
    if facts.api is None or facts.api.error:
        return no_api(facts)
    return _of_proxies(facts.api, [Problem(*one) for one in facts.api.proxy_token_problems])


def config_entries(facts: Facts) -> Verdict:
    if facts.api is None or facts.api.error:
        return no_api(facts)
    return NotRun(facts.api.entries_skipped) if facts.api.entries_skipped else map(Problem, facts.api.unapplied_fields)


def envoy(facts: Facts) -> Verdict:
    if facts.api is None or facts.api.error:
        return no_api(facts)
    return _of_proxies(facts.api, [*map(Problem, facts.api.envoy_problems)])


def envoy_notes(facts: Facts) -> list[str]:
    versions = facts.api.envoy_versions if facts.api else ()
    return list(filter(None, (missing_fixes(one) or untested(one) for one in versions)))


def refused_traffic(facts: Facts) -> Verdict:
    if facts.config is not None and not facts.config.server:
        return not_applicable("only a server tests the whole datacenter")
    if facts.api is None or facts.api.error:
        return no_api(facts)
    if facts.api.traffic_skipped:
        return NotRun(facts.api.traffic_skipped)
    return [Problem(found, fix) for found, fix, is_refusal in facts.api.traffic if is_refusal]


def proxy_warnings(facts: Facts) -> list[str]:
    traffic = facts.api.traffic if facts.api else ()
    return [f"{found}. Fix: {fix}" for found, fix, is_refusal in traffic if not is_refusal]


def parts(facts: Facts) -> Verdict:
    if facts.api is None or facts.api.error:
        return no_api(facts)
    if facts.api.conditions is None:
        return NotRun(facts.api.conditions_skipped)
    problems = [Problem(found, remedy) for found, remedy, is_critical in facts.api.conditions if is_critical]
    if problems and facts.server_process is None and (facts.files_problem or facts.format_problem):
        cause = "data-format" if facts.format_problem else "data-files"
        others = [one for one in problems if ", server process: " not in one.found]
        return others or NotRun(f"it depends on {cause}, which failed")
    return problems


def part_warnings(facts: Facts) -> list[str]:
    conditions = facts.api.conditions if facts.api else None
    return [f"{found}. Fix: {remedy}" for found, remedy, is_critical in conditions or () if not is_critical]
