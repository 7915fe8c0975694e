"""Ask the servers to import the services of federated datacenters whose mesh endpoints this agent watches.

A proxy's configuration only has to watch `ImportedInstances(site, service, connect=True)`. The request goes out with
the token of that watch, and is repeated for as long as the watch exists, because the servers let it expire.
"""

import asyncio
import math
from collections import defaultdict
from collections.abc import Sequence
from itertools import batched
from typing import NamedTuple

from rostra.agent.cluster.caching.cache import Results
from rostra.runtime.concurrency.tasks import wait_at_most
from rostra.runtime.observability.log import RateLimited, get
from rostra.server.state.engine.rows import read_row
from rostra.server.state.federation.imported import ImportedInstances
from rostra.server.state.federation.link import LinkRow, Links
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Conflict, Denied, RostraError
from rostra.wire.methods.imports import IMPORTS_WANT, WANT_EVERY_S, WANT_SERVICES_MAX

log = get("agent.imports")

#: The pause after a request has failed.
RETRY_S = 1.0
#: The pause after the servers have refused a request.
REFUSED_RETRY_S = 15.0


class _Want(NamedTuple):
    query: ImportedInstances
    token: str


class WantedImports:
    """Follows the watches of `results`. While none is of another site's mesh endpoints, `run` only waits."""

    def __init__(self, results: Results) -> None:
        self._results = results
        self._due_at: dict[_Want, float] = {}
        self._links: dict[str, int] = {}  # the `create_index` of each federated datacenter's link
        self._changed = asyncio.Event()
        self._logged = RateLimited(log, 300.0)
        results.on_new_watch = self._note

    async def run(self) -> None:
        clock = asyncio.get_running_loop().time
        results = self._results
        while True:
            await self._changed.wait()
            links = results.live(Links())
            end = links.on_change(self._changed.set)
            try:
                while self._due_at:
                    self._changed.clear()
                    self._follow_links([read_row(LinkRow, row) for row in links.rows.values()])
                    await self._ask_for_due(clock())
                    due_at = (at for want, at in self._due_at.items() if want.query.site in self._links)
                    await wait_at_most(min(due_at, default=clock() + WANT_EVERY_S) - clock(), self._changed.wait())
                self._changed.clear()
            finally:
                end()

    def _note(self, query: object, token: str) -> None:
        if isinstance(query, ImportedInstances) and query.connect:
            self._due_at[_Want(query, token)] = -math.inf
            self._changed.set()

    def _follow_links(self, links: Sequence[LinkRow]) -> None:
        """Ask again for the services of a datacenter that was linked again, because the servers have forgotten them."""
        before, self._links = self._links, {link.name: link.create_index for link in links if link.is_datacenter}
        for want in list(self._due_at):
            if not self._results.is_watched(want.query, token=want.token):
                del self._due_at[want]
            elif self._links.get(want.query.site) != before.get(want.query.site):
                self._due_at[want] = -math.inf

    async def _ask_for_due(self, now: float) -> None:
        groups: dict[tuple[str, str], list[_Want]] = defaultdict(list)
        for want, due_at in self._due_at.items():
            if due_at <= now and want.query.site in self._links:
                groups[want.query.site, want.token].append(want)
        for wants in groups.values():
            for some in batched(wants, WANT_SERVICES_MAX, strict=False):
                await self._ask(some)

    async def _ask(self, wants: Sequence[_Want]) -> None:
        site = wants[0].query.site
        services = [want.query.service for want in wants]
        pause_s = WANT_EVERY_S
        try:
            caller = Caller(wants[0].token)
            await self._results.servers.call(IMPORTS_WANT, {"site": site, "services": services}, caller=caller)
        except (BadRequest, Conflict, Denied) as e:
            if len(wants) > 1:  # one refused service must not keep the others from being imported
                for want in wants:
                    await self._ask([want])
                return
            event = "cannot import a service of another datacenter"
            self._logged.warn(event, key=site, datacenter=site, service=services[0], reason=e.message)
            pause_s = REFUSED_RETRY_S
        except RostraError:
            pause_s = RETRY_S
        self._due_at |= dict.fromkeys(wants, asyncio.get_running_loop().time() + pause_s)
