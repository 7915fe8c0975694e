"""Notices that this host has lost an address that the node advertises or binds, and finds its replacement.

Listeners, proxies, checks and the server process all derive from these addresses. So the node moves by restarting in
place (`runtime/process/reexec.py`), once its configuration gives a usable address. An address that the host never had,
such as a NAT address, is never lost.
"""

import asyncio
import time
from collections.abc import Callable, Mapping
from ipaddress import ip_address

from rostra.agent.config import SETTINGS, Config, ConfigErrors
from rostra.agent.settings.interfaces import interface_addresses
from rostra.runtime.clocks.ticks import next_tick
from rostra.runtime.observability import conditions
from rostra.runtime.observability import log as logging
from rostra.runtime.process import systemd
from rostra.wire.values.address import is_address, is_own_address

log = logging.get("agent")

PART = "advertised address"
REMEDY = "Restore the address, or set the new one (`ip address` shows it) in the configuration and restart Rostra."
POLL_S = 1.0
#: An address that returns within this time, as when a network service restarts, changes nothing.
GRACE_S = 4.0
#: The settings without whose address the node cannot be reached.
ESSENTIAL = ("advertise_addr", "bind_addr", "join_addr")
TAGGED = ("advertise_ipv4", "advertise_ipv6", "advertise_wan", "advertise_wan_ipv4", "advertise_wan_ipv6")

#: The addresses of a host, each with the name of its interface.
Interfaces = Mapping[str, str]


class AddressWatch:
    """Compares the addresses in `config` with the host's. `load()` returns the configuration of a new start."""

    def __init__(self, config: Config, load: Callable[[], Config]) -> None:
        self._is_dev = config.dev
        self._load = load
        self._watched = {name: address for name in (*ESSENTIAL, *TAGGED) if (address := _routable(config, name))}
        self._last_seen: dict[str, Interfaces] = {}  # by setting: the host's addresses when it last had that one
        self._missing_since: dict[str, float] = {}
        #: Why the node must fail, or "".
        self.failure = ""
        #: Whether the program must restart in place, once it has stopped.
        self.has_moved = False

    async def run(self, stop: Callable[[], None], suspend: Callable[[str], None] = lambda failure: None) -> None:
        """Call `stop` when the node has a new address. Until then, pass `failure` to `suspend` after each check."""
        while self._watched:
            if await asyncio.to_thread(self._check_host):
                self.has_moved = True
                systemd.restarting_in_place()
                stop()
                break
            suspend(self.failure)
            await next_tick(POLL_S)
        await asyncio.Event().wait()

    def check(self, interfaces: Interfaces, now: float) -> bool:
        """Return whether the node should restart, and update `failure` and the condition. It may read files."""
        lost = self._lost(interfaces, now)
        if not lost:
            self.failure = ""
            conditions.clear(PART)
            return False
        essential = [name for name in lost if name in ESSENTIAL]
        name = lost[0]
        try:
            config = self._load()
        except ConfigErrors as e:
            obstacle = "; ".join(map(str, e.problems))
        else:
            obstacle = self._obstacle(config, essential or lost)
            if not obstacle:
                log.warn(
                    "this host's address changed; restarting", before=self._watched[name], now=getattr(config, name)
                )
                return True
        effect = "the node is out of service" if essential else f"{SETTINGS[name].name} is outdated"
        problem = f"this host no longer has the address {self._watched[name]}, so {effect}: {obstacle}"
        self.failure = problem if essential else ""
        conditions.report(PART, problem, REMEDY, is_critical=bool(essential))
        return False

    def _check_host(self) -> bool:
        try:
            return self.check({str(one.address.ip): one.name for one in interface_addresses()}, time.monotonic())
        except OSError as e:
            remedy = "Allow the process to open netlink sockets, and check its limit on open files."
            conditions.report(PART, f"cannot list this host's addresses: {e.strerror or e}", remedy)
            return False

    def _lost(self, interfaces: Interfaces, now: float) -> list[str]:
        """Return the settings whose address the host had, and has lacked for `GRACE_S`."""
        lost = []
        for name, address in self._watched.items():
            if address in interfaces:
                self._last_seen[name] = interfaces
                self._missing_since.pop(name, None)
            elif name in self._last_seen and now - self._missing_since.setdefault(name, now) >= GRACE_S:
                lost.append(name)
        return lost

    def _obstacle(self, config: Config, lost: list[str]) -> str:
        """Return why a restart with `config` would not replace the addresses of the `lost` settings, or ""."""
        if self._is_dev:
            return "a development agent would lose its data in a restart"
        for name in lost:
            previous = self._watched[name]
            address = _routable(config, name)
            if address == previous:
                return "the configuration names that address"
            if not address:
                return "the configuration gives no other address that nodes can reach"
            before = self._last_seen[name]
            if address in before and before[address] != before[previous]:  # such as a bridge for containers
                return f"the remaining address {address} belongs to another network ({before[address]})"
        listeners = [config.bind_addr, config.join_addr, *config.http_addrs, *config.dns_addrs]
        for address in (*listeners, *config.https_addrs, *config.grpc_addrs, *config.grpc_tls_addrs):
            if is_address(address) and not is_own_address(address):
                return f"the configuration has a listener on {address}, which is not an address of this host"
        return ""


def _routable(config: Config, name: str) -> str:
    """Return a setting's address in canonical form, or "" unless other networks could reach it."""
    if not is_address(text := getattr(config, name)):
        return ""
    address = ip_address(text)
    return "" if address.is_loopback or address.is_unspecified or address.is_link_local else str(address)
