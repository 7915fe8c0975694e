"""`?explain`: replaces the normal response with a list of all candidates, and why each is included or excluded.

    {"Source": {"Mode": "leader", "Stale": false, "Text": …},
     "Candidates": [{"Node": "n1", "ServiceID": "web-1", "Status": "critical", "In": false,
                     "Why": [{"Rule": "check", "Text": "check c is critical: refused"}]}]}

The explanation is computed with the same rules and filters as the normal response, so the two always agree.
"""

from collections.abc import Iterable, Sequence

from rostra.agent.cluster.caching.row_set import Rendering
from rostra.agent.cluster.interface import Barrier, Key, Mode, Row
from rostra.agent.context import Agent
from rostra.agent.http.routing import dump_json
from rostra.agent.views.api_json import WHOLE_KEY, Json, as_array, rfc3339
from rostra.agent.views.link_problem import link_problem
from rostra.agent.views.row_filters import Reason
from rostra.dns.datacenters import UNREACHABLE, SiteInstances
from rostra.runtime.parsing.filter import Test


def explained(view: Rendering, expression: str, conditions: Sequence[tuple[str, Test]]) -> Rendering:
    """Return the `Rendering` (the recipe for a response body) that answers an `?explain` request.

    `view` is the rendering of the normal response, and its `shape.named` must be set. The new rendering lists every
    row, with the reasons why the normal response includes or omits the row.

    `expression` is the text of `?filter`. `conditions` holds each condition of that filter as a (text, predicate) pair.
    """
    shape = view.shape
    rules = view.rules
    keep = view.keep

    def encode(key: Key, row: Row) -> bytes:
        if key == WHOLE_KEY:
            return b""
        is_kept = keep is None or keep(key, row)
        against = [rule.objection(found) for rule in rules for found in rule.against(key, row)]
        told = []
        shown = shape.show(key, row)
        for one in shown if type(shown) is list else [shown]:
            unmet = [Reason("filter", f"{words} is not true of it") for words, is_so in conditions if not is_so(one)]
            is_in = is_kept and not unmet
            why = [rule.consent(row) for rule in rules] if is_in else against + unmet
            if is_in and expression:
                why.append(Reason("filter", f"{expression} is true of it"))
            told.append(dump_json(candidate(shape.named(key, row, one), is_in, why)))
        return b",".join(told)

    return Rendering(None, (view.key, "explain", expression), encode, as_array)


def candidate(named: Json, is_in: bool, why: Iterable[Reason]) -> Json:
    """Return one entry of `Candidates`. `named` holds the candidate's identifying fields and status."""
    return {**named, "In": is_in, "Why": [{"Rule": reason.rule, "Text": reason.text} for reason in why]}


def with_source(candidates: bytes, agent: Agent, mode: Mode, barrier: Barrier, age_s: float | None) -> bytes:
    """Return the `?explain` body: the encoded `candidates`, and a `Source` object that says how fresh the rows are.

    `age_s` is None if the rows came from a server. For rows from the agent's cache, it is the number of seconds since
    the agent lost its connection to the servers, or 0 if the agent is connected.
    """
    if barrier.age_s is not None:
        source = _source(
            "stale", True, f"the last known result of an unreachable datacenter, {barrier.age_s:.0f} s old"
        )
    elif age_s is not None:
        source = about_watch(agent, age_s)
    elif mode == "stale":
        heard = f"heard from the leader {barrier.last_contact_ms} ms ago" if barrier.known_leader else "knows no leader"
        source = _source("stale", not barrier.known_leader or barrier.last_contact_ms > 0, f"a server that {heard}")
    else:
        source = _source(
            "leader" if mode == "default" else mode, False, "as current as the leader was at the time of the request"
        )
    if agent.is_remote:
        age_s = (barrier.age_s if age_s is None else age_s) or 0.0
        problem = link_problem(agent.datacenters, agent.datacenter) or UNREACHABLE
        site = about_site(agent, agent.datacenter, age_s, problem)
        text = f"datacenter {agent.datacenter}" + ("" if age_s else f": {source['Text']}")
        source |= {"Stale": source["Stale"] or bool(age_s), "Text": text, "Datacenters": [site]}
    return b'{"Source":%s,"Candidates":%s}' % (dump_json(source), candidates)


def about_watch(agent: Agent, age_s: float) -> dict[str, object]:
    """Return the `Source` object for rows from the agent's cache.

    `age_s` is the time since the agent's server was last current, or 0 if it still is.
    """
    sick = agent.home.sick_server()
    if age_s <= 0:
        text = "this agent's cache, which the servers keep up to date"
    elif sick and agent.servers.connected:
        text = f"this agent's cache from {age_s:.0f} s ago"
    else:
        text = f"this agent's cache from when it lost the servers, {age_s:.0f} s ago"
    return _source("cached", age_s > 0, f"{text}; {sick.problem}" if sick else text)


def about_site(agent: Agent, name: str, age_s: float, problem: str, *, is_missing: bool = False) -> Json:
    """Return one entry of `Source.Datacenters`: whether a datacenter's rows are current, and the state of its link."""
    site = SiteInstances(name, (), age_s, problem, is_missing)
    link = agent.datacenters.links().get(name)
    if is_missing:
        freshness = "missing"
    elif age_s:
        freshness = "last-known"
    else:
        freshness = "current"
    return {
        "Name": name,
        "Data": freshness,
        "AgeSeconds": int(age_s),
        "Link": {"State": link.state, "Since": rfc3339(link.since_ms), "Reason": link.reason} if link else None,
        "Text": site.condition,
    }


def about_sites(mode: str, sites: Sequence[Json]) -> dict[str, object]:
    """Return the `Source` object for rows from these datacenters, which `about_site` describes."""
    is_stale = any(site["Data"] != "current" for site in sites)
    names = ", ".join(site["Name"] for site in sites if site["Data"] != "missing")
    noun = "datacenters" if "," in names else "datacenter"
    text = f"{noun} {names}" if names else "no datacenter"
    return _source(mode, is_stale, text) | {"Datacenters": list(sites)}


def _source(mode: str, is_stale: bool, text: str) -> dict[str, object]:
    return {"Mode": mode, "Stale": is_stale, "Text": text}
