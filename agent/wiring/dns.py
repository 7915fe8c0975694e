"""Starts the agent's DNS server."""

from functools import partial

from rostra.agent.api.agent.dns import in_lines, source_for
from rostra.agent.cluster.connection.known_servers import KnownServers
from rostra.agent.context import Agent
from rostra.agent.process.reload import Reload
from rostra.agent.views.dns_source import CatalogSource, dns_config
from rostra.agent.wiring.lifetime import Lifetime
from rostra.agent.wiring.listening import add_ipv4
from rostra.agent.wiring.own_node import OwnNode
from rostra.dns.serve import DnsServer
from rostra.runtime.observability import log as logging
from rostra.runtime.process import stored_sockets

log = logging.get("agent")


#: How long DNS queries that arrived during a restart wait for a server.
AWAITED_S = 3.0


async def serve_dns(
    node: OwnNode, lifetime: Lifetime, agent: Agent, reload: Reload, known: KnownServers
) -> DnsServer | None:
    """Start the DNS server, if enabled."""
    config = node.config
    if config.dns_port < 0:
        return None
    tokens = agent.tokens
    source = _dns_source(agent)
    token = tokens.dns
    translates = config.translate_wan_addrs
    hosts = config.dns_addrs or config.client_addrs
    count = agent.metrics.count
    explain = partial(in_lines, agent)
    dns = DnsServer(dns_config(config), source, hosts=hosts, port=config.dns_port, count=count, explain=explain)
    dns.measure(agent.metrics)

    def follow_fleet() -> None:
        if known:
            source.expect(known.fleet)

    def follow_source() -> None:
        nonlocal source, token, translates
        if (tokens.dns, agent.config.translate_wan_addrs) != (token, translates):
            before = source
            source = _dns_source(agent)
            token = tokens.dns
            translates = agent.config.translate_wan_addrs
            dns.use_source(source)
            before.close()
            follow_fleet()

    follow_fleet()
    known.on_learnt.append(follow_fleet)
    tokens.on_change.append(follow_source)
    if stored_sockets.IS_AWAITED:
        await source.ready(AWAITED_S)
    if agent.offline and agent.offline.dns and agent.offline.dns.file.records:
        dns.resolver.expect_names(AWAITED_S)
    await dns.start()
    lifetime.stop_steps.append(("dns", dns.stop))
    await add_ipv4(node.config, "dns", lambda host: dns.listen([host], dns.port))
    reload.parts.append(lambda config: dns.follow(dns_config(config)))
    reload.parts.append(lambda config: follow_source())
    return dns


def _dns_source(agent: Agent) -> CatalogSource:
    """Return the catalog source for DNS. It uses the agent's DNS token, because DNS queries carry none."""
    token = agent.tokens.dns
    seldom = logging.RateLimited(log, 60.0)
    source = source_for(agent, token)
    source.on_refusal(lambda e: seldom.warn("DNS answers SERVFAIL", error=agent.tokens.named(e, token).message))
    return source
