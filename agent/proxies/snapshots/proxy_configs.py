"""Build each proxy's configuration snapshot (`connect_proxy/snapshot.py`), keep it current, and serve it.

A snapshot is built from watches that the whole host shares: the CA roots, the intentions for the proxy's service, the
queries of `upstreams.py`, and the leaf certificate from `leaf.py`. Any change rebuilds the snapshot without a delay, so
that a new deny intention reaches the proxy at once. A proxy whose token is refused has no snapshot: see
`revocation.py`.
"""

import asyncio
import hashlib
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from msgspec.structs import replace

from rostra.acl.authorizer import DENIED
from rostra.acl.intention import precedence
from rostra.agent.cluster.access.tokens import Tokens
from rostra.agent.cluster.interface import Key, Row
from rostra.agent.definitions.definition import listener_address
from rostra.agent.definitions.proxy_kinds import (
    SIDECAR,
    TAKES_HATCHES,
    extension_without_http,
    protective_extension,
    uses_envoy,
)
from rostra.agent.definitions.proxy_support import ProxySettings
from rostra.agent.proxies.snapshots.host_denies import HostDenies
from rostra.agent.proxies.snapshots.leaf import Leaf as OwnLeaf
from rostra.agent.proxies.snapshots.leaf import Leaves
from rostra.agent.proxies.snapshots.mesh_gateway import BuiltinGateways
from rostra.agent.proxies.snapshots.placement import Placement, Step, bind_key, step_of
from rostra.agent.proxies.snapshots.proxy_commands import ProxyCommands
from rostra.agent.proxies.snapshots.revocation import Revocations
from rostra.agent.proxies.snapshots.site_access import SiteAccess, anchors_of, issuers_of, site_access
from rostra.agent.proxies.snapshots.sites import Sites
from rostra.agent.proxies.snapshots.upstreams import (
    bind_of,
    entries_in,
    resolve,
    upstreams_of,
    whole_in,
    with_defaults,
    within_size_limit,
)
from rostra.agent.proxies.snapshots.watch_set import WatchSet
from rostra.agent.proxies.xds.program import user_ids
from rostra.agent.registration.drains import ListenerPlan
from rostra.agent.registration.local import LocalAgent
from rostra.agent.registration.proxy_choice import service_of, wants_supervision, with_tcp_engine
from rostra.agent.registration.registered import LocalService
from rostra.connect_proxy.host_denies import with_host_denies
from rostra.connect_proxy.hot_restart import JOIN, SHARE
from rostra.connect_proxy.mesh_tls import tls_problems, tls_settings
from rostra.connect_proxy.snapshot import (
    CONNECT_TIMEOUT_MS,
    CONNECT_TIMEOUT_MS_MAX,
    NAME_CHARS_MAX,
    UPSTREAMS_MAX,
    Action,
    Address,
    Leaf,
    NamedPort,
    ProxySnapshot,
    Rule,
    SnapshotError,
    Upstream,
    port_server_name,
)
from rostra.mesh.chain import Options
from rostra.mesh.entries import GLOBAL, MESH_KEY, EntryKey
from rostra.mesh.fields import Json
from rostra.mesh.kinds.telemetry import Policy, policy_of
from rostra.mesh.proxy_config import PAGE, PROXY, TAGS, config_of, usable
from rostra.mesh.support import (
    SIDECARS,
    Proxy,
)
from rostra.mesh.unapplied import (
    OF_OWN_PROXY,
)
from rostra.runtime.network.targets import Targets
from rostra.runtime.observability import conditions
from rostra.runtime.observability import log as _log
from rostra.runtime.observability.tracebacks import describe
from rostra.server.state.engine.rows import IntentionRow, RootRow, read_row
from rostra.server.state.federation.site_trust import SITE_ROOT, fingerprint_of
from rostra.server.state.mesh.authority import Holder
from rostra.server.state.mesh.ca import Roots
from rostra.server.state.mesh.config_entry import ConfigEntries
from rostra.server.state.mesh.intention import IntentionsFor
from rostra.wire.conventions.mesh_rule import DEFAULT_RULE, MeshRule
from rostra.wire.conventions.refused_traffic import REFUSES_SOME, Problem
from rostra.wire.errors import BadRequest, Denied, Internal, NotFound, RostraError, Timeout

if TYPE_CHECKING:
    from rostra.agent.cluster.caching.live import Watches

log = _log.get("agent.proxycfg")


def rule_of(row: Row) -> Rule | None:
    """Convert an intention to a snapshot rule, or return None if its source is too long or not printable.

    No certificate can name such a source. Its rule would make the snapshot invalid, so that one bad intention would
    keep all other intentions from reaching the proxies.
    """
    i = read_row(IntentionRow, row)
    if len(i.source) > NAME_CHARS_MAX or not i.source.isprintable():
        return None
    rank = precedence(i.source, i.destination)
    short_id = i.id[:NAME_CHARS_MAX]
    action = cast(Action, i.action)
    return Rule(i.source, action, rank, short_id, i.destination, i.drain_ms, is_local_deny=i.is_local_deny)


def in_order(rules: Iterable[Rule | None]) -> tuple[Rule, ...]:
    """Sort intention rules by descending precedence, omitting None items. At equal precedence, a deny comes first."""
    return tuple(sorted(filter(None, rules), key=lambda r: (-r.precedence, r.action == "allow", r.source)))


class Served(NamedTuple):
    """A snapshot with the encoding and hash that the HTTP API sends."""

    snapshot: ProxySnapshot
    encoded: bytes
    hash: str
    holder: Holder  # the CA state of a proxy that uses this snapshot
    placement: Placement = {}  # the listener placement that it was built from


def as_given(leaf: OwnLeaf) -> Leaf:
    """Convert a cached leaf to the form that a snapshot holds."""
    return Leaf(leaf.cert_pem, leaf.key_pem, leaf.serial, leaf.valid_after_ms, leaf.valid_before_ms)


class Resolved(NamedTuple):
    """A proxy's settings after config entries are applied. Only Envoy has `traffic`: see `envoy_snapshots.py`."""

    config: dict[str, Any]
    upstreams: list[Upstream]
    has_public: bool = True
    traffic: Any = None
    telemetry: Policy = Policy()
    placement: Placement = {}
    public_handover: str = ""
    #: Why listeners of the built-in proxy are closed, or cannot reach other sites. See `sites.py`.
    problems: tuple[Problem, ...] = ()
    settings: ProxySettings | None = None
    tls: Json = {}  # of the `mesh` entry
    blocked: tuple[str, ...] = ()  # see `Sites`
    #: The public listener has a protective extension that this proxy cannot run, even on draining connections.
    denies_all: bool = False
    #: The addresses of the upstream listeners that have such an extension.
    protected: tuple[Address, ...] = ()
    #: Why new inbound calls fail as a result, or "".
    public_refusal: str = ""


_UNRESOLVED = Resolved({}, [])


def _as_planned(resolved: Resolved, plan: ListenerPlan) -> Resolved:
    """Close and share the built-in proxy's listeners as a drain requires."""
    upstreams = []
    for upstream in resolved.upstreams:
        bind = bind_key(upstream.bind)
        if bind in plan.joined or plan.is_draining:
            upstream = replace(upstream, handover=upstream.handover or (SHARE if plan.is_draining else JOIN))
        if bind not in plan.released:
            upstreams.append(upstream)
    return resolved._replace(upstreams=upstreams, has_public=resolved.has_public and not plan.refuses_inbound)


class _Answers(NamedTuple):
    """The query results that a proxy's snapshot is built from."""

    roots: Mapping[Key, Row]
    rules: tuple[Rule, ...]
    resolved: Resolved
    access: SiteAccess


class FollowedProxy:
    """The snapshot of one proxy, and the watches that keep it current."""

    def __init__(self, owner: ProxyConfigs, service: LocalService) -> None:
        self._owner = owner
        self.row = service.row
        self.token = owner.token_of(service)
        #: Adds the origin of the token to an ACL error.
        self.named = partial(owner.tokens.named, token=self.token, of=service.row.id if service.token else "")
        self.targets = owner.targets
        self._rule = owner.mesh_rule
        self.served: Served | None = None
        self.failure: RostraError | None = None  # why it was closed, unless by a registration change
        self.closed = False
        self.metrics_config: dict[str, Any] = {}  # the Prometheus keys of its config
        self._destination = service_of(self.row)
        self._is_divided = owner.has_envoy and wants_supervision(service)
        self._watched = WatchSet(owner.results, self._changed, token=self.token)
        self._of_entries = WatchSet(owner.results, self._changed, token=self.token)
        self._of_sites = WatchSet(owner.results, self._changed, token=self.token)
        self._access: SiteAccess | None = None
        self._resolved: Resolved | None = None
        self._trust_domain = ""
        self._leave_leaf = owner.leaves.follow(self._destination, self._changed, token=self.token)
        self._woken = asyncio.Event()  # replaced after each change
        self.commands = ProxyCommands(self._wake)
        self.is_due = False
        self._inputs: tuple[_Answers, OwnLeaf] | None = None  # the last complete ones
        self._has_host_changed = False
        owner.all_followed.add(self)
        self._changed()

    def close(self) -> None:
        self.closed = True
        self._owner.all_followed.discard(self)
        self._leave_leaf()
        self._watched.close()
        self._of_entries.close()
        self._of_sites.close()
        self._show({})
        self._wake()

    async def wait(self, known_hash: str | None, deadline: float, last_order: str | None) -> None:
        """Wait until the snapshot's hash differs from `known_hash`, or until `deadline`.

        Also return when there is a command to deliver to the proxy, or when `close` is called.
        """
        while not self.closed and (
            self.served is None or (self.served.hash == known_hash and not self.commands.is_due(last_order))
        ):
            try:
                async with asyncio.timeout_at(deadline):
                    await self._woken.wait()
            except TimeoutError:
                return

    def placement_changed(self) -> None:
        self._of_entries.is_stale = True
        self._changed()

    def host_changed(self) -> None:
        self._has_host_changed = True
        self._changed()

    def leaf(self) -> OwnLeaf | None:
        return self._owner.leaves.current(self._destination, token=self.token)

    @property
    def resolved(self) -> Resolved:
        """The proxy's last complete settings. They are empty until the config entries have arrived."""
        return self._resolved or _UNRESOLVED

    @property
    def stale_hosts(self) -> set[str]:
        """The addresses of the upstreams' instances to which `CloseStaleConnections` applies."""
        return {one.address for upstream in self.resolved.upstreams for one in upstream.stale}

    def is_of(self, service: LocalService | None) -> bool:
        """Return whether this object is still valid for `service`.

        It is valid while the registration, its token and the networks that the proxy may connect to are unchanged.
        """
        if service is None:
            return False
        current = service.row, self._owner.token_of(service), self._owner.targets, self._owner.mesh_rule
        return current == (self.row, self.token, self.targets, self._rule)

    def _fail(self, error: RostraError) -> None:
        self._owner.failed(self, error)

    def _wake(self) -> None:
        self._woken.set()
        self._woken = asyncio.Event()

    def _changed(self) -> None:
        """Schedule a rebuild: at most one per iteration of the event loop."""
        if not self.is_due and not self.closed:
            self.is_due = True
            asyncio.get_running_loop().call_soon(self._build)

    def _build(self) -> None:
        self.is_due = False
        if self.closed:
            return
        try:
            served = self._make() if self._update_inputs() or self._has_host_changed else None
            self._has_host_changed = False
        except RostraError as error:
            self._fail(self.named(error))
        except ValueError as error:  # includes SnapshotError
            self._fail(BadRequest(f"no snapshot can be made for {self.row.id}: {error}"))
        except Exception as error:
            conditions.report_defect(f"snapshot of {self.row.id}", error)
            self._fail(Internal(describe(error)))
        else:
            if served is not None and (self.served is None or served.hash != self.served.hash):
                self.served = served
                self._wake()
            elif served is not None and self.served is not None:
                self.served = self.served._replace(placement=served.placement)
            config = self.resolved.config
            given = {key: config[key] for key in (PAGE, TAGS) if key in config}
            self._show(usable(PROXY, given) if given else {})

    def _show(self, metrics_config: dict[str, Any]) -> None:
        if metrics_config != self.metrics_config:
            self.metrics_config = metrics_config
            (self._owner.with_page.add if metrics_config else self._owner.with_page.discard)(self)
            for tell in self._owner.on_page:
                tell()

    def _ask(self) -> _Answers | None:
        """Return the query results that the snapshot is built from, or None if a result is missing.

        While upstream queries are pending, the previous endpoints are reused, so that a new deny intention reaches the
        proxy without delay.
        """
        watched = self._watched
        query = IntentionsFor(self._destination)
        own = watched.gather(lambda: (watched.rows(Roots()), watched.each(query, rule_of)))
        if own is None or "" not in own[0]:
            return None
        trust_domain = own[0][""][0]
        if self._of_entries.is_stale or trust_domain != self._trust_domain:
            self._trust_domain = trust_domain
            self._resolved = self._of_entries.gather(lambda: self._resolve(trust_domain)) or self._resolved
        # Until the queries that a first link adds have results, local intentions still have to reach the proxy.
        self._access = self._of_sites.gather(lambda: site_access(self._of_sites, self._destination)) or self._access
        return _Answers(*own, self._resolved, self._access) if self._resolved and self._access else None

    def _resolve(self, trust_domain: str) -> Resolved:
        """Apply config entries to the registration, and resolve its upstreams.

        This starts more watches when a result refers to another service, such as a failover target.
        """
        # An upstream meant for Envoy counts here, too. Refuse it before opening a watch per upstream.
        if not self._is_divided and (count := len(upstreams_of(self.row.proxy or {}))) > UPSTREAMS_MAX:
            raise SnapshotError(f"Upstreams has {count} entries; the limit is {UPSTREAMS_MAX}")
        proxy = self._owner.with_agent_settings(with_defaults(self.row.proxy or {}, self._of_entries))
        entries: dict[EntryKey, Json] = {}
        for key in (GLOBAL, *((kind, self._destination) for kind in OF_OWN_PROXY)):
            entries |= entries_in(self._of_entries.rows_if_any(ConfigEntries(*key)))
        settings = ProxySettings(self.row, proxy, entries, SIDECARS if self._is_divided else Proxy.BUILTIN)
        here = Options(self._owner.datacenter, trust_domain, self._owner.datacenter)
        placement = self._owner.placement_of(self.row.id)
        sites = Sites(self._of_entries, here, self._destination)
        resolved = []
        public, public_refusal = self._builtin_step(placement, proxy, proxy)
        refusals = [(public, public_refusal)]
        for given in upstreams_of(proxy):
            step, refusal = self._builtin_step(placement, proxy, given)
            refusals.append((step, refusal))
            if step.builtin_listens and (upstream := resolve(given, self._of_entries, here, sites, self._rule)):
                if refusal:
                    upstream = replace(upstream, endpoints=(), priorities=(), problem=refusal)
                resolved.append(replace(upstream, handover=step.order) if step.order else upstream)
        config = config_of(proxy) | usable(PROXY, proxy.get("config"))
        resolved = within_size_limit(resolved)
        whole = Resolved(config, resolved, public.builtin_listens, None, self._telemetry(), placement, public.order)
        tls = entries_in(self._of_entries.rows_if_any(ConfigEntries(*MESH_KEY))).get(MESH_KEY, {}).get("TLS", {})
        warnings = (*sites.problems, *(tls_problems(tls) if resolved or public.builtin_listens else ()))
        # In the step RELEASED, new connections already go to Envoy, so callers do not notice the refusal.
        reported = {refusal for step, refusal in refusals if refusal and step is not Step.RELEASED}
        protected = (bind_of(one) for one in upstreams_of(proxy) if protective_extension(proxy, one))
        return whole._replace(
            protected=tuple(filter(None, protected))[:UPSTREAMS_MAX],
            problems=(*(Problem(text, REFUSES_SOME) for text in sorted(reported)), *map(Problem, warnings)),
            settings=settings,
            tls=tls,
            blocked=tuple(sites.blocked),
            denies_all=bool(protective_extension(proxy, proxy)),
            public_refusal=public_refusal if public_refusal in reported else "",
        )

    def _builtin_step(self, placement: Placement, proxy: Json, listener: Json) -> tuple[Step, str]:
        """Return a listener's handover step, and why the built-in proxy must not relay its traffic, or "".

        During a handover, such a listener stays open. If it closed early, its connections would get no drain timeout.
        """
        step = step_of(placement, proxy, listener) if self._is_divided else Step.BUILTIN
        extension = protective_extension(proxy, listener)
        which = "the public listener" if listener is proxy else f"the listener for {listener['destination_name']}"
        if extension and not (self._is_divided and uses_envoy(proxy, listener)):
            advice = ', so remove engine = "builtin"' if config_of(proxy).get("engine") == "builtin" else ""
            if of_http := extension_without_http(proxy, listener):
                return Step.ENVOY, f'{which} is closed: its {of_http} needs Protocol = "http"'
            return Step.ENVOY, f"{which} is closed: its {extension} needs Envoy{advice}"
        if extension and step.builtin_listens:
            return step, f"{which} refuses all calls until Envoy takes it over: its {extension} needs Envoy"
        return step, ""

    def _telemetry(self) -> Policy:
        rows = self._of_entries.rows_if_any
        return policy_of(self._destination, lambda key: next(iter(entries_in(rows(ConfigEntries(*key))).values()), {}))

    def _update_inputs(self) -> bool:
        """Gather the inputs of `_make`. Return False while a query result, the CA or the leaf certificate is missing.

        The arrival of the missing part triggers another build.
        """
        answers = self._ask()
        leaf = self.leaf()
        if answers is None or leaf is None:
            return False
        self._inputs = answers, leaf
        return True

    def _make(self) -> Served | None:
        """Build the snapshot from the last complete inputs, so that a host deny never waits for a server."""
        if self._inputs is None:
            return None
        answers, leaf = self._inputs
        answers = answers._replace(resolved=_as_planned(answers.resolved, self._owner.plan_of(self.row.id)))
        snapshot = with_host_denies(self._snapshot(answers, leaf), self._owner.host_denies.current)
        encoded = snapshot.to_json()
        digest = hashlib.blake2b(encoded, digest_size=8).hexdigest()
        return Served(snapshot, encoded, digest, self._holder(answers, leaf), answers.resolved.placement)

    def _holder(self, answers: _Answers, leaf: OwnLeaf) -> Holder:
        of_sites = [SITE_ROOT + fingerprint_of(root) for site in answers.access.sites for root in site.roots]
        return Holder(self.row.id, (*sorted(str(key) for key in answers.roots if key), *of_sites), leaf.root_id)

    def _snapshot(self, answers: _Answers, leaf: OwnLeaf) -> ProxySnapshot:
        owner = self._owner
        row = self.row
        merged = answers.resolved.config
        proxy = row.proxy or {}
        config = config_of(proxy)
        named_ports = proxy.get("local_service_ports", ()) if row.kind == SIDECAR else ()
        trust_domain = answers.roots[""][0]
        roots = [read_row(RootRow, root) for key, root in sorted(answers.roots.items()) if key != ""]
        address = listener_address(row._replace(proxy={"config": merged}), owner.bind_address)
        local_ms = whole_in(merged, "local_connect_timeout_ms", most=CONNECT_TIMEOUT_MS_MAX)
        denies_all = answers.resolved.denies_all
        shares_port = any(step.order for step in answers.resolved.placement.values())
        shares_port |= any(upstream.handover for upstream in answers.resolved.upstreams)
        return ProxySnapshot(
            proxy_id=row.id,
            service=self._destination,
            trust_domain=trust_domain,
            datacenter=owner.datacenter,
            leaf=as_given(leaf),
            roots=tuple(root.cert_pem for root in sorted(roots, key=lambda r: not r.active)),
            public=Address(address, int(config.get("bind_port") or row.port)) if answers.resolved.has_public else None,
            local=Address(
                proxy.get("local_service_address") or "127.0.0.1",
                int(proxy.get("local_service_port") or 0),
                proxy.get("local_service_socket_path", ""),
            ),
            ports=tuple(NamedPort(port_server_name(one["name"]), one["port"]) for one in named_ports),
            default_allow=owner.default_allow and not denies_all,
            denial_cause="an extension needs Envoy" if denies_all else "",
            intentions=() if denies_all else in_order(answers.rules),
            upstreams=tuple(answers.resolved.upstreams),
            targets=self.targets.networks,
            node=row.node,
            inbound_connections_max=whole_in(merged, "max_inbound_connections"),
            local_connect_timeout_ms=local_ms or CONNECT_TIMEOUT_MS,
            requires_sni=merged.get("require_sni") in (True, "true"),
            counts_flows=owner.counts_flows,
            records_ppm=max(round(part["Sampling"] * 10_000) if part else -1 for part in answers.resolved.telemetry),
            public_handover=answers.resolved.public_handover,
            envoy_user_id=user_ids()[0] if shares_port else 0,
            sites=answers.access.sites,
            site_anchors=anchors_of(issuers_of(roots), answers.access.sites),
            peer_intentions=() if denies_all else answers.access.rules,
            exported_to=answers.access.exported_to,
            blocked=answers.resolved.blocked,
            protected=answers.resolved.protected,
            incoming_tls=tls_settings(answers.resolved.tls, "Incoming"),
            outgoing_tls=tls_settings(answers.resolved.tls, "Outgoing"),
        )


@dataclass(eq=False, repr=False)
class ProxyConfigs:
    """The snapshots of this agent's proxies. A proxy's watches start at the first request for its snapshot."""

    local: LocalAgent
    leaves: Leaves
    results: Watches
    datacenter: str
    bind_address: str
    default_allow: bool = True
    tokens: Tokens = field(default_factory=Tokens)
    has_envoy: bool = False
    counts_flows: bool = False
    tcp_engine: str = "builtin"
    takes_hatches: bool = False
    replaces_forwarded: bool = False
    mesh_rule: MeshRule = DEFAULT_RULE
    on_page: list[Callable[[], None]] = field(default_factory=list)
    with_page: set[FollowedProxy] = field(default_factory=set)  # the proxies whose `metrics_config` is not empty
    #: Which proxy has each listener of a supervised sidecar. `envoy/instances.py` sets it.
    placement_of: Callable[[str], Placement] = field(default=lambda proxy_id: {})
    all_followed: set[FollowedProxy] = field(default_factory=set)  # including those of Envoy
    #: The IDs of the proxies that accept no new calls: see `proxies/maintenance.py`.
    paused: frozenset[str] = frozenset()
    _proxies: dict[str, FollowedProxy] = field(default_factory=dict)
    _used: dict[str, tuple[str, Placement]] = field(default_factory=dict)  # by proxy: its acknowledged snapshot
    _sent: dict[str, deque[tuple[str, Holder, Placement]]] = field(default_factory=dict)  # by proxy: last few sent
    _held: dict[str, Holder] = field(default_factory=dict)
    _remover: Callable[[], None] | None = None
    _stopped: bool = False

    def __post_init__(self) -> None:
        self.revocations = Revocations(self.local, self.tokens, self.leaves.watches)
        self.gateways = BuiltinGateways(self)
        self.host_denies = HostDenies(self.host_changed)

    async def start(self) -> None:
        self._remover = self.local.on_change(lambda: self._compare(self.local.last_change.proxies))
        self.tokens.on_change.append(lambda: self._compare(list(self.local.with_draining)))
        self.revocations.on_change.append(self._end_closed)
        self.leaves.results.on_broken_watch = self.revocations.watch_broke
        self.revocations.compare_all()

    async def stop(self) -> None:
        self._stopped = True
        self.gateways.stop()
        if self._remover is not None:
            self._remover()
        for proxy in self._proxies.values():
            proxy.close()
        self._proxies.clear()

    @property
    def targets(self) -> Targets:
        return self.local.targets

    @property
    def services(self) -> Mapping[str, LocalService]:
        return self.local.with_draining

    def divide(self, has_envoy: bool) -> None:
        """Record whether this host has a usable Envoy.

        With Envoy, the built-in proxy's snapshots omit the listeners that Envoy serves: see
        `registration/proxy_choice.py`.
        """
        if has_envoy != self.has_envoy:
            self.has_envoy = has_envoy
            for proxy_id in list(self._proxies):
                self._end(proxy_id)

    def host_changed(self) -> None:
        """Apply a change of `host_denies`, `paused` or `default_allow` to all proxies."""
        for proxy in self.all_followed:
            proxy.host_changed()

    def use_default(self, allows: bool) -> None:
        """Apply the default for connections that match no intention to all proxies."""
        if allows != self.default_allow:
            self.default_allow = allows
            self.host_changed()

    def use_rule(self, rule: MeshRule) -> None:
        """Apply a reloaded `consul_api` to the endpoints of all proxies."""
        if rule != self.mesh_rule:
            self.mesh_rule = rule
            self.local.reconfigure_proxies()

    def with_agent_settings(self, proxy: Json) -> Json:
        """Add to a merged `proxy` block the agent's settings that decide which listeners Envoy serves."""
        return with_tcp_engine(proxy, self.tcp_engine) | {TAKES_HATCHES: self.takes_hatches}

    def token_of(self, proxy: LocalService) -> str:
        return self.tokens.of_service(proxy.token, from_file=bool(proxy.from_file))

    async def wait(
        self, proxy_id: str, known_hash: str | None = None, timeout_s: float = 10.0, last_order: str | None = None
    ) -> Served:
        """Return the proxy's snapshot once its hash differs from `known_hash`, or after `timeout_s`.

        Also return early if there is a command to deliver to the proxy. Raises NotFound, BadRequest or Timeout, or the
        error of a failed query or a failed request for the leaf certificate.
        """
        deadline = asyncio.get_running_loop().time() + timeout_s
        while True:
            proxy = self._of(proxy_id)
            if proxy.served is None:  # report why there is no leaf, rather than time out
                try:
                    await self.leaves.get(str((proxy.row.proxy or {})["destination_service_name"]), token=proxy.token)
                except RostraError as error:
                    raise proxy.named(error) from None
            await proxy.wait(known_hash, deadline, last_order)
            if proxy.failure is not None:
                raise proxy.failure.detached()
            if proxy.closed:
                continue  # re-registered meanwhile, or deregistered: then `_of` raises
            if proxy.served is None:
                raise Timeout(f"the configuration of {proxy_id} is not complete yet")
            served = proxy.served
            self._sent.setdefault(proxy_id, deque(maxlen=8)).append((served.hash, served.holder, served.placement))
            return served

    def acknowledge(self, proxy_id: str, used_hash: str) -> None:
        """Record which snapshot a proxy says it uses."""
        for sent_hash, holder, placement in self._sent.get(proxy_id, ()):
            if sent_hash == used_hash:
                self._held[proxy_id] = holder
                self._used[proxy_id] = (used_hash, placement)

    def plan_of(self, proxy_id: str) -> ListenerPlan:
        plan = self.local.drains.plan_of(proxy_id)
        return plan._replace(refuses_inbound=True) if proxy_id in self.paused else plan

    def has_process(self, proxy_id: str) -> bool:
        """Return whether a built-in proxy has acknowledged a snapshot, and its watches still run."""
        return proxy_id in self._used and proxy_id in self._proxies

    def is_current(self, proxy_id: str) -> bool:
        """Return whether a proxy that `has_process` has acknowledged its latest snapshot."""
        proxy = self._proxies[proxy_id]
        return not proxy.is_due and proxy.served is not None and proxy.served.hash == self._used[proxy_id][0]

    def uses_placement(self, proxy_id: str) -> bool:
        """Return whether the built-in proxy has acknowledged a snapshot with the current handover step of every
        listener.
        """
        proxy = self._proxies.get(proxy_id)
        used_hash, placement = self._used.get(proxy_id, ("", {}))
        if proxy is not None and proxy.served is not None and proxy.served.hash == used_hash:
            placement = proxy.served.placement  # not every step changes the snapshot
        return placement == self.placement_of(proxy_id)

    def held_by(self, proxy_id: str) -> Holder | None:
        """Return the CA roots and the leaf's issuer that the proxy last acknowledged.

        Return None if no process has received the proxy's snapshot.
        """
        if (proxy := self._proxies.get(proxy_id)) and proxy.leaf() is None:
            return Holder(proxy_id)
        return self._held.get(proxy_id, Holder(proxy_id) if proxy_id in self._sent else None)

    def followed(self, proxy_id: str) -> FollowedProxy | None:
        return self._proxies.get(proxy_id)

    def metrics_addresses(self) -> dict[str, str]:
        return {
            one.row.id: one.metrics_config.get(PAGE, "") for one in self.with_page if self.followed(one.row.id) is one
        }

    def commands(self, proxy_id: str) -> ProxyCommands | None:
        """Return the proxy's command queue, or None if no process has requested its snapshot."""
        proxy = self._proxies.get(proxy_id) or self.gateways.by_id.get(proxy_id)
        return proxy.commands if proxy is not None else None

    def telemetry_of(self, proxy_id: str) -> tuple[str, Policy]:
        """Return the proxy's service and telemetry policy. Raises KeyError if nobody has requested its snapshot."""
        proxy = self._proxies[proxy_id]
        return service_of(proxy.row), proxy.resolved.telemetry

    def snapshot_of(self, proxy_id: str) -> ProxySnapshot | None:
        """Return the built-in proxy's latest snapshot, or None if it has none."""
        proxy = self._proxies.get(proxy_id)
        return proxy.served.snapshot if proxy is not None and proxy.served is not None else None

    def failed(self, proxy: FollowedProxy, error: RostraError) -> None:
        """Pass `error` to the requests that wait for the proxy, and end its watches. The next request restarts them."""
        log.warn("cannot build the proxy's configuration", proxy=proxy.row.id, error=error.message)
        proxy.failure = error.detached()
        self._end(proxy.row.id)

    def _of(self, proxy_id: str) -> FollowedProxy:
        if self._stopped:  # a waiting proxy gets this error, keeps its snapshot and retries
            raise Timeout("this agent is stopping")
        service = self.local.with_draining.get(proxy_id)
        if service is None:
            raise NotFound(f"unknown service ID: {proxy_id}")
        if service.row.kind != "connect-proxy":
            raise BadRequest(f"{proxy_id} is not a connect-proxy")
        if problem := self.revocations.closed.get(proxy_id):
            raise Denied(f"{DENIED}: {proxy_id} is {problem}")
        proxy = self._proxies.get(proxy_id)
        if proxy is None:
            proxy = self._proxies[proxy_id] = FollowedProxy(self, service)
        return proxy

    def _compare(self, proxy_ids: Iterable[str]) -> None:
        """End the watches of each of `proxy_ids` that was deregistered, or whose registration has changed."""
        for proxy_id in proxy_ids:
            self.revocations.compare(proxy_id)
            self.gateways.compare(proxy_id)
            service = self.local.with_draining.get(proxy_id)
            if service is None:
                self._sent.pop(proxy_id, None)
                self._held.pop(proxy_id, None)
                self._used.pop(proxy_id, None)
            if (proxy := self._proxies.get(proxy_id)) is not None and not proxy.is_of(service):
                self._end(proxy_id)

    def _end_closed(self) -> None:
        for proxy_id in self.revocations.closed:
            self._end(proxy_id)
            self.gateways.end(proxy_id)

    def _end(self, proxy_id: str) -> None:
        proxy = self._proxies.pop(proxy_id, None)
        if proxy is not None:
            proxy.close()
