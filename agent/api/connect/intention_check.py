"""Read-only routes that explain an intention decision and lint a draft of intentions."""

import asyncio

from rostra.acl.intention_marks import LOCAL_DENY, is_local_deny, split_source
from rostra.acl.permission import HttpRequest
from rostra.agent.api.connect.source_sites import origin_of
from rostra.agent.api.entries.validation import check_write
from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import at_servers
from rostra.agent.http.parameters import parameters
from rostra.agent.http.routing import Request, Response, Route, json_response
from rostra.agent.proxies.snapshots.upstreams import entries_in
from rostra.mesh.entries import INTENTIONS, EntryKey, key_of, lines
from rostra.mesh.explain import explain_call
from rostra.mesh.fields import ERRORS_MAX, Json
from rostra.mesh.lint import remarks
from rostra.mesh.plan import Policy
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.rows import ConfigEntryRow, IntentionRow, read_row
from rostra.server.state.mesh.config_entry import ChainEntries, ConfigEntries
from rostra.server.state.mesh.intention import Intentions, IntentionsFor
from rostra.wire.errors import BadRequest

_CHARS_MAX = 2048
_META = IntentionRow._fields.index("meta")


async def explain(request: Request, agent: Agent) -> Response:
    """Reports which intention applies to a request, and what would change the result.

    The body of a POST is a draft service-intentions entry, which is used instead of the stored one.

    Beyond Consul: Consul reports only the result.
    """
    asked = [request.query.get(name) for name in ("source", "destination", "method", "path")]
    source, destination, method, path = asked
    if not source or not destination or max(map(len, asked)) > _CHARS_MAX:
        raise BadRequest(
            f"specify the call with ?source= and ?destination=; a parameter has up to {_CHARS_MAX} characters"
        )
    site, service = split_source(source)
    entries = await _entries(request, destination)
    if request.method == "POST":
        draft = await _draft(request)
        entries[key_of(draft)] = draft
    denies = await local_denies(request, IntentionsFor(destination, service))
    origin = await origin_of(request, site, destination)
    policy = Policy(entries, await agent.intentions_default_allow(), denies, {site: origin})
    call = HttpRequest(method.upper() or "GET", path or "/", {}, {})
    return json_response(explain_call(policy, source, destination, call))


async def lint(request: Request, agent: Agent) -> Response:
    """Reports unreachable or overly permissive rules in a draft service-intentions entry. An invalid draft gets 400."""
    draft = await _draft(request)
    entries = await _entries(request, draft["Name"])
    found = zip(range(ERRORS_MAX), remarks(draft, entries.get, await agent.intentions_default_allow()))
    return json_response([{"Rule": remark.rule, "Text": str(remark)} for _, remark in found])


async def local_denies(request: Request, query: Intentions | IntentionsFor) -> dict[tuple[str, str], str]:
    """Return the effects of local denies among the query's intentions, as `Policy` takes them."""
    rows = (await request.reads.fetch(query)).rows.values()
    return {
        (one.source, one.destination): one.meta[LOCAL_DENY]
        for row in rows
        if row[_META] and is_local_deny((one := read_row(IntentionRow, row)).action, one.meta)
    }


async def _draft(request: Request) -> Json:
    entry, faults = await check_write(request, request.json_object())
    if faults or entry["Kind"] != INTENTIONS:
        raise BadRequest(lines(faults) or f"the body has to be an entry of the kind {INTENTIONS}")
    return entry


async def _entries(request: Request, destination: str) -> dict[EntryKey, Json]:
    """Return all configuration entries that affect whether calls to the destination are allowed."""
    found: dict[EntryKey, Json] = {}
    own, general = (ConfigEntries(INTENTIONS, name, with_peers=True) for name in (destination, "*"))
    queries: tuple[Query[ConfigEntryRow], ...] = own, general, ChainEntries(destination)
    for result in await asyncio.gather(*(request.reads.fetch(query) for query in queries)):
        found |= entries_in(result.rows)
    return found


_OF_A_CALL = parameters("source destination method path")
ROUTES = (
    Route("GET", "/v1/connect/intentions/explain", explain, at_servers, query=_OF_A_CALL),
    Route("POST", "/v1/connect/intentions/explain", explain, at_servers, query=_OF_A_CALL, only_reads=True),
    Route("POST", "/v1/connect/intentions/lint", lint, at_servers, query=parameters(), only_reads=True),
)
