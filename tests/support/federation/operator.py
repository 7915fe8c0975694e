"""Makes and removes links between in-process sites, as an operator does."""

import base64
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from rostra.wire.caller import Caller
from tests.support.acl_cluster import MANAGEMENT_TOKEN
from tests.support.sites import Sites
from tests.support.waiting import eventually

SHARED = {"secrets": (base64.b64encode(os.urandom(32)).decode(),)}
ACLS = {"acl_enabled": True, "acl_default_allow": False, "acl_management": MANAGEMENT_TOKEN}


class Operator:
    """Calls the RPC methods of links at the first server of each site, as that server's agent does."""

    def __init__(self, sites: Sites) -> None:
        self.sites = sites
        self._sessions = {name: cluster.session(self.server(name)) for name, cluster in sites.clusters.items()}

    def server(self, site: str) -> Any:
        return self.sites[site].servers["s1"]

    async def call(self, site: str, method: str, acl_token: str = "", **arguments: object) -> Any:
        is_bootstrapped = self.server(site).node.tables.accessors
        caller = Caller(acl_token or (MANAGEMENT_TOKEN if is_bootstrapped else ""))
        return await self._sessions[site].call(method, arguments, caller=caller, timeout_s=30)

    async def token(self, site: str, name: str, ttl_ms: int = 60_000, addresses: Any = ()) -> str:
        return (await self.call(site, "link.token", name=name, ttl_ms=ttl_ms, addresses=addresses))["token"]

    async def link(self, issuer: str, invited: str) -> None:
        await self.call(invited, "link.establish", token=await self.token(issuer, invited))
        await self.sites.connected(issuer, invited)

    async def join(self, site: str, other: str, *, retry: bool = False, token: str = "") -> Any:
        method = "link.join-configured" if retry else "link.join"
        return await self.call(
            site, method, host="127.0.0.1", port=self.server(other).rpc_port, replication_token=token
        )

    async def remove(self, site: str, name: str, *, force: bool = False) -> None:
        await self.call(site, "link.remove", name=name, force=force)

    def states(self, site: str) -> dict[str, str]:
        return {name: row.state for name, row in self.server(site).node.tables.links.rows.items()}

    async def reaches(self, site: str, **states: str) -> None:
        await eventually(lambda: self.states(site) == states, what=f"the links of {site} are {states}")


@asynccontextmanager
async def operating(directory: Path, size: int = 1, **settings: dict[str, Any]) -> AsyncIterator[Operator]:
    async with Sites(directory, dict.fromkeys(settings, size), settings) as sites:
        servers = [server for cluster in sites.clusters.values() for server in cluster.servers.values()]
        await eventually(lambda: all(server.host.identity.is_enrolled for server in servers))
        for name, own in settings.items():
            if own.get("acl_management"):
                await eventually(lambda name=name: sites[name].servers["s1"].node.tables.accessors)
        yield Operator(sites)
