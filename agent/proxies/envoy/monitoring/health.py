"""The status of this host's Envoy proxies, for `rostra proxy status`, the process log, health checks and the leader.

While a proxy has a problem, it gets an extra health check whose output describes the problem. That check is passing: a
warning would take the instance out of the mesh, although the proxy still serves with its last configuration.
`sidecar_health.py` adds a critical check if a sidecar serves nobody. The leader gets the same problems, for
`rostra doctor` on a server and for the web UI.
"""

import re
import time
from collections.abc import Iterator
from contextlib import suppress

from rostra.acl.host_deny import HostDeny
from rostra.acl.intention import ANY
from rostra.agent.definitions.proxy_kinds import SIDECAR
from rostra.agent.definitions.proxy_support import ProxySettings, Report
from rostra.agent.proxies.envoy.admin import ADMIN_SOCKET
from rostra.agent.proxies.envoy.instances import Envoys
from rostra.agent.proxies.envoy.monitoring.sidecar_health import leaf_problem
from rostra.agent.proxies.envoy.supervision.succession import builtin_name, envoy_name, reload_problems
from rostra.agent.proxies.snapshots.upstreams import bind_of, upstreams_of
from rostra.agent.proxies.xds import pinned
from rostra.agent.proxies.xds.shapes import LISTENERS, Compiled
from rostra.agent.proxies.xds.traffic import Traffic
from rostra.agent.registration.leader_report import LeaderReport
from rostra.agent.registration.proxy_choice import service_of
from rostra.connect_proxy.gateway.snapshot import SITE, GatewaySnapshot
from rostra.connect_proxy.snapshot import Address, Leaf
from rostra.mesh.fields import Json
from rostra.mesh.gateways import MESH, TERMINATING
from rostra.mesh.proxy_limits import CANCELLATIONS, OF_CAPACITY
from rostra.runtime.clocks.ticks import next_tick
from rostra.runtime.clocks.timestamps import show_time
from rostra.runtime.concurrency.slices import next_slice
from rostra.runtime.observability import log as _log
from rostra.runtime.tls.validity import CLOCK_REMEDY
from rostra.server.state.engine.rows import ServiceRow
from rostra.wire.conventions import refused_traffic
from rostra.wire.conventions.refused_traffic import REFUSES_ALL, REFUSES_SOME, WARNING, Problem, Row
from rostra.wire.values.durations import SECOND

LOOK_S = 1.0
#: A problem seen in fewer polls is ignored: it is a start, a restart or a port handover.
LOOKS_MIN = 5
ALARM_S = 14 * 86400
_WORST_FIRST = (REFUSES_ALL, REFUSES_SOME, WARNING)
_UNREADABLE = re.compile("unable to read file|Invalid path|unable to add filesystem watch")
_PAUSED = Problem("it refuses new calls: it is in maintenance mode, and the catalog cannot be updated", REFUSES_SOME)
_UNRESPONSIVE = Problem(
    "the process of its built-in proxy does not respond: it is frozen, overloaded or has exited. Resume it if `ps`"
    " shows the state T. Otherwise kill it, and start it again unless the agent or rostra-proxies runs it",
    REFUSES_SOME,
)

log = _log.get("agent.envoy")


def status_of(envoys: Envoys, row: ServiceRow) -> Json:
    """Return a proxy's entry of `/v1/agent/connect/proxies`."""
    feed = envoys.feed_of(row.id)
    name = envoys.name_of(row.id)
    leaf = leaf_of(envoys, row.id)
    view = envoys.view_of(row.id)
    builtin = envoys.configs.snapshot_of(row.id)
    public = (view.snapshot.public if view else None) or (builtin.public if builtin else None)
    if (gateway := gateway_snapshot(envoys, row.id)) is not None:
        public = next(iter(gateway.listeners), None)
    problem = envoys.configs.revocations.problem_of(row.id)
    problems = _all_problems(envoys, row)
    engines = {
        "builtin": envoys.runs_builtin(row.id),
        "envoy": name,
        "envoy (by hand)": row.id in envoys.feeds.values(),
    }
    status: Json = {
        "ID": row.id,
        "Kind": row.kind,
        "Node": envoys.local.node,
        "Service": service_of(row),
        "Engines": [engine for engine, runs in engines.items() if runs],
        "Envoy": {"Name": name, "Version": feed.version, "Current": feed.is_current(row.id)} if feed else None,
        "PublicListener": {"Address": public.host, "Port": public.port} if public and public.port else None,
        "LeafValidBefore": show_time(leaf.valid_before_ms / 1000) if leaf else None,
        "TokenProblem": {"Reason": problem.reason, "Fix": problem.fix} if problem else None,
        "Problems": [one.text for one in problems],
        "Authorizers": list(_authorizers(view.traffic)) if view else [],
        "Handovers": envoys.handover_notes(row.id),
        "Notes": _notes(envoys, row, problems),
    }
    if envoys.local.contact.is_cut_off:
        status["Offline"] = True
    if reached := envoys.reached_limits.of(service_of(row)):
        status["LimitsReached"] = reached
    if invalid := leaf_problem(envoys.configs, row.id):
        status["LeafProblem"] = {"Reason": invalid, "Fix": CLOCK_REMEDY}
    if row.id in envoys.local.drains.proxies:  # nothing is left to fix
        status |= {"DrainsUntil": show_time(envoys.local.drains.ends_at(row.id)), "Problems": [], "Notes": []}
    return status | ({"MeshGateway": _routes_of(gateway)} if gateway else {})


def _all_problems(envoys: Envoys, row: ServiceRow) -> list[Problem]:
    expiring = map(Problem, _expiring_certificates(envoys, row.id))
    outages = filter(None, key_set_problems(envoys, row.id).values())
    found = list(dict.fromkeys([*problems_of(envoys, row.id), *expiring, *outages]))
    processes = [envoy_name(envoys.name_of(row.id))]
    if envoys.runs_builtin(row.id):
        processes += map(builtin_name, [row.id] if row.kind == MESH else [row.id, ""])
    found += map(Problem, reload_problems(*processes))
    found += envoys.failed_handshakes.problems_of(row.name)
    return found + envoys.reached_limits.problems_of(service_of(row), OF_CAPACITY, REFUSES_SOME)


def _notes(envoys: Envoys, row: ServiceRow, problems: list[Problem]) -> list[str]:
    """Return what an operator should know about a proxy, besides its `problems`."""
    feed = envoys.feed_of(row.id)
    compiled = feed.proxies[row.id].compiled if feed else None
    notes = list(dict.fromkeys([*(compiled.notes if compiled else ()), *_unapplied(envoys, row).notes]))
    if envoys.local.contact.is_cut_off:
        notes += envoys.local.port_warnings(row)
    if row.id in envoys.configs.paused:
        notes.append(_PAUSED.text)
    if feed and feed.short_drain and Problem(str(feed.short_drain)) not in problems:
        notes.append(str(feed.short_drain))
    return notes


def key_set_problems(envoys: Envoys, proxy_id: str) -> dict[str, Problem | None]:
    """Return, for each jwt-provider of a proxy in the agent's own Envoy, why its keys cannot be fetched, or None."""
    feeds = [feed for feed in envoys.feeds if feed.name and proxy_id in feed.proxies]
    return feeds[-1].proxies[proxy_id].files.key_problems() if feeds else {}


def _authorizers(traffic: Traffic) -> Iterator[Json]:
    """Yield the servers that the proxy's `builtin/ext-authz` extensions call."""
    for server in filter(None, (one.authorizer for one in traffic.own.extensions(traffic.kind))):
        yield {
            "Protocol": server.protocol,
            "Service": server.service,
            "Address": server.host,
            "Port": server.port,
            "PathPrefix": server.path_prefix,
            "TimeoutSeconds": server.timeout_ns / SECOND,
        }


def _unapplied(envoys: Envoys, row: ServiceRow) -> Report:
    """Report the settings that a proxy does not apply. Nothing is known of a sidecar that no process serves."""
    feed = envoys.feed_of(row.id)
    followed = feed.proxies[row.id].followed if feed else envoys.configs.followed(row.id)
    if followed and followed.resolved.settings:
        return followed.resolved.settings.report
    return Report([], []) if row.kind == SIDECAR else ProxySettings(row, row.proxy or {}).report


def gateway_snapshot(envoys: Envoys, proxy_id: str) -> GatewaySnapshot | None:
    """Return a mesh gateway's current routes. This works for Envoy and for the built-in gateway."""
    view = envoys.view_of(proxy_id)
    builtin = envoys.configs.gateways.by_id.get(proxy_id)
    if view:
        return view.traffic.mesh_gateway
    if builtin:
        return builtin.followed.snapshot
    return None


def gateway_listeners(envoys: Envoys, proxy_id: str) -> list[tuple[str, int]]:
    """Return the addresses that a mesh gateway is configured to bind. There are none before it has a configuration."""
    gateway = gateway_snapshot(envoys, proxy_id)
    return [(listener.host, listener.port) for listener in gateway.listeners] if gateway else []


def _routes_of(gateway: GatewaySnapshot) -> Json:
    """Count a mesh gateway's services, and the healthy gateways of each linked site."""
    services = {destination.service for destination in gateway.destinations.values()}
    return {"Services": len(services), "Sites": {r.site: len(r.endpoints) for r in gateway.routes if r.kind == SITE}}


def leaf_of(envoys: Envoys, proxy_id: str) -> Leaf | None:
    """Return the leaf certificate that was last sent to the proxy. This works for Envoy and for the built-in proxy."""
    view = envoys.view_of(proxy_id)
    if view and view.traffic.mesh_gateway:
        return None
    snapshot = view.snapshot if view else envoys.configs.snapshot_of(proxy_id)
    return snapshot.leaf if snapshot else None


def certificate_ends(envoys: Envoys, proxy_id: str) -> Iterator[tuple[str, float]]:
    """Yield the name and the expiry (Unix time) of each certificate that a gateway presents outside the mesh."""
    feed = envoys.feed_of(proxy_id)
    for name, ends in feed.proxies[proxy_id].files.expiries.items() if feed else ():
        if ends:
            yield name.replace(":", "/", 1).lower(), ends


async def report_problems(envoys: Envoys, report: LeaderReport) -> None:
    """Poll the proxies until cancelled, and put each lasting problem into `report`.

    On a host that needs Envoy, also log the problem, and show it as a check of the proxy.
    """
    seen: dict[str, dict[str, int]] = {}
    while True:
        await next_tick(LOOK_S)
        before, seen = seen, {}
        rows = []
        has_envoy = envoys.is_needed.is_set()
        for proxy_id in {*before, *(i for i, one in envoys.local.services.items() if one.row.kind)}:
            await next_slice()
            row = envoys.proxy(proxy_id)
            problems, notes = _problems_and_notes(envoys, row) if row else ([], [])
            texts = [one.text for one in problems] + notes
            looks = {text: before.get(proxy_id, {}).get(text, 0) + 1 for text in texts}
            seen |= {proxy_id: looks} if looks else {}
            lasting = [one for one in problems if looks[one.text] >= LOOKS_MIN]
            if has_envoy:
                for text in (text for text, count in looks.items() if count == LOOKS_MIN):
                    log.warn("proxy configuration is not fully applied", proxy=proxy_id, problem=text)
                envoys.local.report_proxy_problem(proxy_id, "\n".join(one.text for one in lasting))
            if looks.get(_PAUSED.text, 0) >= LOOKS_MIN:
                lasting.append(_PAUSED)
            if row and proxy_id not in envoys.local.drains.proxies:
                # Only a warning, because any outside client can cause it.
                lasting += envoys.reached_limits.problems_of(service_of(row), [CANCELLATIONS], WARNING)
                rows += _reported(envoys, row, problems, lasting)
        rows.sort(key=lambda row: (row[2] == WARNING, row))
        report.set(rows[: refused_traffic.OF_NODE_MAX])


def _problems_and_notes(envoys: Envoys, row: ServiceRow) -> tuple[list[Problem], list[str]]:
    if row.id in envoys.local.drains.proxies:  # nothing is left to fix
        return [], []
    problems = _all_problems(envoys, row)
    if envoys.is_needed.is_set():
        return problems, _notes(envoys, row, problems)
    return problems, [_PAUSED.text] if row.id in envoys.configs.paused else []


def _reported(envoys: Envoys, row: ServiceRow, problems: list[Problem], lasting: list[Problem]) -> list[Row]:
    """Return the proxy's row for the leader, if it has one. A certain refusal is reported without delay."""
    feed = envoys.feed_of(row.id)
    if cause := _why_all_calls_are_refused(envoys, row):
        shown = [Problem(cause, REFUSES_ALL)]
    elif feed and feed.refuses_traffic(row.id):
        shown = problems
    else:
        shown = lasting
    if not shown:
        return []
    shown = sorted(shown, key=lambda one: _WORST_FIRST.index(one.effect))
    text = "; ".join(one.text for one in shown)
    end = refused_traffic.TEXT_CHARS_MAX
    return [(row.id[:end], service_of(row)[:end], shown[0].effect, text[:end])]


def _why_all_calls_are_refused(envoys: Envoys, row: ServiceRow) -> str:
    configs = envoys.configs
    if problem := configs.revocations.problem_of(row.id) or leaf_problem(configs, row.id):
        return str(problem)
    if row.kind in (SIDECAR, TERMINATING) and HostDeny(ANY, ANY) in configs.host_denies.current:
        return "its host denies every caller, by `rostra intention block` or because its file of host denies is damaged"
    check = envoys.local.checks.get(f"_refusing:{row.id}")
    return check.row.output if check else ""


def problems_of(envoys: Envoys, proxy_id: str) -> Iterator[Problem]:
    """Yield each problem of the proxy that an operator has to fix."""
    row = envoys.proxy(proxy_id)
    if problem := envoys.configs.revocations.problem_of(proxy_id):
        yield Problem(str(problem), REFUSES_ALL)
    elif feed := envoys.feed_of(proxy_id):
        found = dict.fromkeys([*feed.refusals(proxy_id), *envoys.extension_problems.get(proxy_id, ())])
        yield from (Problem(_with_user(envoys, proxy_id, one.text), one.effect) for one in found)
        yield from map(Problem, envoys.port_conflicts.get(proxy_id, ()))
        if proxy_id in envoys.probe_errors:
            yield Problem(envoys.probe_errors[proxy_id])
        if feed.short_drain and feed.short_drain.remedy and envoys.configs.tcp_engine == "envoy":
            yield Problem(str(feed.short_drain))
        if pinned.discards_bytes(feed.version) and _relays_tcp(feed.proxies[proxy_id].compiled):
            yield Problem(
                f"its TCP connections can lose their last bytes before a reset. {pinned.untested(feed.version)}"
            )
    elif envoys.needs_envoy(proxy_id):
        yield _of_missing_envoy(envoys, proxy_id)
    elif row and row.kind == MESH:
        if row.port > 0:  # without a port, it is only an entry in the catalog
            yield from map(Problem, _of_mesh_gateway(envoys, proxy_id))
    elif row and row.kind != SIDECAR:
        advice = ": start one with `rostra connect envoy`"
        if not envoys.is_decided:
            advice = ", and the agent still waits for the settings of its proxies"
        yield Problem(f"no Envoy has connected for this gateway{advice}")
    if followed := envoys.configs.followed(proxy_id):
        yield from followed.resolved.problems
    if proxy_id in envoys.unresponsive:
        yield _UNRESPONSIVE
    if stalled := envoys.move_problem(proxy_id):
        yield Problem(stalled)
    if proxy_id in envoys.page_problems:
        yield Problem(envoys.page_problems[proxy_id])
    if row:
        yield from map(Problem, _unapplied(envoys, row).problems)


def _relays_tcp(compiled: Compiled | None) -> bool:
    listeners = (body for key, body in compiled.resources.items() if key[0] == LISTENERS) if compiled else ()
    chains = (chain for listener in listeners for chain in listener.get("filter_chains", ()))
    return any(one["name"].endswith(".tcp_proxy") for chain in chains for one in chain.get("filters", ()))


def _of_missing_envoy(envoys: Envoys, proxy_id: str) -> Problem:
    if not envoys.lack:
        text = "Envoy is not running or has not connected: see the log of the agent or of rostra-proxies.service"
        return Problem(text, REFUSES_SOME)
    if not envoys.runs_builtin(proxy_id):
        return Problem(f"{envoys.lack}. Until then it is closed", REFUSES_SOME)
    relayed = "its requests are relayed as TCP, without routes, limits or permissions"
    relayed += ", and any listener with a required extension is closed"
    if envoys.configs.tcp_engine == "envoy":
        relayed = f"proxy.tcp_engine has no effect: the built-in proxy serves it, and {relayed}"
    return Problem(f"{envoys.lack}. Until then {relayed}")


def _expiring_certificates(envoys: Envoys, proxy_id: str) -> Iterator[str]:
    """Yield a message for each gateway certificate that expires soon. These have a metric and an alert of their own."""
    for name, ends in certificate_ends(envoys, proxy_id):
        if ends - time.time() < ALARM_S:
            yield f"{name} {'expired' if ends < time.time() else 'expires'} at {show_time(ends)}: replace it"


def _of_mesh_gateway(envoys: Envoys, proxy_id: str) -> Iterator[str]:
    gateways = envoys.configs.gateways
    if proxy_id in gateways.failures:
        yield f"its configuration cannot be built: {gateways.failures[proxy_id]}"
    elif proxy_id in gateways.by_id:
        yield from gateways.by_id[proxy_id].followed.problems()
    elif envoys.runs_builtin(proxy_id):
        yield "the gateway's process has not connected: see the log of the agent or of rostra-proxies.service"
    else:
        yield "no process has connected for this gateway: start one with `rostra connect envoy -gateway=mesh`"


def _with_user(envoys: Envoys, proxy_id: str, problem: str) -> str:
    """Return `problem`. If it says that Envoy cannot read a file, append which user needs access to the file."""
    if not _UNREADABLE.search(problem):
        return problem
    user = "the user that runs Envoy"
    if name := envoys.name_of(proxy_id):
        with suppress(OSError):
            user = f"uid {(envoys.directory / name / ADMIN_SOCKET).lstat().st_uid}, which runs Envoy"
    return f"{problem}. The file must exist and be readable by {user}; the read is retried"


def upstreams_status(envoys: Envoys, row: ServiceRow) -> list[Json] | None:
    """Describe a proxy's upstreams. Return None while one of its processes lacks the current configuration."""
    feed = envoys.feed_of(row.id)
    view = envoys.view_of(row.id) if feed and feed.is_current(row.id) else None
    served = envoys.configs.snapshot_of(row.id)
    lacks_envoy = envoys.needs_envoy(row.id) and not envoys.lack and not view
    lacks_builtin = envoys.runs_builtin(row.id) and not served
    if lacks_envoy or lacks_builtin or not (view or served) or envoys.configs.revocations.problem_of(row.id):
        return None
    # By listener, or by name if there is none: the protocol and the number of endpoints.
    configured: dict[Address | str, tuple[str, int]] = {}
    for relayed in served.upstreams if served else ():
        count = sum(len(priority.endpoints) for priority in relayed.priorities) or len(relayed.endpoints)
        configured[relayed.bind] = "tcp", count
    for outbound in view.traffic.outbound if view else ():
        count = sum(len(group) for groups in outbound.endpoints.values() for group in groups)
        configured[outbound.bind or outbound.name] = outbound.chain["Protocol"], count
    names: dict[Address | str, str] = {key: key for key in configured if isinstance(key, str)}
    names |= {at: one["destination_name"] for one in upstreams_of(row.proxy or {}) if (at := bind_of(one))}
    return [_upstream_entry(name, key, *configured.get(key, ("tcp", 0))) for key, name in names.items()]


def _upstream_entry(name: str, at: Address | str, protocol: str, endpoints: int) -> Json:
    listener = None
    if isinstance(at, Address):
        listener = {"Address": "" if at.path else at.host, "Port": at.port, "Path": at.path}
    return {"Name": name, "Listener": listener, "Protocol": protocol, "Endpoints": endpoints}
