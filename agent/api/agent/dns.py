"""`GET /v1/agent/dns/NAME`: the agent's DNS response for a name, and why each instance is included or excluded.

The name is resolved by a separate resolver that has the same configuration and watches as the agent's DNS server. To
find out why an instance is excluded, the DNS selection functions are run again on that instance alone: once without its
checks, and once with each check. A DNS TXT query for `_explain.NAME` returns the same explanation as lines of text.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from rostra.agent.api.health import named_instance
from rostra.agent.api.ui import in_turns
from rostra.agent.cluster.interface import Row
from rostra.agent.context import Agent
from rostra.agent.http.explain import about_watch, candidate
from rostra.agent.http.parameters import parameters
from rostra.agent.http.permissions import at_servers
from rostra.agent.http.routing import Request, Response, Route, json_response
from rostra.agent.views.dns_source import CatalogSource, Place, dns_config, make_instance
from rostra.agent.views.row_filters import Passing, Reason, about_check
from rostra.dns.answer import AnswerPlan, DnsConfig, plan_query, plan_service, select_instances
from rostra.dns.message import encode_host, encode_query, labels_of
from rostra.dns.name import Kind, Lookup, parse_name
from rostra.dns.resolver import Forward, Resolver, Wait
from rostra.dns.source import Instance
from rostra.dns.text import read_reply, type_of
from rostra.server.state.catalog import BARE_SERVICE_NAMES
from rostra.server.state.health import ConnectInstances, ServiceInstances
from rostra.server.state.protocols import Query
from rostra.wire.errors import BadRequest, NoLeader

READY_S = 2.0
#: Limits on the instances in a TXT explanation, and on the characters about each.
LINES_MAX, LINE_CHARS_MAX = 200, 255

_MEANINGS = {
    Kind.SERVICE: "instances of the service {0.name}",
    Kind.CONNECT: "the mesh endpoints of the service {0.name}",
    Kind.NODE: "the node {0.name}, whatever its health",
    Kind.ADDRESS: "the address encoded in the name",
    Kind.QUERY: "the results of the prepared query {0.name}",
    Kind.APEX: "the domain itself",
    Kind.SERVERS: "the servers of the cluster",
    Kind.EMPTY: "no records of its own, only names below it",
    Kind.UNKNOWN: "no such name: the domain has NAME.service, TAG.NAME.service, NAME.connect, NAME.query and NAME.node",
    Kind.REVERSE: "the node or service that has this address",
    Kind.OUTSIDE: "outside the domain: forwarded to the recursors, if any are configured",
}


def source_for(agent: Agent, token: str) -> CatalogSource:
    """Return the catalog data that DNS answers from, as this token may see it. The caller must close it."""
    return CatalogSource(
        agent.results,
        node=agent.node_name,
        datacenter=agent.datacenter,
        token=token,
        datacenters=agent.datacenters,
        translates=agent.config.translate_wan_addrs,
    )


async def explain(request: Request, agent: Agent) -> Response:
    """Returns the agent's DNS response for a name, and why each instance is included or excluded.

    Beyond Consul: Consul has no equivalent.
    """
    text = request.require("name", "Missing name").lower().rstrip(".")
    return json_response(await _explained(agent, text, request.query.get("type") or "A", request.token))


async def in_lines(agent: Agent, name: bytes) -> list[str]:
    """Return the lines of the TXT response to a DNS query for `_explain.NAME`, using the agent's DNS token.

    At most `LINES_MAX` instances are listed. Excluded instances come first, so that they are the last to be cut off.
    """
    text = ".".join(labels_of(name))
    told = await _explained(agent, text, "SRV" if text.startswith("_") else "ANY", agent.tokens.dns)
    found = sorted(told["Candidates"], key=lambda one: one["In"])
    count = sum(one["In"] for one in found)
    head = f"{told['Rcode']}: {told['Meaning']}" + (f"; {count} in, {len(found) - count} out" if found else "")
    lines = [head, f"from {told['Source']['Text']}"]
    if agent.config.acl_enabled:
        lines.append(f"{agent.tokens.slot_of(agent.tokens.dns)} determines what DNS may see")
    for one in found[:LINES_MAX]:
        # The text after a colon is check output or an operator's note, which clients without a token must not see.
        why = "; ".join(reason["Text"].partition(": ")[0] for reason in one["Why"])
        lines.append(f"{'in' if one['In'] else 'out'} {one['Node']}/{one['ServiceID']}: {why}"[:LINE_CHARS_MAX])
    return lines + ([f"and {len(found) - LINES_MAX} more"] if len(found) > LINES_MAX else [])


async def _explained(agent: Agent, text: str, kind: str, token: str) -> dict[str, Any]:
    try:
        name = encode_host(text)
        qtype = type_of(kind)
    except ValueError as e:
        raise BadRequest(str(e)) from None
    config = dns_config(agent.config)
    names = agent.results.live(BARE_SERVICE_NAMES, token=token)
    if not await names.ready(READY_S):
        raise NoLeader
    if names.refusal:
        raise names.refusal
    source = source_for(agent, token)
    resolver = Resolver(config, source)
    try:
        rcode, answer = await _ask(resolver, encode_query(name, qtype))
        lookup = parse_name(labels_of(name), qtype, config.zones, config.datacenter)
        asked = _behind(
            lookup, qtype, config, source, lambda query: list(agent.results.live(query, token=token).rows.values())
        )
        shown = {
            "Name": text + ".",
            "Type": kind.upper(),
            "Meaning": _MEANINGS[lookup.kind].format(lookup) + (f" with the tag {lookup.tag}" if lookup.tag else ""),
            "Rcode": rcode,
            "Answer": answer,
            "AtOnce": min(filter(None, (config.udp_answer_limit, config.a_record_limit)), default=0),
            "Source": about_watch(source.age_s),
            "Candidates": await _candidates(asked, config.datacenter) if asked is not None else [],
        }
    finally:
        resolver.close()
        source.close()
    return shown


async def _ask(resolver: Resolver, packet: bytes) -> tuple[str, list[dict[str, object]]]:
    """Resolve the name. Return the rcode ("" if it would go to the recursors) and the records."""
    reply = resolver.resolve(packet, tcp=True, may_ask=False)
    while isinstance(reply, Wait):
        if not await reply.view.ready(READY_S):
            raise NoLeader
        reply = resolver.resolve(packet, tcp=True, may_ask=False)
    if isinstance(reply, Forward):
        return "", []
    assert isinstance(reply, bytes)
    return read_reply(reply)


class _Asked(NamedTuple):
    """The instances that a DNS name refers to, and the functions that select them and build their records."""

    rows: list[Row]
    wants: str  # describes the selection criteria other than health
    choose: Callable[[Sequence[Instance]], Sequence[Instance]]
    plan: Callable[[Sequence[Instance]], AnswerPlan]


def _behind(
    lookup: Lookup, qtype: int, config: DnsConfig, source: CatalogSource, rows_of: Callable[[Query[object]], list[Row]]
) -> _Asked | None:
    """Return the instances that a DNS lookup of a service or prepared query refers to.

    Return None for other kinds of lookup, and if the service or prepared query is unknown. `rows_of(query)` must return
    the rows that the resolver has cached for a catalog query.
    """
    name, is_connect, query = lookup.name, lookup.kind is Kind.CONNECT, None
    if lookup.kind is Kind.QUERY:
        query = source.queries.find(lookup.name)
        if query is None:
            return None
        name, is_connect = query.service, query.is_connect
    elif lookup.kind not in (Kind.SERVICE, Kind.CONNECT):
        return None
    if not (source.connect(name) if is_connect else source.service(name)):
        return None
    rows = rows_of(ConnectInstances(name) if is_connect else ServiceInstances(name))
    if query is not None:
        wants = "the tags and metadata that the prepared query asks for"
        return _Asked(
            rows, wants, query.choose, lambda found: plan_query(query, lookup.zone, qtype, found, config, b"")
        )
    return _Asked(
        rows,
        f"the tag {lookup.tag}",
        lambda found: select_instances(found, lookup.tag, only_passing=config.only_passing),
        lambda found: plan_service(lookup, qtype, found, config, b""),
    )


async def _candidates(asked: _Asked, datacenter: str) -> list[dict[str, object]]:
    def records(instances: Sequence[Instance]) -> set[bytes]:
        return {record.wire for record in asked.plan(instances).records}

    def is_chosen(row: Row) -> bool:
        return bool(asked.choose([make_instance(row, Place(datacenter))]))

    instances = [make_instance(row, Place(datacenter)) async for _, row in in_turns(dict(enumerate(asked.rows)))]
    answered = records(instances)
    told = []
    async for _, instance in in_turns(dict(enumerate(instances))):
        row, own = instance.row, records([instance])
        is_in = not own.isdisjoint(answered)
        why = _consent(row) if is_in else _objections(row, asked.wants, is_chosen)
        if not why:
            why = [Reason("address", _OTHERS_HAVE_ADDRESSES if own else _NO_SUCH_RECORD)]
        told.append(candidate(named_instance(row), is_in, why))
    return told


_OTHERS_HAVE_ADDRESSES = (
    "its address is a host name, and other instances have IP addresses: DNS allows no CNAME beside them"
)
_NO_SUCH_RECORD = "its address does not yield a record of this type"


def _objections(row: Row, wants: str, is_chosen: Callable[[Row], bool]) -> list[Reason]:
    """Return the reasons why DNS excludes this instance, or [] if there are none.

    `is_chosen` is the predicate with which DNS selects instances. It is first called on the instance without any
    checks, to test tags and metadata. It is then called once per check, to find the checks that exclude the instance.
    """
    node, service, checks = row
    if not is_chosen((node, service, ())):
        return [Reason("tag", f"it lacks {wants}")]
    return [about_check(check) for check in checks if not is_chosen((node, service, (check,)))]


def _consent(row: Row) -> list[Reason]:
    is_passing = not Passing().against("", row)
    return [Passing().consent(row) if is_passing else Reason("passing", "none of its checks excludes it")]


ROUTES = (Route("GET", "/v1/agent/dns/{name}", explain, at_servers, query=parameters("type"), datacenter=False),)
