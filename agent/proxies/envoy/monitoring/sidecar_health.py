"""Give a sidecar that refuses every call a critical check, so that callers use other instances.

The check belongs to the sidecar, so the service itself stays in DNS. Intentions, denials by an authorization server and
the connection to the servers are not inputs here. `extension_health.py` finds the extensions that fail.
"""

import re
from contextlib import suppress
from typing import NamedTuple

from rostra.agent.definitions.proxy_kinds import SIDECAR
from rostra.agent.proxies.envoy.admin import ask_admin
from rostra.agent.proxies.envoy.instances import Envoys
from rostra.agent.proxies.envoy.monitoring.extension_health import ExtensionHealth
from rostra.agent.proxies.snapshots.placement import PUBLIC, Step
from rostra.agent.proxies.snapshots.proxy_configs import ProxyConfigs
from rostra.agent.proxies.xds.shapes import CLUSTERS, LISTENERS, ROUTES, Compiled, Key
from rostra.agent.registration.proxy_choice import service_of
from rostra.runtime.clocks.ticks import next_tick
from rostra.runtime.observability import conditions
from rostra.runtime.observability import log as _log
from rostra.runtime.tls.validity import CLOCK_REMEDY
from rostra.wire.errors import Timeout
from rostra.wire.values.text import first_lines

POLL_S = 1.0
#: The number of consecutive polls after which a refusal makes the sidecar critical.
POLLS_MIN = 4
#: The same for a refusal that is normal while Envoy starts.
STARTING_POLLS_MIN = 15
#: The resources that every inbound call needs: their names, and their sections in Envoy's `config_dump`.
_ESSENTIAL = {
    LISTENERS: ("public_listener", "dynamic_listeners"),
    ROUTES: ("public_listener", "dynamic_route_configs"),
    CLUSTERS: ("local_app", "dynamic_active_clusters"),
}
#: Patterns in the `config_dump` of those resources that a closed fallback lacks.
_NOT_CLOSED = {LISTENERS: "stat_prefix", ROUTES: "local_app", CLUSTERS: "load_assignment|eds_config"}
OUTDATED_PART = "outdated Envoys"
_OUTDATED_REMEDY = "Reload rostra-proxies, or restart an Envoy that you start with a new bootstrap configuration."
_OUTDATED_SHOWN_MAX = 5
LEAF_PART = "leaf certificates"
OFFLINE_REMEDY = "Bring the servers back: only they can renew a leaf. If this host's clock is wrong, correct it."

log = _log.get("agent.envoy")


class _Refusal(NamedTuple):
    cause: str
    polls_min: int = POLLS_MIN


async def report_refusing_sidecars(envoys: Envoys) -> None:
    """Keep the checks and `envoys.extension_problems` current until cancelled."""
    extensions = ExtensionHealth(envoys)
    polls: dict[str, int] = {}
    while True:
        await next_tick(POLL_S)
        _report_outdated(envoys)
        undecided = _awaiting_envoy(envoys)
        failures = await extensions.poll()
        envoys.extension_problems = {key: [one.problem for one in found] for key, found in failures.items()}
        before = polls
        polls = {}
        for proxy_id in [key for key, one in envoys.local.services.items() if one.row.kind == SIDECAR]:
            fatal = (_Refusal(one.problem.text) for one in failures.get(proxy_id, ()) if one.refuses_all)
            refusal = _of_builtin(envoys, proxy_id) or await _of_envoy(envoys, proxy_id) or next(fatal, None)
            if refusal is None and proxy_id in before and proxy_id in undecided | _awaiting_envoy(envoys):
                polls[proxy_id] = before[proxy_id]
                continue
            if refusal is None:
                envoys.local.report_refusal(proxy_id, "")
                continue
            polls[proxy_id] = before.get(proxy_id, 0) + 1
            if polls[proxy_id] == refusal.polls_min:
                log.warn("sidecar refuses all calls", proxy=proxy_id, cause=refusal.cause)
            if polls[proxy_id] >= refusal.polls_min:
                envoys.local.report_refusal(proxy_id, refusal.cause)


def _report_outdated(envoys: Envoys) -> None:
    """Report the proxies whose newest Envoy has outlived an upgrade from a release before 0.7.0."""
    newest = {proxy_id: feed for feed in envoys.feeds for proxy_id in feed.proxies}
    if outdated := sorted(proxy_id for proxy_id, feed in newest.items() if feed.is_outdated):
        problem = (
            "an Envoy with a bootstrap configuration from before Rostra 0.7.0 can lose the last bytes of a TCP"
            f" connection: {', '.join(first_lines(outdated, _OUTDATED_SHOWN_MAX))}"
        )
        conditions.report(OUTDATED_PART, problem, _OUTDATED_REMEDY, is_critical=True)
    else:
        conditions.clear(OUTDATED_PART)


def _awaiting_envoy(envoys: Envoys) -> set[str]:
    """Return the proxies whose newest Envoy has yet to accept or reject their configuration, as during a reload."""
    newest = {proxy_id: feed for feed in envoys.feeds for proxy_id in feed.proxies}
    return {proxy_id for proxy_id, feed in newest.items() if not feed.is_current(proxy_id)}


def _of_builtin(envoys: Envoys, proxy_id: str) -> _Refusal | None:
    followed = envoys.configs.followed(proxy_id)
    cause = followed.resolved.public_refusal if followed else ""
    if not cause or proxy_id in envoys.feeds.values():
        return None
    if envoys.lack:
        return _Refusal(f"{cause}. {envoys.lack}")
    return _Refusal(cause, STARTING_POLLS_MIN if envoys.needs_envoy(proxy_id) else POLLS_MIN)


async def _of_envoy(envoys: Envoys, proxy_id: str) -> _Refusal | None:
    feeds = [feed for feed in envoys.feeds if proxy_id in feed.proxies]
    if not feeds or envoys.configs.placement_of(proxy_id).get(PUBLIC, Step.ENVOY).builtin_listens:
        return None
    fed = feeds[-1].proxies[proxy_id]
    if (compiled := fed.compiled) is None:
        return None
    if compiled.public_refusal:
        return _Refusal(compiled.public_refusal)
    rejected = {key: one.reason for key, one in feeds[-1].session.refused.items()}
    # During a hot restart, the predecessor may serve what its successor rejects.
    by_all = {key: why for key, why in rejected.items() if all(key in feed.session.refused for feed in feeds)}
    for (kind, name), why in (by_all | fed.unfit).items():
        is_essential = kind in _ESSENTIAL and name.partition(":")[0] == fed.scope + _ESSENTIAL[kind][0]
        if is_essential and not await _has_usable_version(envoys, proxy_id, compiled, (kind, name)):
            cause = f"Envoy rejected the {kind.removesuffix('s')} {name.removeprefix(fed.scope)}: {why}"
            return _Refusal(cause, STARTING_POLLS_MIN if "already in use" in why else POLLS_MIN)
    return None


async def _has_usable_version(envoys: Envoys, proxy_id: str, compiled: Compiled, key: Key) -> bool:
    """Return whether Envoy serves with a previous version of a rejected resource. If that is unknown, return True."""
    kind, name = key
    query = {"resource": _ESSENTIAL[kind][1], "name_regex": re.escape(name)}
    needed = [name]
    if kind == LISTENERS:
        query["mask"] = "active_state"
        needed += compiled.required_marks.get(name.partition(":")[0], ())
    if envoy := envoys.name_of(proxy_id):
        with suppress(Timeout):
            page = await ask_admin(envoys.directory / envoy, "config_dump", **query)
            return all(text.encode() in page for text in needed) and bool(re.search(_NOT_CLOSED[kind].encode(), page))
    return True


def leaf_problem(configs: ProxyConfigs, proxy_id: str) -> str:
    """Return why the proxy's leaf certificate is not valid now, or ""."""
    proxy = configs.local.services.get(proxy_id)
    if proxy is None or not proxy.row.kind:
        return ""
    return configs.leaves.problem(service_of(proxy.row), token=configs.token_of(proxy))


async def report_invalid_leaves(configs: ProxyConfigs) -> None:
    """Report invalid leaves, and give their sidecars a critical check, until cancelled.

    This polls, because a leaf can become valid or invalid without any event, when the clock is set.
    """
    may_have_checks = True
    while True:
        await next_tick(POLL_S)
        invalid = configs.leaves.problems()
        if problems := invalid or configs.leaves.renewal_problems():
            remedy = CLOCK_REMEDY if configs.leaves.servers.connected else OFFLINE_REMEDY
            conditions.report(LEAF_PART, "; ".join(problems), remedy, is_critical=bool(invalid))
        else:
            conditions.clear(LEAF_PART)
        if invalid or may_have_checks:
            for proxy_id in [key for key, one in configs.local.services.items() if one.row.kind == SIDECAR]:
                configs.local.report_invalid_leaf(proxy_id, leaf_problem(configs, proxy_id))
        may_have_checks = bool(invalid)
