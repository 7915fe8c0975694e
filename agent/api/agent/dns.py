"""`GET /v1/agent/dns/NAME`: the agent's DNS response for a name, and why each instance is included or excluded.

The name is resolved by a separate resolver that has the same configuration and watches as the agent's DNS server. To
find out why an instance is excluded, the DNS selection functions are run again on that instance alone: once without its
checks, and once with each check. A DNS TXT query for `_explain.NAME` returns the same explanation as lines of text.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from rostra.agent.api import no_dc_route
from rostra.agent.api.health import named_instance
from rostra.agent.cluster.interface import Row
from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import at_servers
from rostra.agent.http.parameters import parameters
from rostra.agent.http.reading.explain import about_site, about_sites, about_watch, candidate
from rostra.agent.http.routing import Request, Response, json_response
from rostra.agent.offline.dns_watches import DnsWatches
from rostra.agent.views.dns_source import CatalogSource, Place, dns_config, make_instance
from rostra.agent.views.large_data import PacedList, computed
from rostra.agent.views.row_filters import Passing, Reason, about_check
from rostra.agent.views.tag_holds import with_true_status
from rostra.dns.answer import AnswerPlan, DnsConfig, plan_query, plan_service, select_instances
from rostra.dns.datacenters import SiteInstances
from rostra.dns.message import encode_host, encode_query, labels_of
from rostra.dns.name import ALL, PEER, Kind, Lookup, parse_name
from rostra.dns.resolver import Forward, Resolver
from rostra.dns.source import Instance, Source
from rostra.dns.text import read_reply, type_of
from rostra.dns.watches import Wait
from rostra.runtime.concurrency.slices import each_in_slices
from rostra.server.state.discovery.catalog import BARE_SERVICE_NAMES
from rostra.server.state.discovery.health import ConnectInstances, ServiceInstances
from rostra.wire.errors import BadRequest, NoLeader

READY_S = 2.0
#: The limit on the instances in a TXT explanation.
LINES_MAX = 200
#: The limit on the characters about each instance.
LINE_CHARS_MAX = 255

_MEANINGS = {
    Kind.SERVICE: "instances of the service {0.name}",
    Kind.CONNECT: "the mesh endpoints of the service {0.name}",
    Kind.INGRESS: "the ingress gateways of the service {0.name}",
    Kind.VIRTUAL: "the virtual IP of the service {0.name}",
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


def _stored_watches(agent: Agent, token: str) -> DnsWatches | None:
    """Return the watches of `offline_start.dns` if `token` is the DNS token. Other tokens' results are not stored."""
    return agent.offline.dns if agent.offline and token == agent.tokens.dns else None


def source_for(agent: Agent, token: str) -> CatalogSource:
    """Return the catalog data that DNS answers from, as this token may see it. The caller must close it."""
    stored = _stored_watches(agent, token)
    source = partial(
        CatalogSource,
        node=agent.node_name,
        datacenter=agent.datacenter,
        token=token,
        datacenters=agent.datacenters,
        translates=agent.config.translate_wan_addrs,
    )
    return source(stored, of_site=stored.of_site, is_own=stored.is_own) if stored else source(agent.results)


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
    lines += [site["Text"] for site in told["Source"].get("Datacenters", ())]
    if agent.config.acl_enabled:
        lines.append(f"{agent.tokens.slot_of(agent.tokens.dns)} determines what DNS may see")
    for one in found[:LINES_MAX]:
        # The text after a colon is check output or an operator's note, which clients without a token must not see.
        why = "; ".join(reason["Text"].partition(": ")[0] for reason in one["Why"])
        name_of = "/".join(filter(None, (one.get("Datacenter"), one["Node"], one["ServiceID"])))
        lines.append(f"{'in' if one['In'] else 'out'} {name_of}: {why}"[:LINE_CHARS_MAX])
    return lines + ([f"and {len(found) - LINES_MAX} more"] if len(found) > LINES_MAX else [])


async def _explained(agent: Agent, text: str, kind: str, token: str) -> dict[str, Any]:
    try:
        name = encode_host(text)
        qtype = type_of(kind)
    except ValueError as e:
        raise BadRequest(str(e)) from None
    config = dns_config(agent.config)
    names = (_stored_watches(agent, token) or agent.results).live(BARE_SERVICE_NAMES, token=token)
    if not await names.ready(READY_S):
        raise NoLeader
    if names.refusal:
        raise names.refusal
    source = source_for(agent, token)
    resolver = Resolver(config, source)
    consulted = resolver.datacenters.consulted = {}
    try:
        rcode, answer = await _ask(resolver, encode_query(name, qtype))
        lookup = parse_name(labels_of(name), qtype, config.zones, config.datacenter.lower())
        sites = list(consulted.values())
        is_local = lookup.datacenter in ("", config.datacenter.lower())
        queried = source if is_local else source.datacenters.source(lookup.datacenter)
        asked = await computed(lambda: _behind(lookup, qtype, config, queried))
        if asked is None:
            candidates = []
        elif sites:
            candidates = await _candidates_in(agent, asked, sites, is_failover=lookup.kind is Kind.QUERY)
        else:
            rows = await computed(lambda: _local_rows(agent, asked, source, token)) if is_local else []
            candidates = await _candidates(asked, rows, Place(config.datacenter))
        about = [about_site(agent, s.datacenter, s.age_s, s.problem, is_missing=s.is_missing) for s in sites]
        shown = {
            "Name": text + ".",
            "Type": kind.upper(),
            "Meaning": _meaning(lookup, source, is_local),
            "Rcode": rcode,
            "Answer": answer,
            "AtOnce": min(filter(None, (config.udp_answer_limit, config.a_record_limit)), default=0),
            "Source": about_sites("cached", about) if sites else about_watch(agent, source.age_s),
            "Candidates": candidates,
        }
    finally:
        resolver.close()
        source.close()
    return shown


def _meaning(lookup: Lookup, source: CatalogSource, is_local: bool) -> str:
    meaning = _MEANINGS[lookup.kind].format(lookup) + (f" with the tag {lookup.tag}" if lookup.tag else "")
    if is_local or lookup.kind is Kind.ADDRESS:
        return meaning
    if lookup.datacenter == ALL:
        return f"{meaning} in all datacenters"
    if (peer := lookup.datacenter.removesuffix(PEER)) != lookup.datacenter:
        is_known = source.datacenters.source(lookup.datacenter) is not None
        return f"{meaning} that the peer {peer} exports" if is_known else f"no such name: there is no peering {peer}"
    if source.datacenters.source(lookup.datacenter) is None:
        return f"no such name: {lookup.datacenter} is neither this datacenter nor a linked one"
    return f"{meaning} in the datacenter {lookup.datacenter}"


async def _ask(resolver: Resolver, packet: bytes) -> tuple[str, list[dict[str, object]]]:
    """Resolve the name. Return the rcode ("" if it would go to the recursors) and the records."""
    reply = resolver.resolve(packet, tcp=True, may_ask=False)
    while isinstance(reply, Wait):
        is_ready = await reply.view.ready(READY_S)
        reply = resolver.resolve(packet, tcp=True, may_ask=False)
        if not is_ready and isinstance(reply, Wait):
            if resolver.datacenters.consulted:  # the explanation says which datacenter is missing
                return "SERVFAIL", []
            raise NoLeader
    if isinstance(reply, Forward):
        return "", []
    assert isinstance(reply, bytes)
    return read_reply(reply)


class _Asked(NamedTuple):
    """The service that a DNS name refers to, and the functions that select its instances and build their records."""

    service: str
    is_connect: bool
    wants: str  # describes the selection criteria other than health
    choose: Callable[[Sequence[Instance]], Sequence[Instance]]
    plan: Callable[[Sequence[Instance]], AnswerPlan]


def _behind(lookup: Lookup, qtype: int, config: DnsConfig, source: Source | None) -> _Asked | None:
    """Return what a DNS lookup of a service or prepared query refers to. `source` has the prepared queries.

    Return None for other kinds of lookup, and if the prepared query is unknown.
    """
    if lookup.kind is Kind.QUERY:
        query = source.queries.find(lookup.name) if source is not None else None
        if query is None:
            return None
        return _Asked(
            query.service,
            query.is_connect,
            "the tags and metadata that the prepared query asks for",
            query.choose,
            lambda found: plan_query(query, lookup.zone, qtype, found, config, b""),
        )
    if lookup.kind not in (Kind.SERVICE, Kind.CONNECT):
        return None
    return _Asked(
        lookup.name,
        lookup.kind is Kind.CONNECT,
        f"the tag {lookup.tag}",
        lambda found: select_instances(found, lookup.tag, only_passing=config.only_passing),
        lambda found: plan_service(lookup, qtype, found, config, b""),
    )


def _local_rows(agent: Agent, asked: _Asked, source: CatalogSource, token: str) -> list[Row]:
    """Return the rows that the resolver has loaded for a local service."""
    name = asked.service
    if not (source.connect(name) if asked.is_connect else source.service(name)):
        return []
    query = ConnectInstances(name) if asked.is_connect else ServiceInstances(name)
    return list((_stored_watches(agent, token) or agent.results).live(query, token=token).rows.values())


async def _candidates_in(
    agent: Agent, asked: _Asked, sites: Sequence[SiteInstances], *, is_failover: bool
) -> list[dict[str, object]]:
    """Return the candidates of several datacenters. In a failover, only one datacenter's are in the answer."""
    able = await computed(lambda: [site for site in sites if asked.choose(site.instances)])
    chosen = min(able, key=lambda site: not site.is_current, default=None) if is_failover else None
    beside = await computed(lambda: [one for site in ([chosen] if chosen else sites) for one in site.instances])
    told: list[dict[str, object]] = []
    for site in sites:
        is_remote = site.datacenter.lower() != agent.datacenter.lower()
        place = Place(site.datacenter, is_remote, is_remote and agent.config.translate_wan_addrs)
        if site.datacenter.endswith(PEER):
            place = Place("", is_remote=True)
        instead = chosen.datacenter if chosen is not None and chosen is not site else ""
        found = await _candidates(asked, await computed(partial(_rows_of, site)), place, beside, instead)
        told += [{"Datacenter": site.datacenter, **one} async for one in each_in_slices(found)]
    return told


def _rows_of(site: SiteInstances) -> list[Row]:
    return [instance.row for instance in site.instances]


async def _candidates(
    asked: _Asked, rows: list[Row], place: Place, beside: Sequence[Instance] = (), instead: str = ""
) -> list[dict[str, object]]:
    """Explain each row of one datacenter.

    `beside` are the instances that the answer is built from, if those are not just `rows`. `instead` is the datacenter
    that a failover has chosen in place of this one.
    """

    def records(instances: Sequence[Instance]) -> set[bytes]:
        return {record.wire for record in PacedList(asked.plan(instances).records)}

    def is_chosen(row: Row) -> bool:
        return bool(asked.choose([make_instance(row, place)]))

    instances = [make_instance(row, place) async for row in each_in_slices(list(rows))]
    answered = set() if instead else await computed(lambda: records(PacedList(beside or instances)))
    told = []
    async for instance in each_in_slices(instances):
        row = instance.row
        own = records([instance])
        is_in = not own.isdisjoint(answered)
        why = _consent(row) if is_in else _objections(row, asked.wants, is_chosen)
        if not why and instead:
            why = [Reason("failover", f"its datacenter is unreachable, so the query uses {instead}")]
        elif not why:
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
    return [about_check(with_true_status(check)) for check in checks if not is_chosen((node, service, (check,)))]


def _consent(row: Row) -> list[Reason]:
    is_passing = not Passing().against("", row)
    return [Passing().consent(row) if is_passing else Reason("passing", "none of its checks excludes it")]


ROUTES = (no_dc_route("GET", "/v1/agent/dns/{name}", explain, at_servers, query=parameters("type")),)
