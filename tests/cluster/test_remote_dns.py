"""DNS for another datacenter across a real link."""

from contextlib import AsyncExitStack
from pathlib import Path

from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.sites.datacenters import Datacenters
from rostra.agent.views.dns_source import CatalogSource
from rostra.dns.answer import DnsConfig
from rostra.dns.resolver import Resolver
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.federation.link import DeleteLink
from tests.support.federation.dns import ask
from tests.support.sites import Sites
from tests.support.waiting import eventually


async def start_agent(sites: Sites, stack: AsyncExitStack) -> Resolver:
    """Start the DNS resolver of a new agent in dc1."""
    link = sites["dc1"].session(sites["dc1"].servers["s1"])
    results = Results(link)
    datacenters = Datacenters(link, results)
    stack.push_async_callback(results.close)
    site = await eventually(lambda: datacenters.known_site("dc2"))
    stack.push_async_callback(site.results.close)
    return Resolver(DnsConfig(), CatalogSource(results, datacenters=datacenters))


async def test_remote_name_follows_changes_a_cut_and_the_removal_of_the_link(tmp_path: Path) -> None:
    async with Sites(tmp_path, {"dc1": 1, "dc2": 1}) as sites, AsyncExitStack() as stack:
        near = sites["dc1"].servers["s1"].node
        far = sites["dc2"].servers["s1"].node
        await sites.link("dc1", "dc2")
        await far.own_write(Register("n", "10.2.0.1", service={"id": "web", "name": "web"}))
        resolver = await start_agent(sites, stack)

        async def becomes(of: Resolver, *expected: object) -> None:
            async def is_expected() -> bool:
                return await ask(of, "web") == expected

            await eventually(is_expected)

        assert await ask(resolver, "web") == ("NOERROR", ["10.2.0.1"], False)
        await far.own_write(Register("n", "10.2.0.2"))
        await becomes(resolver, "NOERROR", ["10.2.0.2"], False)
        assert (await ask(resolver, "other"))[0] == "NXDOMAIN"

        sites.cut("dc1", "dc2")
        await becomes(resolver, "NOERROR", ["10.2.0.2"], True)
        assert (await ask(resolver, "other"))[0] == "SERVFAIL"
        await becomes(await start_agent(sites, stack), "NOERROR", ["10.2.0.2"], True)  # from this site's server

        await near.own_write(DeleteLink("dc2"))
        await becomes(resolver, "NXDOMAIN", [], False)
