"""Asks a server to link with other datacenters, for `join -wan`, `retry_join_wan`, `start_join_wan` and `link_token`.

The agent finds the addresses, because it runs the cloud lookups and holds the replication token. The server makes the
links (`server/federation/admission/linking.py`).
"""

import asyncio
from collections.abc import Callable, Sequence

from rostra.agent.cluster.access.tokens import Tokens
from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.interface import Servers
from rostra.agent.cluster.membership.discovery import Discovery
from rostra.agent.cluster.membership.join import TIMEOUT_S, parse_address, resolve_host
from rostra.agent.settings.table import Config
from rostra.runtime.concurrency.backoff import NO_JITTER, Backoff
from rostra.runtime.concurrency.tasks import wait_at_most
from rostra.runtime.observability import log as logging
from rostra.runtime.tls.handshakes import explain
from rostra.server.state.engine.rows import read_row
from rostra.server.state.federation.link import ACCEPTED, ACTIVE, LinkRow, Links
from rostra.wire.caller import ANONYMOUS, Caller
from rostra.wire.errors import BadRequest, Denied, NoLeader, RostraError
from rostra.wire.methods.links import (
    LINK_ESTABLISH_CONFIGURED,
    LINK_JOIN,
    LINK_JOIN_CONFIGURED,
    LinkAttempt,
    WanAddress,
)

log = logging.get("link")

CONSUL_WAN_PORT = 8302
CONSUL_RPC_PORT = 8300
#: The timeout of one attempt, which may try each address of a link token.
ATTEMPT_S = 45.0
FIRST_PAUSE_S = 0.5
ATTEMPTS_AT_ONCE = 8
#: The outcomes of an attempt, from the best to the worst.
_OUTCOMES = ("linked", "waiting", "removed", "refused", "not-ready", "unreachable", "own")


def rpc_address(address: str, config: Config) -> tuple[str, int]:
    """Return the host and RPC port of a server of another datacenter. Raises BadRequest.

    Consul's addresses have no port, or that of its WAN gossip. The other server is assumed to use this node's ports.
    """
    host, port = parse_address(address, config.server_port or CONSUL_RPC_PORT)
    if port == config.wan_port:
        return host, config.server_port or CONSUL_RPC_PORT
    return host, CONSUL_RPC_PORT if port == CONSUL_WAN_PORT != config.server_port else port


async def join_wan(
    servers: Servers, config: Config, tokens: Tokens, address: str, caller: Caller | None
) -> list[LinkAttempt]:
    """Ask for a link at each IP address of `address`, and return the results, the best one first. Raises Denied.

    `caller` is None if the address comes from the configuration.
    """

    async def ask(host: str, port: int) -> LinkAttempt:
        request = WanAddress(host=host, port=port, replication_token=tokens.replication)
        method = LINK_JOIN_CONFIGURED if caller is None else LINK_JOIN
        try:
            return await servers.call(method, request, caller=caller or ANONYMOUS, timeout_s=ATTEMPT_S)
        except RostraError as e:
            if caller is not None and isinstance(e, Denied):
                raise
            return LinkAttempt(outcome="refused", datacenter="", reason=e.message)

    try:
        name, port = rpc_address(address, config)
        hosts = await resolve_host(name, TIMEOUT_S)
    except (OSError, ValueError, BadRequest) as e:
        return [LinkAttempt(outcome="unreachable", datacenter="", reason=explain(e))]
    attempts = await asyncio.gather(*(ask(host, port) for host in hosts))
    return sorted(attempts, key=lambda attempt: _OUTCOMES.index(attempt["outcome"]))


class ConfiguredLinks:
    """Makes the links that the configuration of a server asks for.

    Unlike Consul, it never gives up and stops the agent: a site must keep running while the others are unreachable.
    """

    def __init__(
        self,
        servers: Servers,
        results: Results,
        tokens: Tokens,
        config: Callable[[], Config],
        discovery: Discovery,
    ) -> None:
        self._servers = servers
        self._results = results
        self._tokens = tokens
        self._config = config
        self._discovery = discovery
        self._attempts: dict[str, list[LinkAttempt]] = {}  # the latest ones, by address
        self._finished: set[str] = set()  # link tokens
        self._failures: dict[str, str] = {}  # the latest error of each other link token
        self._found: list[str] = []  # by `exec=` and `provider=`
        self._places = asyncio.Semaphore(ATTEMPTS_AT_ONCE)
        self._changed = asyncio.Event()
        tokens.on_change.append(self._changed.set)  # which each reload calls, too

    async def run(self) -> None:
        """Try until every link is active, and again whenever one is not. Without such settings, only wait."""
        config = self._config()
        backoff = Backoff(FIRST_PAUSE_S, config.retry_interval_wan_s, factor=1.5, jitter=NO_JITTER)
        retries = bool(config.retry_join_wan or config.join_wan_sources or config.start_join_wan)
        while True:
            self._changed.clear()
            has_tokens_left = await self._establish()
            if retries:
                await self._retry(config)
            if await wait_at_most(backoff.next_s() if retries or has_tokens_left else None, self._changed.wait()):
                backoff.reset()

    async def _states(self) -> dict[str, str]:
        """Return the state of each link, or nothing if the server cannot tell now."""
        try:
            answer = await self._results.fetch(Links(), mode="stale")
        except RostraError:
            return {}
        links = (read_row(LinkRow, row) for row in answer.rows.values())
        return {link.name: link.state for link in links if not link.is_peer}

    async def _retry(self, config: Config) -> None:
        states = await self._states()

        def is_settled(attempt: LinkAttempt) -> bool:
            outcome = attempt["outcome"]
            state = states.get(attempt["datacenter"])
            return outcome == "own" or state == ACTIVE or (outcome == "removed" and state not in ACCEPTED)

        if not states or any(state != ACTIVE for state in states.values()) or not self._found:
            self._found = await self._discovery.addresses(config.join_wan_sources)
        addresses = list(dict.fromkeys([*config.start_join_wan, *config.retry_join_wan, *self._found]))
        known = self._attempts = {
            address: self._attempts[address] for address in addresses if address in self._attempts
        }
        await self._join([one for one in addresses if one not in known or not all(map(is_settled, known[one]))])

    async def _join(self, addresses: Sequence[str]) -> None:
        async def join(address: str) -> None:
            async with self._places:
                attempts = await join_wan(self._servers, self._config(), self._tokens, address, None)
            for attempt in attempts:
                if attempt not in self._attempts.get(address, ()):
                    _report(attempt, address)
            self._attempts[address] = attempts

        await asyncio.gather(*map(join, addresses))

    async def _establish(self) -> bool:
        """Use each link token that has neither worked nor proved invalid. Return whether any has to be tried again."""
        tokens = {token for token in map(str.strip, self._config().link_token.reveal().split(",")) if token}
        self._finished &= tokens
        before, self._failures = self._failures, {}
        for token in sorted(tokens - self._finished):
            try:
                attempt = await self._servers.call(LINK_ESTABLISH_CONFIGURED, {"token": token}, timeout_s=ATTEMPT_S)
            except BadRequest as e:
                log.err("cannot use link_token", reason=e.message)
            except RostraError as e:
                self._failures[token] = e.message
                if e.message != before.get(token):
                    _report(LinkAttempt(outcome="refused", datacenter="", reason=e.message), "link_token")
                continue
            else:
                _report(attempt, "link_token")
            self._finished.add(token)
        return bool(self._failures)


def _report(attempt: LinkAttempt, source: str) -> None:
    outcome = attempt["outcome"]
    datacenter = attempt["datacenter"]
    reason = attempt["reason"]
    if outcome == "waiting":
        log.warn("the other datacenter has not accepted the link yet", datacenter=datacenter, hint=reason)
    elif outcome == "removed":
        log.info("a removed link is not made again", datacenter=datacenter, source=source, reason=reason)
    elif reason.startswith(NoLeader().message):  # normal while this cluster starts, and logged elsewhere
        log.debug("cannot link with another datacenter; retrying", source=source, reason=reason)
    elif outcome == "not-ready":
        log.info("a datacenter is not ready for a link yet; retrying", source=source, reason=reason)
    elif outcome in ("refused", "unreachable"):
        log.warn("cannot link with another datacenter; retrying", source=source, reason=reason)
