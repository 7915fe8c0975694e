"""Tells the servers which ACL tokens this node uses, and for how long it may be absent.

The servers end a token that Rostra created once no node uses it: see `server/state/access/token_holders.py`.
"""

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass

from rostra.agent.cluster.access.tokens import Tokens
from rostra.agent.cluster.contact import Contact
from rostra.agent.cluster.interface import Servers
from rostra.agent.registration.local import LocalAgent
from rostra.agent.settings.table import Config
from rostra.runtime.concurrency.backoff import Backoff
from rostra.runtime.concurrency.tasks import wait_at_most
from rostra.runtime.observability import conditions
from rostra.runtime.observability import log as logging
from rostra.wire.conventions.lock_timing import SESSION_FAILURE_DEFAULT_S
from rostra.wire.errors import RostraError
from rostra.wire.methods.members import MEMBER_USAGE, Usage

log = logging.get("agent.sync")

#: The interval at which the tokens in use are compared with the last report.
COMPARE_EVERY_S = 2.0
#: A new token is reported after this time, together with those that follow it.
BATCH_S = 0.2
#: How long a token stays in the report after its last use, so that a node to which it has moved can report it first.
GRACE_S = 5.0
RETRY_MAX_S = 60.0
RECENT_MAX = 1024
#: The interval at which a `session_failure_timeout` is reported again, while the servers do not apply it.
UNAPPLIED_EVERY_S = 30.0
PART = "session failure timeout"


@dataclass(eq=False, repr=False)
class UsageReport:
    """`creating_token` is locked from the creation of a service's token until the service is registered with it."""

    servers: Servers
    local: LocalAgent
    tokens: Tokens
    config: Callable[[], Config]
    creating_token: asyncio.Lock
    contact: Contact

    def __post_init__(self) -> None:
        #: The tokens of recent registrations. Each is reported once, so that it ends even if its service is gone.
        self._recent: set[str] = set()
        self._reported: set[str] | None = None
        self._last_used_s: dict[str, float] = {}
        self._must_repeat = False
        self._repeat_at = math.inf
        self._is_due = asyncio.Event()
        self.local.on_change(self._note_registrations)

    def repeat(self) -> None:
        """Send the report again. Call it after each new connection, because the node may have been removed."""
        self._must_repeat = True
        self._is_due.set()

    async def keep(self) -> None:
        """Report each change until cancelled. Start it only after all registrations have been loaded."""
        backoff = Backoff(COMPARE_EVERY_S, RETRY_MAX_S)
        while True:
            try:
                async with self.creating_token:
                    await self._report()
            except RostraError as e:  # such as no leader
                log.debug("cannot report the tokens in use", reason=e.message)
                await wait_at_most(backoff.next_s(), self._is_due.wait())
            else:
                backoff.reset()
                if await wait_at_most(COMPARE_EVERY_S, self._is_due.wait()) and not self._must_repeat:
                    await asyncio.sleep(BATCH_S)

    def _note_registrations(self) -> None:
        if len(self._recent) < RECENT_MAX:  # an unreported token still ends with its node
            services = map(self.local.services.get, self.local.last_change.services)
            self._recent.update(service.token for service in services if service is not None)
            if self._reported is not None and not self._recent <= self._reported:
                self._is_due.set()

    def _used(self) -> set[str]:
        """Return the secrets that the agent, its registrations and the definitions on its disk use."""
        config = self.config()
        used = {*self.tokens.secrets, *self.local.unrestored_tokens}
        used.update(service.token for service in self.local.with_draining.values())
        used.update(check.token for check in self.local.checks.values())
        used.update(one.value.get("token") or "" for one in (*config.services, *config.checks, *config.watches))
        return used

    async def _report(self) -> None:
        self._is_due.clear()
        if self._must_repeat:
            self._reported = None
            self._must_repeat = False
        if not self.servers.connected:
            return
        now = asyncio.get_running_loop().time()
        self._last_used_s = {token: at for token, at in self._last_used_s.items() if now - at < GRACE_S}
        self._last_used_s |= dict.fromkeys(self._used() | self._recent | {""}, now)
        tokens = set(self._last_used_s)
        if tokens != self._reported or now >= self._repeat_at:
            self._reported = None
            await self._send(list(tokens - {""}), now)
            self._reported = tokens
        self._recent -= tokens

    async def _send(self, tokens: list[str], now: float) -> None:
        config = self.config()
        timeout_ms = 0 if config.server else math.ceil(config.advertise_reconnect_timeout_s * 1000)
        usage = Usage(tokens=tokens, reconnect_timeout_ms=timeout_ms)
        if config.session_failure_timeout_s != SESSION_FAILURE_DEFAULT_S:
            usage["session_failure_timeout_ms"] = math.ceil(config.session_failure_timeout_s * 1000)
        applied_ms = await self.servers.call(MEMBER_USAGE, usage)
        self.contact.session_timeout_s = config.session_failure_timeout_s if applied_ms else 0.0
        if applied_ms or "session_failure_timeout_ms" not in usage:
            self._repeat_at = math.inf
            conditions.clear(PART)
        else:
            self._repeat_at = now + UNAPPLIED_EVERY_S
            problem = "the servers do not apply `session_failure_timeout` yet"
            remedy = "Finish the migration from Consul."
            conditions.report(PART, problem, remedy)
