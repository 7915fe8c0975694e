"""Notifies the agent when an ACL token in use is deleted, expires, or gets different permissions.

Proxies, leaf certificates and blocking queries subscribe here to changes of their token (`TokenWatches.follow`). For
each token, the agent uses that token to watch the CA roots, which every token may read. The server ends the watch when
the token is deleted, and restarts it when the token's permissions change. In both cases the agent resolves the token
again. Only a result confirmed by a leader becomes a `TokenState`, so an outage, a lagging server or `acl.down_policy`
is never mistaken for a refusal of the token. If its watch fails, the token is polled. If that keeps failing too,
although the servers respond, the token counts as having no permissions.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple, Protocol

from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.agent.cluster.access.token_rules import TokenResolver, authorizer_of
from rostra.agent.cluster.contact import Phase
from rostra.agent.cluster.interface import Servers
from rostra.agent.cluster.watch_failures import WatchFailures
from rostra.runtime.concurrency.backoff import Backoff
from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.observability import conditions
from rostra.server.state.mesh.ca import Roots
from rostra.wire.errors import Denied, RostraError
from rostra.wire.methods.acl import TokenRules

#: Beyond this many tokens, only those of proxies are watched: a server allows 8,192 watches for each agent.
TOKENS_MAX = 2048
#: A valid token stays watched this long after its last subscriber, because blocking queries are usually repeated.
LINGER_S = 60.0
#: The longest pause before a refused token is tried again. It may be created again, or come back with a snapshot.
RETRY_MAX_S = 5.0
ASK_S = 2.0
NOT_KNOWN_HERE = (
    "No cluster leader: this agent does not know the token, and no server can check it. Use a valid token that was"
    " used at this agent before the outage, or act as root through agent.sock in its data directory"
)
_NOTHING = PolicyAuthorizer(frozenset())


class TokenState(NamedTuple):
    """A token's permissions according to the servers.

    `who` names the token by its AccessorID, for messages. It is "" if the servers have never resolved the token.
    """

    can: PolicyAuthorizer
    who: str
    exists: bool = True
    expires_ms: int = 0  # 0 if it never expires
    failure: str = ""  # why the token cannot be resolved; `can` then allows nothing

    @classmethod
    def from_rules(cls, rules: TokenRules, can: PolicyAuthorizer | None = None) -> TokenState:
        return cls(can or authorizer_of(rules), rules["who"], expires_ms=rules.get("expires_ms", 0))

    def to_rules(self) -> TokenRules:
        return {
            "who": self.who,
            "grants": tuple(sorted(self.can.grants)),
            "default_allow": self.can.default_allow,
            "lists_keys": self.can.lists_keys,
            "expires_ms": self.expires_ms,
        }

    def cannot_act_as(self, service: str) -> str:
        """Return why the token may not get a leaf certificate and private key for `service`, or "" if it may."""
        if self.failure:
            return self.failure
        if not self.exists:
            return f"ACL not found: the {self.who or 'token'} was deleted or has expired, or is blocked"
        return "" if self.can.service_write(service) else f"the {self.who} lacks service:write on {service}"

    def cannot_proxy(self, service: str) -> str:
        """Return why a proxy for `service` may not use the token, or "" if it may."""
        if (reason := self.cannot_act_as(service)) or self.can.intention_read(service):
            return reason
        return f"the {self.who} may not read the intentions of {service}"


UNKNOWN_TOKEN = TokenState(_NOTHING, "", exists=False)
#: The state of every token while ACLs are off.
UNRESTRICTED = TokenState(PolicyAuthorizer(default_allow=True), "")
Listener = Callable[[TokenState], None]


class TokenStore(Protocol):
    """The permissions that are kept for a restart without servers (`agent/offline/tokens.py`)."""

    @property
    def phase(self) -> Phase: ...

    def is_refused(self, token: str) -> bool:
        """Return whether the token is known to be deleted or expired."""

    def note_use(self, token: str) -> None:
        """Keep the permissions of a valid token that was presented to this agent."""

    def put(self, token: str, state: TokenState) -> bool:
        """Record a state that a leader has confirmed, and return whether the token is kept.

        If it is, await `commit` before applying the state.
        """

    async def commit(self) -> None: ...

    def recall(self, token: str) -> TokenState | None:
        """Return the last recorded state, unless it is too old to grant anything."""


@dataclass(eq=False)
class _Watched:
    task: asyncio.Task[None] | None = None
    state: TokenState | None = None
    is_confirmed: bool = False  # `state` is from the servers, and not from the store
    listeners: dict[object, Listener] = field(default_factory=dict)
    failures: WatchFailures = field(default_factory=WatchFailures)

    def publish(self, state: TokenState) -> None:
        """Call every listener, even if one of them raises."""

        def tell(handle: object) -> None:
            if handle in self.listeners:
                self.listeners[handle](state)

        self.state = state
        self.is_confirmed = not state.failure
        with ExitStack() as calls:
            for handle in reversed(self.listeners):
                calls.callback(tell, handle)


class TokenWatches:
    """The watches that report changes to the ACL tokens in use, one for each token.

    While ACLs are off, `servers` is None, and nothing is watched.
    """

    def __init__(self, servers: Servers | None = None, *, denies_by_default: bool = False) -> None:
        self._servers = servers
        self.store: TokenStore | None = None
        self._watched: dict[str, _Watched] = {}
        self._lingering: OrderedDict[str, asyncio.TimerHandle] = OrderedDict()  # without subscribers; oldest first
        self._resolver = TokenResolver(ASK_S, denies_by_default=denies_by_default)
        self._tasks = Tasks("agent.tokens")

    def __len__(self) -> int:
        return len(self._watched)

    async def stop(self) -> None:
        await self._tasks.stop()

    def use(self, servers: Servers | None) -> None:
        """Start watching the tokens because ACLs are on, or pass None because they are off."""
        if servers is self._servers:
            return
        self._servers = servers
        for token, watched in list(self._watched.items()):
            if servers is not None:
                watched.state = self.store.recall(token) if self.store else None
                self._start(token, watched)
            elif watched.task is not None:
                watched.task.cancel()
                watched.task = None
                watched.publish(UNRESTRICTED)
                watched.state = None

    def state(self, token: str) -> TokenState | None:
        """Return the latest state of a followed token, or None if the servers have not reported one."""
        watched = self._watched.get(token)
        return watched.state if watched is not None else None

    def confirmed_state(self, token: str) -> TokenState | None:
        """Return `state(token)`, unless it is from before the agent started."""
        watched = self._watched.get(token)
        return watched.state if watched is not None and watched.is_confirmed else None

    def follow(self, token: str, listener: Listener, *, of_proxy: bool = False) -> Callable[[], None]:
        """Call `listener` with the token's state each time the token is resolved, even if the state is unchanged.

        Return a function that unsubscribes. Once `TOKENS_MAX` tokens have subscribers, further tokens are ignored. The
        tokens of proxies (`of_proxy=True`) are exempt from that limit.
        """
        watched = self._watched.get(token)
        if watched is None:
            while len(self._watched) >= TOKENS_MAX and self._lingering:
                unused = next(iter(self._lingering))
                self._forget(unused, self._watched[unused])
            if len(self._watched) >= TOKENS_MAX and not of_proxy:
                return lambda: None
            watched = self._watched[token] = _Watched(state=self.store.recall(token) if self.store else None)
            self._start(token, watched)
        if token in self._lingering:
            self._lingering.pop(token).cancel()
        handle = object()
        watched.listeners[handle] = listener
        return partial(self._unfollow, token, watched, handle)

    @contextmanager
    def following(self, token: str, listener: Listener, *, of_proxy: bool = False) -> Iterator[None]:
        """Follow `token` for the duration of a block; see `follow`."""
        unfollow = self.follow(token, listener, of_proxy=of_proxy)
        try:
            yield
        finally:
            unfollow()

    async def ask(self, token: str) -> TokenState | None:
        """Resolve the token now, whether or not it is followed. Return None if the servers are unavailable."""
        if self._servers is not None:
            with suppress(RostraError):
                return await self._ask(self._servers, token)
        return None

    def _start(self, token: str, watched: _Watched) -> None:
        if self._servers is not None and not self._tasks.stopped:
            watched.task = self._tasks.supervise("watch a token", partial(self._watch, self._servers, token, watched))

    async def _ask(self, servers: Servers, token: str) -> TokenState:
        await servers.barrier("default")  # afterwards this agent's server knows every token that the leader knows
        try:
            can, rules = await self._resolver.resolve(servers, token)
        except Denied:
            before = self.state(token)
            state = UNKNOWN_TOKEN._replace(who=before.who if before else "")
        else:
            state = TokenState.from_rules(rules, can)
        if self.store is not None and self.store.put(token, state):
            await self.store.commit()
        return state

    async def _watch(self, servers: Servers, token: str, watched: _Watched) -> None:
        pauses = Backoff(0.2, RETRY_MAX_S)
        while True:
            try:
                async for delta in servers.watch(Roots(), token=token):
                    if delta.full:
                        if not await self._update(servers, token, watched):
                            break
                        pauses.reset()
            except Exception as error:
                await self._update(servers, token, watched)
                if not isinstance(error, RostraError):
                    raise
            await asyncio.sleep(pauses.next_s())

    async def _update(self, servers: Servers, token: str, watched: _Watched) -> bool:
        """Resolve the token and tell its listeners. Return False if it cannot be resolved."""
        try:
            state = await self._ask(servers, token)
        except Exception as error:
            if not isinstance(error, RostraError):
                conditions.report_defect("watch a token", error)
            if watched.failures.note(error):
                who = watched.state.who if watched.state else ""
                failure = f"the agent keeps failing to check the {who or 'token'}: {watched.failures.reason}"
                watched.publish(TokenState(_NOTHING, who, failure=failure))
            return False
        watched.failures = WatchFailures()
        watched.publish(state)
        if not state.exists and not watched.listeners:
            self._forget(token, watched)
        return True

    def _unfollow(self, token: str, watched: _Watched, handle: object) -> None:
        if watched.listeners.pop(handle, None) is None or watched.listeners:
            return
        if watched.task is None or (watched.state is not None and not watched.state.exists):
            self._forget(token, watched)
        else:
            self._lingering[token] = asyncio.get_running_loop().call_later(LINGER_S, self._forget, token, watched)

    def _forget(self, token: str, watched: _Watched) -> None:
        if self._watched.get(token) is watched:
            del self._watched[token]
            if token in self._lingering:
                self._lingering.pop(token).cancel()
            if watched.task is not None:
                watched.task.cancel()
