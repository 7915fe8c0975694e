"""Both ends of one gateway's tunnels, which share its leaf certificate."""

from rostra.connect_proxy.log import Log
from rostra.connect_proxy.loop import Loop
from rostra.connect_proxy.tunnel.dial_out import DialOut, Gateway
from rostra.connect_proxy.tunnel.pools import Pools
from rostra.connect_proxy.tunnel.sites import SiteContexts, TunnelConfig


class Tunnels:
    """The tunnels that end at this gateway (`pools`), and those that it dials. Without a configuration it is idle."""

    def __init__(self, loop: Loop, log: Log, gateway: Gateway) -> None:
        self.pools = Pools(loop, log)
        self._dial_out = DialOut(loop, log, gateway)
        self._config: TunnelConfig | None = None
        self._contexts: SiteContexts | None = None

    def configure(self, config: TunnelConfig | None) -> None:
        """Open and close tunnels as `config` requires. Paired connections are not affected."""
        if config == self._config:
            return
        self._config = config
        if config is None:
            self._contexts = None
        elif self._contexts is None or self._contexts.leaf != config.leaf:
            self._contexts = SiteContexts(config.leaf)
        self.pools.configure(self._contexts, config.accepted if config else ())
        self._dial_out.configure(self._contexts, config)

    def keep_counters_of(self, sites: set[str]) -> None:
        """Drop the counters of all other sites, unless a tunnel is configured for them."""
        if self._config:
            sites = sites | {site.name for site in (*self._config.accepted, *self._config.dialled)}
        for events in (self.pools.events, self._dial_out.events):
            for key in [key for key in events if key[0] not in sites]:
                del events[key]

    def stop_accepting(self) -> None:
        """Close the tunnels that end here, so that their gateways connect to this process's successor."""
        self.pools.configure(None, ())

    @property
    def sockets(self) -> int:
        """The number of idle connections, each of which takes a descriptor."""
        return self.pools.idle_count + self._dial_out.idle_count if self._config else 0

    def numbers(self) -> dict[str, dict[str, int]]:
        """Return the gauges and counters by "accepted SITE" and "dialled SITE". An unknown site is ""."""
        found: dict[str, dict[str, int]] = {}
        for role, end in (("accepted", self.pools), ("dialled", self._dial_out)):
            found |= {f"{role} {site}": gauges for site, gauges in end.gauges().items()}
            for (site, event), count in list(end.events.items()):
                found.setdefault(f"{role} {site}", {})[event] = count
        return found
