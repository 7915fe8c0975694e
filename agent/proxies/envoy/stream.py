"""Keep one connected Envoy supplied with the current xDS resources of its proxies, and track its ACKs and NACKs.

Compiling and encoding a listener takes milliseconds, so it is done in a worker thread, for one proxy of the host at a
time.

If the servers refuse a proxy's token, the proxy's listeners are removed. Envoy drains a removed listener for a minute
or more and keeps serving its open connections, so the listener's routes are also replaced with routes that refuse every
request.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import closing, suppress
from dataclasses import InitVar, dataclass, field
from hashlib import blake2b

from rostra.agent.cluster.access.authorizers import Known
from rostra.agent.proxies.envoy.credentials.file_resources import FileResources
from rostra.agent.proxies.envoy.credentials.file_watches import FileWatches
from rostra.agent.proxies.envoy.previous_versions import PreviousVersions
from rostra.agent.proxies.envoy.rejections import Rejections
from rostra.agent.proxies.envoy.start_gate import StartGate
from rostra.agent.proxies.envoy.supervision.short_drain import ShortDrain
from rostra.agent.proxies.snapshots.envoy_mesh_gateway import EnvoyMeshGateway
from rostra.agent.proxies.snapshots.envoy_snapshots import EnvoyProxy, View
from rostra.agent.proxies.snapshots.placement import Role
from rostra.agent.proxies.snapshots.proxy_configs import ProxyConfigs
from rostra.agent.proxies.xds import fallbacks, protos
from rostra.agent.proxies.xds.filters import executable_memory, jwt, older_connections, scripts
from rostra.agent.proxies.xds.resources import Compiler
from rostra.agent.proxies.xds.session import Encoded, Session, Update
from rostra.agent.proxies.xds.shapes import KINDS, LISTENERS, ROUTES, SECRETS, Compiled, Key
from rostra.agent.proxies.xds.traffic import Setting
from rostra.agent.proxies.xds.upstreams.host_names import (
    Answers,
    HostNames,
    have_changed,
    resolve_listeners,
    unresolved,
)
from rostra.mesh.gateways import MESH, TERMINATING
from rostra.runtime.concurrency.essential_threads import in_essential_thread
from rostra.runtime.concurrency.tasks import wait_at_most
from rostra.server.state.mesh.authority import Holder
from rostra.wire.conventions.refused_traffic import REFUSES_ALL, REFUSES_SOME, WARNING, Problem

#: How long a shared Envoy's first response waits for its slowest proxy. That response lets a successor take over.
ALL_KNOWN_S = 10.0
AGAIN_S = 2.0
#: How often to check whether the first lookup of a host name has ended, and whether a new Envoy may start.
POLL_S = 0.1
#: The first pause between attempts to bind a port that another Envoy is closing.
REBIND_S = 0.01
#: A limit, because Envoy chooses the names that it requests, and each closed route has to be encoded.
CLOSED_ROUTES_MAX = 16_384
#: The most rejected parts of one resource that a proxy's status names.
PARTS_SHOWN_MAX = 16
#: Name prefixes of the listeners and routes that enforce intentions, in a sidecar and in a terminating gateway.
_WITH_INTENTIONS = ("public_listener", "default:", "upstream.")


def closed_routes(names: Iterable[str]) -> dict[Key, Encoded | None]:
    """Encode routes with these names that refuse every request. Runs in a worker thread."""
    return {
        (ROUTES, name): protos.encode(ROUTES, fallbacks.closed(ROUTES, {"name": name}, "proxy_closed"))
        for name in names
    }


@dataclass(eq=False)
class Fed:
    """The state of one proxy on an Envoy's ADS stream.

    `view` is the last input of the xDS compiler, and `compiled` its output. `held` identifies the CA roots and the
    leaf's issuer that Envoy has acknowledged.
    """

    scope: str
    followed: EnvoyProxy
    since: float
    files: FileResources
    is_sandboxed: bool = False
    view: View | None = None
    compiled: Compiled | None = None
    compiled_s: float = 0.0
    held: Holder | None = None
    is_behind: bool = False  # Envoy has rejected a resource that enforces intentions
    drains: bool = False  # `compiled` has no listeners, because another Envoy has taken over
    unfit: dict[Key, str] = field(default_factory=dict)
    answers: Answers = field(default_factory=dict)  # for the host names in `compiled`

    def __post_init__(self) -> None:
        self._compiler = Compiler(self.scope)

    @property
    def unresolved(self) -> list[str]:
        """The clusters that wait for the first lookup of a host name."""
        return unresolved(self.compiled) if self.compiled and None in self.answers.values() else []

    def compile(
        self, view: View, drains: bool, host_names: HostNames | None = None
    ) -> tuple[Compiled, dict[Key, Encoded | None]]:
        """Compile the xDS resources; return them and the encoded changes. Runs in a worker thread."""
        compiled = self._compiler.compile(view.snapshot, view.traffic, drains=drains)
        self.answers = host_names.resolve(compiled) if host_names else resolve_listeners(compiled)
        before = self.compiled.resources if self.compiled else {}
        changes: dict[Key, Encoded | None] = dict.fromkeys(before.keys() - compiled.resources.keys())
        unfit = {key: why for key, why in self.unfit.items() if before.get(key) == compiled.resources.get(key)}
        must_adapt = self.is_sandboxed and self.followed.setting.takes_hatches
        for key, body in compiled.resources.items():
            if before.get(key) is not body and before.get(key) != body:
                try:
                    changes[key] = protos.encode_or_reject(key, executable_memory.avoid(body) if must_adapt else body)
                except ValueError as error:
                    unfit[key] = str(error)[:500]
        self.unfit = unfit
        return compiled, changes


@dataclass(eq=False)
class Feed:
    """The agent's side of one Envoy's ADS stream: compiles its proxies' resources and sends the changes.

    `proxy_ids()` returns the proxies to serve, or None while they are unknown. `process_token` describes the token of
    an Envoy that was started by hand. Call `wake` after either has changed.
    """

    configs: ProxyConfigs
    session: Session
    proxy_ids: Callable[[], list[str] | None]
    setting: Callable[[], Setting]
    compiling: asyncio.Lock
    file_watches: FileWatches
    is_shared: bool = False
    version: str = ""
    process_token: Known | None = None
    #: The Envoy's name if the agent runs it, and the reason if its connections cannot be reset.
    name: str = ""
    short_drain: ShortDrain | None = None
    #: When the Envoy process started, in monotonic seconds; 0 if unknown.
    started_s: float = 0.0
    #: The capacity of the Envoy process; 0 if unknown.
    connections_max: int = 0
    memory_bytes: int = 0
    #: True if the Envoy may not create executable memory.
    is_sandboxed: bool = False
    #: True if the Envoy has no outside clients, and has settings for its limit on the rate of stream resets.
    allows_resets: bool = False
    #: True if the Envoy's bootstrap configuration lacks the runtime flags. It is served all the same.
    is_outdated: bool = False
    #: None if the Envoy resolves host names itself.
    host_names: HostNames | None = None
    role_of: Callable[[str], Role] = field(default=lambda proxy_id: Role.SERVES)
    #: `all_proxies` also has the sidecars that are moving to or from this Envoy, while another one serves them.
    proxies: dict[str, Fed] = field(default_factory=dict)
    all_proxies: dict[str, Fed] = field(default_factory=dict)
    #: The stream of the process from which this one takes over in a hot restart, if that process is connected.
    predecessor: Callable[[], Feed | None] = field(default=lambda: None)
    previous: InitVar[PreviousVersions | None] = None
    #: Set for the agent's own Envoys.
    gate: StartGate | None = None
    _closed_routes: set[str] = field(default_factory=set)
    _woken: asyncio.Event = field(default_factory=asyncio.Event)

    def __post_init__(self, previous: PreviousVersions | None) -> None:
        self.rejections = Rejections(self.session, previous or PreviousVersions())

    @property
    def is_held(self) -> bool:
        """True while this Envoy process may not accept connections yet."""
        return self.gate is not None and not self.gate.is_open

    @property
    def resets(self) -> bool:
        """True if the agent can have single connections of this Envoy reset."""
        return bool(self.name) and self.short_drain is None

    def wake(self) -> None:
        self._woken.set()

    def apply_role(self, proxy_id: str) -> None:
        """Update `proxies` after this Envoy's role for a proxy has changed."""
        if proxy_id in self.all_proxies and self.role_of(proxy_id) is Role.SERVES:
            self.proxies[proxy_id] = self.all_proxies[proxy_id]
        else:
            self.proxies.pop(proxy_id, None)

    def retry_listeners(self) -> None:
        """Restart the backoff of the rejected listeners, because their ports are about to become free."""
        for key, refusal in self.session.refused.items():
            if key[0] == LISTENERS:
                self.session.refused[key] = refusal._replace(again_at=0.0, pause_s=REBIND_S)
        self.wake()

    def look_at_registrations(self) -> None:
        """Wake this stream's task if the registration of one of its proxies has changed.

        Most changes of the agent's registrations concern other services, and need no wake-up.
        """
        if not all(fed.followed.is_of(self.configs.services.get(i)) for i, fed in self.all_proxies.items()):
            self.wake()

    async def once(self, within_s: float) -> None:
        """Compile each proxy's xDS resources once, without sending them to an Envoy. Give up after `within_s`
        seconds.
        """
        with closing(self), suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                while True:
                    self._woken.clear()
                    await self._refresh(asyncio.get_running_loop().time)
                    if all(fed.compiled or fed.followed.closed for fed in self.all_proxies.values()):
                        return
                    await self._woken.wait()

    def close(self) -> None:
        for fed in self.all_proxies.values():
            fed.followed.close()
            fed.files.follow({})

    async def run(self, send: Callable[[Update], Awaitable[None]]) -> None:
        """Send xDS updates with `send` until cancelled. Errors raised by `send` or by `self.session` propagate."""
        clock = asyncio.get_running_loop().time
        session = self.session
        with closing(self):
            while True:
                self._woken.clear()
                await self._refresh(clock)
                if await self.rejections.advance(self._compiled_with, send):
                    self.wake()
                now = clock()
                withheld = [name for fed in self.all_proxies.values() for name in fed.unresolved]
                session.withhold(withheld, now)
                self._update_gate(now)
                for update in list(session.updates(now)):
                    await send(update)
                self._acknowledge()
                is_waiting = session.unknown or any(
                    fed.followed.closed or fed.answers for fed in self.all_proxies.values()
                )
                pause_s = AGAIN_S if is_waiting else 60
                due_at = min(session.due_at(now) + 0.002, now + (POLL_S if withheld or self.is_held else pause_s))
                await wait_at_most(due_at - clock(), self._woken.wait())

    def is_current(self, proxy_id: str) -> bool:
        """Return whether Envoy has acknowledged or rejected the proxy's latest configuration."""
        fed = self.all_proxies[proxy_id]
        return fed.view is not None and fed.view is fed.followed.view and self.session.has_all(*KINDS)

    def refusals(self, proxy_id: str) -> Iterator[Problem]:
        """Yield a problem for each part of the proxy's configuration that is not in effect."""
        fed = self.all_proxies[proxy_id]
        if problem := self.configs.revocations.closed.get(proxy_id):
            yield Problem(str(problem), REFUSES_ALL)
        elif fed.view is None or fed.followed.failure:
            yield Problem(f"the proxy has no configuration: {fed.followed.why_not_yet()}", REFUSES_SOME)
        applied = fed.compiled.extensions if fed.compiled else ()
        tested = {one.cluster: one.extension for one in applied if not one.extension.authorizer}
        for (kind, name), why in sorted(self._refused(fed).items()):
            if name in tested and scripts.LOAD_ERROR in why:
                yield scripts.load_problem(tested[name], why)
            elif parts := self.rejections.parts_of((kind, name)):
                for part in parts[:PARTS_SHOWN_MAX]:
                    result = "the new process waits" if self.is_held else part.effect
                    effect = REFUSES_SOME if part.refuses and not self.is_held else WARNING
                    yield Problem(f"Envoy rejected {part.name}, so {result}: {part.reason}", effect)
            else:
                source = fed.compiled.sources.get((kind, name)) if fed.compiled else None
                advice = f". Check {source}" if source else ""
                resource = f"{kind.removesuffix('s')} {name.removeprefix(fed.scope)}"
                yield Problem(f"Envoy rejected the {resource}: {why}{advice}")
        if self.refuses_traffic(proxy_id):
            yield Problem("the affected traffic is refused until you correct what Envoy has rejected", REFUSES_SOME)
        yield from map(Problem, fed.files.problems())
        yield from dict.fromkeys(fed.compiled.problems if fed.compiled else ())

    def refuses_traffic(self, proxy_id: str) -> bool:
        """Return whether the proxy refuses some traffic because Envoy has rejected a resource."""
        if self.is_held:
            serving = self.predecessor()
            return serving is not None and proxy_id in serving.all_proxies and serving.refuses_traffic(proxy_id)
        return any(map(self.rejections.refuses_traffic, self._refused(self.all_proxies[proxy_id])))

    def has_other_version(self, proxy_id: str) -> bool:
        """Return whether the proxy serves with a previous version or a fallback of a rejected resource."""
        fed = self.all_proxies.get(proxy_id)
        return fed is not None and any(map(self.session.active, self._refused(fed)))

    def _compiled_with(self, key: Key) -> Compiled | None:
        found = (fed.compiled for fed in self.all_proxies.values() if fed.compiled and key in fed.compiled.resources)
        return next(found, None)

    def _update_gate(self, now: float) -> None:
        if self.gate and not self.gate.is_open:
            serving = self.predecessor()
            self.gate.update(serving.rejections if serving and serving.rejections.is_settled else None, now)

    def _refused(self, fed: Fed) -> dict[Key, str]:
        own = fed.compiled.resources if fed.compiled else {}
        return {key: one.reason for key, one in self.session.refused.items() if key in own} | fed.unfit

    def _want(self, changes: dict[Key, Encoded | None], now: float) -> None:
        """Queue changed resources for sending to Envoy. A value of None removes the resource.

        A resource that proxies share, such as a metrics listener, is removed only when no proxy has it any more.
        """
        self._closed_routes -= {name for (kind, name), one in changes.items() if kind == ROUTES and one}
        others = [fed.compiled.resources for fed in self.all_proxies.values() if fed.compiled]
        self.session.want({k: one for k, one in changes.items() if one or not any(k in its for its in others)}, now)

    async def _refresh(self, clock: Callable[[], float]) -> None:
        if (proxy_ids := self.proxy_ids()) is None:
            return
        self._follow(proxy_ids, clock())
        closed = self.configs.revocations.closed
        for proxy_id, fed in list(self.all_proxies.items()):
            if proxy_id in closed:
                self._close(fed, clock())
                continue
            fed.files.note_answers(self.session, self.rejections.probed_parts)
            missing = [key for key in self._refused(fed) if not fed.files.is_in_effect(key)]
            fed.is_behind = any(name.removeprefix(fed.scope).startswith(_WITH_INTENTIONS) for _, name in missing)
            drains = self.role_of(proxy_id) is Role.DRAINS
            is_stale = fed.followed.view is not fed.view or drains != fed.drains
            if fed.followed.view is not None and (is_stale or have_changed(fed.answers)):
                before = fed.compiled
                async with self.compiling:
                    view = fed.followed.view
                    compiled, changes = await in_essential_thread(fed.compile, view, drains, self.host_names)
                fed.files.follow({key: body for key, body in compiled.resources.items() if key not in fed.unfit})
                changes |= await fed.files.changes()
                fed.drains = drains
                fed.compiled = compiled
                fed.compiled_s = clock()
                fed.view = view
                self._want(changes, clock())
                self.session.postpone(jwt.postponed(before.resources if before else {}, compiled.resources), clock())
                self.session.postpone(older_connections.postponed(before or Compiled(compiled.own), compiled), clock())
            elif changes := await fed.files.changes():
                self._want(changes, clock())
        await self._close_routes(clock)
        self.session.draining = tuple(map(self._scope_of, self.configs.local.drains.proxies)) if self.is_shared else ()
        late = [fed for proxy_id, fed in self.all_proxies.items() if fed.view is None and proxy_id not in closed]
        is_early = any(clock() < fed.since + ALL_KNOWN_S and not fed.followed.closed for fed in late)
        if "" not in self.session.unknown or not (is_early or len(late) == len(self.all_proxies)):
            self.session.unknown = tuple(fed.scope for fed in late)

    def _close(self, fed: Fed, now: float) -> None:
        fed.followed.close()
        fed.files.follow({})
        compiled = fed.compiled
        fed.followed.view = None
        fed.view = fed.compiled = fed.held = None
        fed.since = now - AGAIN_S  # so that its watches restart as soon as its token is accepted
        fed.unfit = {}
        self._want(dict.fromkeys(compiled.resources if compiled else ()), now)

    async def _close_routes(self, clock: Callable[[], float]) -> None:
        """Replace some routes with routes that refuse every request.

        This applies to proxies whose token is refused, and to services that a terminating gateway no longer serves. The
        route names are taken from Envoy's subscriptions, because Envoy may have received the routes before the agent
        restarted.
        """
        # A shared Envoy may still have a closed proxy that is no longer assigned to it, as its protocol is unreadable.
        closed = [i for i in self.configs.revocations.closed if self.is_shared or i in self.all_proxies]
        scopes = tuple(map(self._scope_of, closed))
        asked = self.session.routes_asked()
        names = {name for name in asked if name.startswith(scopes)} if scopes else set()
        for fed in self.all_proxies.values():
            if fed.view is not None and fed.view.traffic.kind == TERMINATING:
                ending = f".default.default.{fed.view.snapshot.datacenter}"
                served = tuple(f".{one.inbound.service}{ending}" for one in fed.view.traffic.linked)
                names |= {name for name in asked if not name.endswith(served)}
        names = set(sorted(names)[:CLOSED_ROUTES_MAX])
        before, self._closed_routes = self._closed_routes, names
        self._want(dict.fromkeys((ROUTES, name) for name in before - names), clock())
        if names - before:
            self.session.want(await in_essential_thread(closed_routes, names - before), clock())

    def _scope_of(self, proxy_id: str) -> str:
        """Return the prefix of a proxy's resource names in a shared Envoy, or "" if this Envoy is not shared.

        The prefix is a hash of the proxy ID, long enough that nobody can choose an ID that collides with another.
        """
        return blake2b(proxy_id.encode(), digest_size=10).hexdigest() + "~" if self.is_shared else ""

    def _follow(self, proxy_ids: list[str], now: float) -> None:
        services = self.configs.services
        setting = self.setting()
        token = self.process_token
        for proxy_id in self.all_proxies.keys() - proxy_ids:
            gone = self.all_proxies.pop(proxy_id)
            self.apply_role(proxy_id)
            gone.followed.close()
            gone.files.follow({})
            self._want(dict.fromkeys(gone.compiled.resources if gone.compiled else ()), now)
        for proxy_id in proxy_ids:
            fed = self.all_proxies.get(proxy_id)
            service = services[proxy_id]
            follow = EnvoyMeshGateway if service.row.kind == MESH else EnvoyProxy
            if fed is None:
                followed = follow(self.configs, service, setting, self.wake, token)
                files = FileResources(self.file_watches, self.wake, by_hand=not self.name)
                self.all_proxies[proxy_id] = Fed(self._scope_of(proxy_id), followed, now, files, self.is_sandboxed)
            elif proxy_id not in self.configs.revocations.closed and (
                not fed.followed.is_of(service)
                or fed.followed.has_other_permissions(token)
                or fed.followed.setting != setting
                or (fed.followed.closed and now > fed.since + AGAIN_S)
            ):
                with closing(fed.followed):  # close it last, so that shared watches stay open
                    fed.followed = follow(self.configs, service, setting, self.wake, token)
                    fed.since = now
            self.apply_role(proxy_id)

    def _acknowledge(self) -> None:
        if self.session.has_all(SECRETS):
            refused = [key for key in self.session.refused if key[0] == SECRETS]
            for fed in self.all_proxies.values():
                lacks_mesh_secret = any(key[1].startswith(fed.scope) and key not in fed.files for key in refused)
                if fed.view is not None and not lacks_mesh_secret:
                    fed.held = fed.view.holder
