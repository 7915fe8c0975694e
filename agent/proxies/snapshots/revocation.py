"""Track which proxies of this host must stop serving ("are closed") because the servers refuse a token (ADR 32).

Two ACL tokens are needed for intentions to reach a proxy. The agent watches the intentions with the token of the
proxy's registration, and the proxy's process presents its own token to the agent. If either token is refused, a later
deny intention could not reach the proxy, so the proxy is closed. A broken watch of the token or the intentions has the
same effect, as does the end of a drain. `envoy/stream.py` and `envoy/ads.py` close an Envoy.

For a built-in proxy, a 403 response is not enough: it only rereads its token file and keeps its current configuration
snapshot. So the agent first responds with 403, in case the file has a new token. Then it sends the "closed snapshot",
which has no listeners and denies every source. After that, the proxy gets 403
until its token is accepted again.
"""

import asyncio
import hashlib
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Any, NamedTuple

from rostra.agent.cluster.access.token_watches import TokenState, TokenWatches
from rostra.agent.cluster.access.tokens import Tokens
from rostra.agent.cluster.caching.live import Live
from rostra.agent.definitions.proxy_kinds import PROXIES
from rostra.agent.registration.local import LocalAgent
from rostra.agent.registration.proxy_choice import service_of, wants_supervision
from rostra.agent.registration.registered import LocalService
from rostra.connect_proxy.snapshot import Leaf, ProxySnapshot
from rostra.mesh.gateways import TERMINATING
from rostra.runtime.observability import log as _log
from rostra.runtime.tls.enrolment_ca import expired_certificate
from rostra.server.state.engine.protocols import Query
from rostra.server.state.mesh.intention import IntentionsFor
from rostra.server.state.mesh.peer_intention import PeerIntentions

CLOSED_HASH = "closed"
#: Time for a process to find a new token. The unit and the shared process each poll a file four times a second.
GRACE_S = 1.0
#: Limits on the processes in their grace period. Any further process is closed without a grace period.
REFUSED_MAX = 1024
REFUSED_KEPT_S = 60.0

log = _log.get("agent.revocation")

_FIX_WATCH = "remove the cause, which the process logs of this agent and its server show; the agent keeps retrying"


class TokenProblem(NamedTuple):
    """The reason why a proxy's token is refused, and how an operator can fix that. Neither text contains a secret."""

    reason: str
    fix: str

    def __str__(self) -> str:
        return f"closed because {self.reason}. To reopen it, {self.fix}"


def _or_grant(state: TokenState, fix: str) -> str:
    """Return the advice for an operator whose token is refused.

    If the token still exists, suggest granting it the missing permission as an alternative to the advice in `fix`.
    """
    return f"grant the token that permission, or {fix}" if state.exists else fix


@dataclass(eq=False, repr=False)
class Revocations:
    """Watches on the token of every registered proxy. `on_change` is called when a token's state changes."""

    local: LocalAgent
    tokens: Tokens
    watches: TokenWatches
    on_change: list[Callable[[], None]] = field(default_factory=list)
    #: By proxy id: the problem with the token of its registration.
    closed: dict[str, TokenProblem] = field(default_factory=dict)
    _token_of: dict[str, str] = field(default_factory=dict)  # by proxy id
    _unfollow: dict[str, Callable[[], None]] = field(default_factory=dict)  # by proxy id
    _seen: dict[str, TokenState] = field(default_factory=dict)  # by proxy id
    _process_tokens: dict[str, str] = field(default_factory=dict)  # by proxy id: the last one that was accepted
    _process_problems: dict[str, TokenProblem] = field(default_factory=dict)
    _problem_of_all: TokenProblem | None = None
    _broken: dict[Live[Any], tuple[str, str]] = field(default_factory=dict)  # watch -> its service and token
    _refused_at: dict[bytes, float] = field(default_factory=dict)  # processes in their grace period, oldest first

    def watch_broke(self, watch: Live[Any], query: Query[object], token: str) -> None:
        """Close the proxies that get their intentions from this watch, until it has a result again."""

        def changed() -> None:
            if not watch.failures.reason:
                unfollow()
                del self._broken[watch]
                self.compare_all()

        if not isinstance(query, IntentionsFor | PeerIntentions) or query != type(query)(query.destination):
            return
        if any(self._uses(proxy_id, query.destination, token) for proxy_id in self._token_of):
            unfollow = watch.on_change(changed)
            self._broken[watch] = query.destination, token
            self.compare_all()

    def _uses(self, proxy_id: str, service: str, token: str) -> bool:
        """Return whether a proxy may depend on the intentions of `service` that are read with `token`."""
        proxy = self.local.with_draining.get(proxy_id)
        if proxy is None or self._token_of[proxy_id] != token:
            return False
        return proxy.row.kind == TERMINATING or service_of(proxy.row) == service

    def _watch_problem(self, proxy_id: str) -> TokenProblem | None:
        for watch, (service, token) in self._broken.items():
            if self._uses(proxy_id, service, token):
                reason = f"the watch of the intentions of {service} keeps failing: {watch.failures.reason}"
                return TokenProblem(reason, _FIX_WATCH)
        return None

    def close_all(self, problem: TokenProblem | None) -> None:
        """Close every proxy for this reason, whatever its token. None ends that."""
        if problem != self._problem_of_all:
            self._problem_of_all = problem
            self.compare_all()

    def compare(self, service_id: str) -> None:
        """Re-evaluate a service's token. Call this after its registration or the agent's tokens have changed."""
        service = self.local.with_draining.get(service_id)
        if service is None or service.row.kind not in PROXIES:
            if service_id in self._token_of:
                self._unfollow.pop(service_id)()
                for known in (self._token_of, self._seen, self._process_tokens, self._process_problems):
                    known.pop(service_id, None)
                self._set(service_id, None)
            return
        token = self.tokens.of_service(service.token, from_file=bool(service.from_file))
        if self._token_of.get(service_id) != token:
            unfollow = self.watches.follow(token, partial(self._told, service_id), of_proxy=True)
            self._unfollow.pop(service_id, lambda: None)()
            self._token_of[service_id] = token
            self._unfollow[service_id] = unfollow
        self._set(service_id, self._problem(service, token) or self._watch_problem(service_id) or self._problem_of_all)

    def compare_all(self) -> None:
        for service_id in {*self._token_of, *self.local.with_draining}:
            self.compare(service_id)

    def problem_of(self, proxy_id: str) -> TokenProblem | None:
        """Return why the servers refuse a token of this proxy, or None if they do not.

        The registration's token is checked first. The process's own token is considered only if the user runs the
        process.
        """
        service = self.local.with_draining.get(proxy_id)
        is_users = service is not None and not wants_supervision(service)
        return self.closed.get(proxy_id) or (self._process_problems.get(proxy_id) if is_users else None)

    def accepted(self, proxy_id: str, token: str) -> None:
        """Note that a process of this proxy was served with `token`."""
        if proxy_id in self._token_of:
            self._process_tokens[proxy_id] = token
            self._process_problems.pop(proxy_id, None)

    def is_closed_with(self, proxy_id: str, token: str) -> bool:
        """Return whether a process that presents `token` must stop because the proxy's registration token is refused.

        This requires that `token` is known to belong to the proxy. It must be either the registration's token, or the
        last token that was accepted from the proxy's process.
        """
        return proxy_id in self.closed and token in (self._token_of[proxy_id], self._process_tokens.get(proxy_id))

    async def must_close(self, proxy_id: str, token: str) -> bool:
        """Return whether the proxy process that presents `token` must stop serving.

        While the servers are unreachable, return True only if they are already known to refuse the token of the proxy's
        registration, or if the proxy's drain has ended.
        """
        if self.is_closed_with(proxy_id, token) or proxy_id in self.local.drains.ended:
            return True
        if (state := await self.watches.ask(token)) is None:
            return False
        if proxy_id not in self._token_of:
            # Schedulers deregister a proxy before it drains. Any service's token is enough for draining.
            writes = (grant.resource == "service" and grant.level == "write" for grant in state.can.grants)
            return not (state.can.default_allow or any(writes))
        return self.refused(proxy_id, token, state) or proxy_id in self.closed

    async def is_closing_due(self, proxy_id: str, token: str, known_hash: str) -> bool:
        """Return whether it is time to close the listeners of a proxy process whose `token` was refused.

        `known_hash` is the hash of the snapshot that the process uses now. A built-in proxy first has a grace period
        in which to find a new token.
        """
        is_serving = known_hash not in ("", CLOSED_HASH)
        if not is_serving and self.problem_of(proxy_id):
            return False  # otherwise the servers are asked anyway, so that `rostra proxy status` can name the token
        if not await self.must_close(proxy_id, token) or not is_serving:
            return False
        if self.is_closed_with(proxy_id, token) or proxy_id in self.local.drains.ended:
            return True  # no other token of the process would help
        now = time.monotonic()
        refused_at = self._refused_at
        while refused_at and now - refused_at[oldest := next(iter(refused_at))] > REFUSED_KEPT_S:
            del refused_at[oldest]
        key = hashlib.sha256(repr((proxy_id, token, known_hash)).encode()).digest()
        if key not in refused_at and len(refused_at) >= REFUSED_MAX:
            return True
        return now - refused_at.setdefault(key, now) >= GRACE_S

    def refused(self, proxy_id: str, token: str, state: TokenState) -> bool:
        """Return whether `token` lacks the permission to act as this proxy's service.

        If so, also record the reason, which `problem_of` reports later.
        """
        if (proxy := self.local.with_draining.get(proxy_id)) is None:
            return False
        service = service_of(proxy.row)
        reason = state.cannot_act_as(service)
        # Anyone can present a bad token, so ignore it if the proxy's process was served with a different one.
        if reason and self._process_tokens.get(proxy_id, token) == token:
            fix = _or_grant(state, f"restart its process with a token that has service:write on {service}")
            problem = TokenProblem(f"the servers refuse the token of its process: {reason}", fix)
            self._process_problems.setdefault(proxy_id, problem)
        return bool(reason)

    def _told(self, proxy_id: str, state: TokenState) -> None:
        if state != self._seen.get(proxy_id):
            self._seen[proxy_id] = state
            self.compare(proxy_id)
            self._tell()  # a terminating gateway may have lost or gained one of its services

    def _problem(self, proxy: LocalService, token: str) -> TokenProblem | None:
        service = service_of(proxy.row)
        state = self.watches.state(token)
        if state is None or not (reason := state.cannot_proxy(service)):
            return None
        if state.failure:
            return TokenProblem(reason, _FIX_WATCH)
        fix = f"register the service again with a token that has service:write on {service} and may read its intentions"
        fix = _or_grant(state, fix)
        if proxy.token:
            return TokenProblem(f"the servers refuse the token of its registration: {reason}", fix)
        reason = f"the servers refuse its token ({self.tokens.slot_of(token)}): {reason}"
        return TokenProblem(reason, f"{fix}, or give the agent such a token with `rostra acl set-agent-token`")

    def _set(self, proxy_id: str, problem: TokenProblem | None) -> None:
        if problem is not None or proxy_id in self.closed:  # even without a change: a registration can drop the check
            # The call is deferred, because this may run inside a callback for a registration change.
            asyncio.get_running_loop().call_soon(lambda: self.local.report_closed(proxy_id, proxy_id in self.closed))
        if problem == self.closed.get(proxy_id):
            return
        if problem is not None:
            self.closed[proxy_id] = problem
            log.warn("proxy closed", proxy=proxy_id, reason=problem.reason, fix=problem.fix)
        else:
            del self.closed[proxy_id]
            if proxy_id in self._token_of:
                log.info("proxy reopens: its token and intentions are available again", proxy=proxy_id)
        self._tell()

    def _tell(self) -> None:
        for tell in self.on_change:
            tell()


@cache
def closed_snapshot(has_drained: bool = False) -> bytes:
    """Return the JSON of the snapshot that has no listeners and denies every source. It is the same for every proxy.

    It contains no cluster data. Its certificate is a self-signed placeholder, because a proxy rejects a snapshot
    without a certificate.
    """
    cert_pem, key_pem = expired_certificate("closed proxy")
    leaf = Leaf(cert_pem, key_pem)
    cause = "it was deregistered" if has_drained else ""
    return ProxySnapshot(
        "-", "-", "closed.invalid", "", leaf, (cert_pem,), is_closed=True, denial_cause=cause
    ).to_json()
