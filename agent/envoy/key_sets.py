"""Find the jwt-providers whose keys this host's Envoys cannot fetch, from Envoy's counters.

A JWT filter counts failed fetches for all of its providers together. The counters of each provider's cluster tell which
one failed, and why. Envoys without a remote key set are not polled.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from rostra.agent.envoy.admin import ask_admin
from rostra.agent.envoy.instances import Envoys
from rostra.agent.xds import jwt_keys
from rostra.agent.xds.shapes import CLUSTERS, EXTENSIONS, Compiled
from rostra.wire.errors import RostraError

POLL_S = 2.0
#: By counter of a cluster. The first that has risen names the cause.
_CAUSES = {
    "ssl.fail_verify_error": "its certificate is not trusted (see TrustedCA)",
    "ssl.fail_verify_san": "its certificate is for another name",
    "upstream_cx_none_healthy": "its host has no address that Envoy may connect to",
    "upstream_cx_connect_fail": "the connection fails",
    "upstream_rq_timeout": "it does not respond in time",
    "upstream_rq_3xx": "it redirects, so the URI must be replaced with the final one",
    "upstream_rq_4xx": "it responds with an error status (4xx)",
    "upstream_rq_5xx": "it responds with an error status (5xx) or closes the connection",
}
_RESPONDED = "upstream_rq_2xx"
_INVALID = "its response is not a key set"
_MAYBE_INVALID = "its response, or that of another provider, is not a key set"
_COUNTERS = rf"jwks_fetch_failed$|^cluster\.jwks_cluster_.*\.(?:{'|'.join([*_CAUSES, _RESPONDED])})$"


class KeySet(NamedTuple):
    """A proxy's remote key set. `cluster` is the prefix of its counters, and `failures` names those of its filters."""

    provider: str
    url: str
    cluster: str
    failures: tuple[str, ...]


async def watch_key_sets(envoys: Envoys) -> None:
    """Keep `envoys.key_set_problems` current until cancelled."""
    await envoys.is_needed.wait()
    counters: dict[str, Counter[str]] = {}
    while True:
        await asyncio.sleep(POLL_S)
        by_envoy: dict[str, dict[str, list[KeySet]]] = {}
        for proxy_id, fed in [pair for feed in envoys.feeds for pair in feed.proxies.items()]:
            if (name := envoys.name_of(proxy_id)) and fed.compiled and (found := key_sets_of(fed.compiled)):
                by_envoy.setdefault(name, {})[proxy_id] = found
        counters = {name: counters[name] for name in counters.keys() & by_envoy.keys()}
        problems = {}
        for name, proxies in by_envoy.items():
            rise = Counter[str]()
            with suppress(RostraError):  # an Envoy that does not respond is a problem of its own
                page = await ask_admin(envoys.directory / name, "stats", type="Counters", usedonly="", filter=_COUNTERS)
                lines = re.findall(r"^(.+): (\d+)$", page.decode(errors="replace"), re.MULTILINE)
                now = Counter({counter: int(value) for counter, value in lines})
                rise = _rise(counters.get(name, now), now)
                counters[name] = now
            for proxy_id, key_sets in proxies.items():
                problems[proxy_id] = dict(judge(key_sets, rise, envoys.key_set_problems.get(proxy_id, {})))
        envoys.key_set_problems = problems


def _rise(before: Counter[str], now: Counter[str]) -> Counter[str]:
    """Return how much each counter has risen. One that is lower than before has restarted from zero."""
    return Counter({name: value - before[name] if value >= before[name] else value for name, value in now.items()})


def key_sets_of(compiled: Compiled) -> list[KeySet]:
    found: dict[str, KeySet] = {}
    for (kind, name), body in compiled.resources.items():
        for provider, uri in jwt_keys.remote_providers(body).items() if kind == EXTENSIONS else ():
            cluster = compiled.resources[CLUSTERS, uri["cluster"]]["alt_stat_name"]
            url = re.sub(r"(?<=//)[^/]*@|\?.*", "", uri["uri"])  # without credentials
            known = found.get(provider, KeySet(provider, url, f"cluster.{cluster}.", ()))
            found[provider] = known._replace(failures=(*known.failures, *jwt_keys.failure_counters(compiled.own, name)))
    return list(found.values())


def judge(key_sets: list[KeySet], rise: Counter[str], before: dict[str, str]) -> Iterator[tuple[str, str]]:
    """Yield each provider with its problem, or with "". A provider without a fetch in `rise` keeps its state."""
    causes = {one: next((text for name, text in _CAUSES.items() if rise[one.cluster + name]), "") for one in key_sets}
    fetched = [one for one in key_sets if causes[one] or rise[one.cluster + _RESPONDED]]
    for one in key_sets:
        failed = {name for name in one.failures if rise[name]}
        suspects = [other for other in fetched if failed.intersection(other.failures)]
        problem = before.get(one.provider, "")
        if one not in fetched:
            # A provider that fails is retried within seconds, so another one's retry clears this one of suspicion.
            is_cleared = _MAYBE_INVALID in problem and any(set(one.failures) & set(its.failures) for its in fetched)
            problem = "" if is_cleared else problem
        elif failed and (causes[one] or suspects == [one]):
            problem = _problem(one, causes[one] or _INVALID)
        elif failed and not any(map(causes.get, suspects)):
            problem = _problem(one, _MAYBE_INVALID)
        elif rise[one.cluster + _RESPONDED]:
            problem = ""
        yield one.provider, problem


def _problem(key_set: KeySet, cause: str) -> str:
    return (
        f"Envoy cannot fetch the keys of the jwt-provider {key_set.provider} from {key_set.url}: {cause}. "
        "It uses the last keys that it fetched, if any, and refuses JWTs that are signed with other keys"
    )
