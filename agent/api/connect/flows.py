"""`/v1/connect/flows`: reads the flow log, which records the calls between services.

A further route replays the flow log against proposed intentions, to show which calls they would newly allow or deny.
"""

import asyncio
import re
import time
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from rostra.acl.intention import Origin
from rostra.acl.intention_marks import qualified, split_source
from rostra.agent.api import no_dc_route
from rostra.agent.api.config_entry import changes_in
from rostra.agent.api.connect.intention_check import local_denies
from rostra.agent.api.connect.source_sites import linked_sites
from rostra.agent.cluster.interface import Row
from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import holds_key_of_proxy, row_by_row
from rostra.agent.http.parameters import parameters
from rostra.agent.http.reading.read_headers import acl_filtered_header
from rostra.agent.http.routing import JSON_TYPE, Request, Response, Route, dump_json
from rostra.agent.http.time_range import time_range
from rostra.agent.proxies.flows.flow_log import Answer
from rostra.agent.proxies.snapshots.upstreams import entries_in
from rostra.agent.registration.proxy_choice import service_of
from rostra.agent.views.api_json import rfc3339
from rostra.connect_proxy.snapshot import REPORT_ROWS_MAX
from rostra.mesh import flows, proxy_limits, replay
from rostra.mesh.entries import GLOBAL, INTENTIONS, key_of
from rostra.mesh.fields import Json
from rostra.mesh.flows import CANCELLED, DESTINATION, NAME_CHARS_MAX, SOURCE, Counts, Flow, FlowQuery, Tallies
from rostra.mesh.plan import Policy
from rostra.server.state.mesh.config_entry import ConfigEntries
from rostra.server.state.mesh.intention import Intentions
from rostra.wire.blocks import rows_in
from rostra.wire.errors import BadRequest, NotFound, RostraError
from rostra.wire.methods.mesh import FLOWS_GATHER
from rostra.wire.values.durations import SECOND, parse_duration

GATHER_S = 40.0
#: How long a query waits for the denials of other datacenters.
REMOTE_S = 3.0
_TIMES = ("Time", "First", "Last", "LastDenied", "LastFailed")


class _Gathered(NamedTuple):
    """The flow counts collected from all hosts for one request.

    `about` holds the other fields of the response. `hides` is true if ACLs may have filtered out some flows.
    """

    tallies: Tallies
    now_s: float
    about: Json
    hides: bool


async def read(request: Request, agent: Agent) -> Response:
    """Lists the calls between services, grouped by the fields named in `by`. `service` matches the source or the
    destination. See [Flows](telemetry.md#flows).

    Beyond Consul: Consul gets traffic metrics only from Prometheus, and does not show denials.
    """
    query = request.query
    if agent.is_remote and query.flag("local"):
        raise BadRequest(f"?local reads this host's flows: send it to an agent of {agent.datacenter}")
    by = tuple(dict.fromkeys(query.get("by", "source,destination").split(",")))
    names = (query.get(name) for name in ("source", "destination", "service"))
    since_s, until_s = _range_s(request)
    question = FlowQuery.read((since_s, by, *names, query.flag("denied"), query.flag("live"), until_s, True))
    # Fetch all flows: deduplicating a denied request needs the source's flow, which records no decision.
    asked = question if question.is_live else question._replace(only_denied=False)
    # The site is part of the names, so the hosts need not group by it.
    asked = asked._replace(by=tuple(word for word in by if word != "site"))
    found = await (_of_this_host if query.flag("local") else _of_all_hosts)(request, agent, asked)
    if not query.flag("local") and not question.is_live:
        await _add_remote_denials(request, agent, asked, found.tallies)
    return await _answer(request, found, "Flows", flows.flow_stats(found.tallies, question, found.now_s))


async def simulate(request: Request, agent: Agent) -> Response:
    """Lists the flows whose decision would change if this body were sent to `/v1/config/apply`. Writes nothing.

    Beyond Consul: Consul has no equivalent.
    """
    question = FlowQuery.read((_since_s(request, "14d"), replay.BY))
    command = await changes_in(request)
    kinds = INTENTIONS, "service-defaults", GLOBAL[0]
    queries = [ConfigEntries(kind, with_peers=kind == INTENTIONS) for kind in kinds]
    stored = [dict((await request.reads.fetch(query)).rows) for query in queries]
    origins = {site.name: Origin(site.name) for site in await linked_sites(request) if not site.is_peer}
    denies = await local_denies(request, Intentions())
    found = await _of_all_hosts(request, agent, question)

    def changes() -> Iterable[Json]:
        before = {key: entry for rows in stored for key, entry in entries_in(rows).items()}
        gone = {named.lower() for named in command.deletes}
        after = {key: entry for key, entry in before.items() if "/".join(key) not in gone}
        after |= {key_of(entry): entry for entry in command.writes}
        policies = (
            Policy(entries, agent.config.intentions_default_allow, denies, origins) for entries in (before, after)
        )
        for change, (calls, last_ms) in sorted(replay.simulate(found.tallies, *policies).items()):
            named = {name.capitalize(): value for name, value in change._asdict().items()}
            yield named | {"Requests": calls, "Last": min(last_ms, int(found.now_s * 1000))}
        found.about["Flows"] = sum(1 for _ in flows.of_one_end(found.tallies, DESTINATION))

    return await _answer(request, found, "Changes", changes())


async def report(request: Request, agent: Agent) -> Response:
    """Receives the flows that a built-in proxy has counted since its last report."""
    proxy = agent.envoys.proxy(request.params["id"])
    body = request.json_object()
    rows = body.get("Flows")
    if proxy is None:
        raise NotFound(f"no sidecar {request.params['id']} is registered with this agent")
    if type(rows) is not list or len(rows) > REPORT_ROWS_MAX:
        raise BadRequest(f"Flows must be a list of at most {REPORT_ROWS_MAX} rows")
    agent.flows.report([_call(service_of(proxy), row) for row in rows])
    for limit, upstream in _reached(body.get("Limits", [])):
        agent.envoys.reached_limits.add(service_of(proxy), limit, upstream)
    match body:
        case {"Records": list(records), "Lost": int(lost)} if len(records) <= REPORT_ROWS_MAX and not lost >> 32:
            agent.telemetry.report(proxy.id, records, lost)
    return Response()


def _reached(rows: object) -> Iterator[tuple[proxy_limits.Limit, str]]:
    """Decode the limits that a proxy has reached. Those of a newer release are left out. Raises BadRequest."""
    if type(rows) is not list or len(rows) > REPORT_ROWS_MAX:
        raise BadRequest(f"Limits must be a list of at most {REPORT_ROWS_MAX} rows")
    for row in rows:
        match row:
            case [str(rule), str(upstream), *_] if len(upstream) <= NAME_CHARS_MAX:
                if rule in proxy_limits.BY_RULE:
                    yield proxy_limits.BY_RULE[rule], upstream
            case _:
                raise BadRequest(f"a row of Limits is [rule, upstream of at most {NAME_CHARS_MAX} characters]")


def _call(own: str, row: Row) -> tuple[Flow, Counts]:
    """Decode one row of a proxy's traffic report into a flow and its counters. Raises BadRequest.

    `own` is the reporting proxy's service. It always becomes the flow's source or destination, so a proxy cannot report
    calls between other services. `connect_proxy/flows.py` writes the rows.
    """
    match row:
        case [
            [str(peer), "" | "allowed" | "denied" as decision, str(rule), str(subset), int(port), *_],
            "ok" | "failed" as outcome,
            [int(n), int(tries), int(sent), int(received), int(took_us), *_],
            *_,
        ] if 0 < len(peer) <= NAME_CHARS_MAX and len(f"{own}{peer}{rule}{subset}".encode()) <= 5 * NAME_CHARS_MAX:
            if not (port >> 16 or (n | tries) >> 32 or (sent | received | took_us) >> 48):
                ends = (DESTINATION, peer, own.lower()) if decision else (SOURCE, own, peer.lower())
                flow = Flow(*ends, "tcp", outcome, decision, rule, True, subset, int(port))
                return flow, (n, tries, sent, received, took_us)
    raise BadRequest("a row of Flows is [[peer, decision, rule, subset, port], outcome, [five counts]]")


def _range_s(request: Request) -> tuple[int, int]:
    """Return how many seconds ago the requested range begins and ends.

    Each host subtracts these from its own clock, a little later. A fixed time therefore becomes the middle of its
    minute, so that all hosts choose the same minutes.
    """
    since = request.query.get("since")
    if not request.query.get("until") and ":" not in since:
        return _since_s(request, "5m"), 0
    if not since:
        raise BadRequest("until needs since")
    since_ms, until_ms = time_range(request)
    now_s = int(time.time())
    if since_ms // 1000 > now_s + flows.MINUTE:
        raise BadRequest("since is in the future")
    first, last = (now_s - (at_ms // 60_000 * 60 + 30) for at_ms in (since_ms, max(since_ms, until_ms - 1000)))
    return max(1, first), max(0, last)


def _period(question: FlowQuery, now_s: float) -> Json:
    """Return the fields of a response that say which time slots were counted."""
    begins_s = question.begins(now_s)
    return {
        "Seconds": round(question.ends(now_s) - begins_s),
        "Since": rfc3339(begins_s * 1000),
        "Interval": question.span_s,
    }


def _since_s(request: Request, usual: str) -> int:
    text = request.query.get("since")[:32] or usual
    try:
        return int(text[:-1]) * flows.DAY if re.fullmatch("[0-9]+d", text) else parse_duration(text) // SECOND
    except ValueError:
        raise BadRequest(f'since is "{text}"; it must be a time such as 90s, 1h or 14d') from None


async def _of_all_hosts(request: Request, agent: Agent, question: FlowQuery) -> _Gathered:
    told = await agent.servers.call(FLOWS_GATHER, {"question": question}, caller=request.caller, timeout_s=GATHER_S)
    tallies = await asyncio.to_thread(dict, (flows.read_row(row) for block in told["blocks"] for row in rows_in(block)))
    now_s = told["now_ms"] / 1000
    skews = {node: skew_ms / 1000 for node, skew_ms in told["hosts"].items()}
    about = {"Hosts": told["answered"], "Silent": told["silent"], "Skew": skews, "Truncated": told["is_partial"]}
    return _Gathered(tallies, now_s, _period(question, now_s) | about, told["hides"])


async def _add_remote_denials(request: Request, agent: Agent, question: FlowQuery, tallies: Tallies) -> None:
    """Add to `tallies` the denials that linked datacenters counted for this site's callers.

    A caller's proxy cannot tell a denial from a failure. If a datacenter is unreachable or does not accept the token,
    its denials therefore remain failures.
    """
    source = qualified(agent.datacenter, question.source) if question.source.strip("*") else ""
    asked = question._replace(source=source, destination=split_source(question.destination)[1], service="")

    def sites_that_may_deny() -> set[str]:
        allowed = ("2xx", "3xx", CANCELLED)
        return {flow.site for flow in tallies if flow.reporter == SOURCE and flow.outcome not in allowed}

    async def denials_of(datacenter: str) -> Tallies:
        try:
            async with asyncio.timeout(REMOTE_S):
                remote = await agent.in_datacenter(datacenter)
                if not remote.servers.connected:
                    return {}
                found = await _of_all_hosts(request, remote, asked)
        except RostraError, TimeoutError, ValueError, TypeError, KeyError:
            return {}
        return await asyncio.to_thread(flows.remote_decisions, tallies, found.tallies, agent.datacenter, datacenter)

    if linked := {*agent.datacenters.names(), agent.home.datacenter} - {agent.datacenter}:
        for denials in await asyncio.gather(*map(denials_of, linked & await asyncio.to_thread(sites_that_may_deny))):
            tallies.update(denials)


async def _of_this_host(request: Request, agent: Agent, question: FlowQuery) -> _Gathered:
    can = request.can
    own = {service_of(one.row) for one in agent.local.services.values()}
    sees_any = any(map(can.service_read, {question.destination, *own}))  # no permission, no scan of the flow log
    answer = await agent.flows.answer(question) if sees_any else Answer({})
    now_s = time.time()
    node = agent.node_name * can.node_read(agent.node_name)
    seen = ((flow._replace(node=node), t) for flow, t in answer.tallies.items() if flows.may_see(can, *flow[1:3]))
    tallies = await asyncio.to_thread(dict, seen)
    about: Json = _period(question, now_s) | {"Hosts": int(sees_any), "Silent": (), "Skew": {}}
    return _Gathered(tallies, now_s, about | {"Truncated": answer.is_partial}, not flows.sees_all(can, question))


async def _answer(request: Request, found: _Gathered, name: str, rows: Iterable[Json]) -> Response:
    """Build the response. Runs in a worker thread.

    Rows are encoded one by one: the JSON encoder holds the GIL, so one large call would block the event loop.
    """

    def body() -> bytes:
        parts = [
            dump_json(row | {key: rfc3339(row[key]) for key in _TIMES if row.get(key) is not None}) for row in rows
        ]
        return b'%s,"%s":[%s]}' % (
            dump_json(found.about | {"FilteredByACLs": found.hides})[:-1],
            name.encode(),
            b",".join(parts),
        )

    headers = {"Content-Type": JSON_TYPE} | (acl_filtered_header(request, found.hides) or {})
    return Response(200, await asyncio.to_thread(body), headers)


_OF_FLOWS = parameters("since until source destination service denied local live by")
ROUTES = (
    Route("GET", "/v1/connect/flows", read, row_by_row, query=_OF_FLOWS),
    Route("POST", "/v1/connect/flows/simulate", simulate, row_by_row, query=parameters("since"), forwards=False),
    no_dc_route("PUT", "/v1/agent/connect/flows/{id}", report, holds_key_of_proxy),
)
