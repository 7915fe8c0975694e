"""Keep the input of the xDS compiler current: a proxy's snapshot and traffic configuration (`xds/traffic.py`).

`EnvoyProxy` extends `FollowedProxy` of `proxy_configs.py` with the watches that only Envoy needs: whole discovery
chains, config entries, and the services behind a gateway. The inbound and the outbound configuration are computed
separately, so that a new deny intention reaches Envoy even while the queries for an upstream are pending.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from rostra.acl.host_deny import HostDeny, overruled
from rostra.acl.intention import decide
from rostra.acl.permission import HttpIntention
from rostra.agent.checks.spec import CheckSpec
from rostra.agent.cluster.access.authorizers import Known
from rostra.agent.cluster.interface import Row
from rostra.agent.definitions.definition import SIDECAR_SUFFIX, listener_address
from rostra.agent.definitions.proxy_kinds import SIDECAR, uses_envoy
from rostra.agent.definitions.proxy_support import HATCH_IS_OFF, ProxySettings
from rostra.agent.proxies.snapshots import envoy_endpoints
from rostra.agent.proxies.snapshots.destinations import (
    destinations_in,
    linked_destinations,
    upstreams_by_address,
    with_address_subset,
)
from rostra.agent.proxies.snapshots.gateway_binds import binds_of
from rostra.agent.proxies.snapshots.placement import Step, step_of
from rostra.agent.proxies.snapshots.proxy_configs import FollowedProxy, ProxyConfigs, Resolved, Served, as_given
from rostra.agent.proxies.snapshots.site_access import site_access
from rostra.agent.proxies.snapshots.sites import Sites
from rostra.agent.proxies.snapshots.upstreams import (
    Source,
    bind_of,
    entries_in,
    entry_finder,
    options_of,
    source_of,
    upstreams_of,
    variant_of,
    whole_in,
    with_defaults,
)
from rostra.agent.proxies.snapshots.watch_set import WatchSet
from rostra.agent.proxies.xds.traffic import Inbound, Linked, Outbound, Setting, Traffic
from rostra.agent.registration.bounds import ports_of
from rostra.agent.registration.proxy_choice import settings_of
from rostra.agent.registration.registered import LocalService
from rostra.agent.views.virtual_ips import VirtualIps
from rostra.connect_proxy.snapshot import UPSTREAMS_MAX, Address, ProxySnapshot
from rostra.mesh import gateways, proxy_config
from rostra.mesh.authorizers import recursion_of
from rostra.mesh.chain import Options, protocol_of
from rostra.mesh.entries import GLOBAL
from rostra.mesh.fields import Json, Table, snake
from rostra.mesh.kinds.parts import LIMITS, can_be_service
from rostra.mesh.support import (
    ENVOY_SIDECARS,
    SIDECARS,
)
from rostra.mesh.virtual import OUTBOUND_PORT
from rostra.server.state.discovery.catalog import BARE_SERVICE_NAMES
from rostra.server.state.engine.rows import IntentionRow, read_row
from rostra.server.state.mesh.authority import Holder
from rostra.server.state.mesh.config_entry import ConfigEntries, ProxyEntries
from rostra.server.state.mesh.intention import Intentions, IntentionsFor
from rostra.wire.conventions.refused_traffic import REFUSES_SOME, Problem
from rostra.wire.errors import BadRequest, RostraError
from rostra.wire.values.address import is_address
from rostra.wire.values.durations import MILLISECOND

_LOOPBACK_OF = {"0.0.0.0": "127.0.0.1", "::": "::1"}


class View(NamedTuple):
    """The input of the xDS compiler for one proxy. `holder` identifies the CA roots and the leaf's issuer in
    `snapshot`.
    """

    snapshot: ProxySnapshot
    traffic: Traffic
    holder: Holder


def _intention(row: Row) -> HttpIntention:
    one = read_row(IntentionRow, row)
    return HttpIntention(
        one.source, one.destination, one.action, one.permissions, one.jwt, "", one.is_local_deny, one.drain_ms
    )


def _with_host_denies(inbound: Inbound, denies: tuple[HostDeny, ...]) -> Inbound:
    deny_of = partial(HttpIntention, destination=inbound.service, action="deny", is_local_deny=True)
    return inbound._replace(intentions=overruled(inbound.intentions, denies, inbound.service, deny_of))


@dataclass(eq=False)
class _Instances:
    """The endpoints of one upstream's discovery chain.

    Endpoints change far more often than other configuration. They have their own watches, so that a change of endpoints
    rebuilds nothing else.
    """

    watched: WatchSet
    made_of: tuple[Json, Json] | None = None
    found: envoy_endpoints.ChainEndpoints | None = None


class EnvoyProxy(FollowedProxy):
    """The watches that keep the configuration of one Envoy proxy current.

    `view` holds that configuration, and `failure` the error if it cannot be built. `changed` is called when either is
    set.

    `process_token` has the permissions of the token that an Envoy started by hand presented. A terminating gateway gets
    the private key of a service only if both that token and the token of the gateway's registration permit it.
    """

    def __init__(
        self,
        owner: ProxyConfigs,
        service: LocalService,
        setting: Setting,
        changed: Callable[[], None],
        process_token: Known | None = None,
    ) -> None:
        super().__init__(owner, service)
        self._process_token = process_token
        self.setting = setting
        self._tell = changed
        self.view: View | None = None
        self._of_own = WatchSet(owner.results, self._changed, token=self.token)
        self._own = Inbound(self._destination, {}, (), {})
        self._problems: list[Problem] = []
        self._chains: dict[tuple[str, str, Options], tuple[Source, Json]] = {}
        self._linked: dict[str, Callable[[], None]] = {}  # by service: stops following its leaf
        self._instances: dict[tuple[str, Address | None], _Instances] = {}
        self._whole: Traffic | None = None
        self._hosts: list[str] | None = None
        self._checks: list[CheckSpec] = []  # the service's checks, while they are exposed
        self._unfollow_checks: Callable[[], None] | None = None
        self._token_state = owner.leaves.watches.state(self.token)

    def close(self) -> None:
        super().close()
        self._of_own.close()
        self._stop_exposing()
        self._follow_leaves(())
        self._follow_instances(())

    def has_other_permissions(self, process_token: Known | None) -> bool:
        """Return whether a terminating gateway's permissions have changed since this object was created.

        Two tokens are compared: the token of the gateway's registration, and `process_token`, which its Envoy
        presented. Return False for any other kind of proxy.
        """
        now = self._owner.leaves.watches.state(self.token), process_token
        return self.row.kind == gateways.TERMINATING and now != (self._token_state, self._process_token)

    def why_not_yet(self) -> str:
        """Return the reason why the proxy has no configuration yet."""
        of_leaf = self._owner.leaves.failure(self._destination, token=self.token)
        error = self.failure or (of_leaf and self.named(of_leaf))
        return error.message if error else "it waits for the servers"

    def _fail(self, error: RostraError) -> None:
        self.failure = error
        self.close()
        self._tell()

    def _update_inputs(self) -> bool:
        own = self._of_own.gather(lambda: self._inbound(self._destination, self._of_own))
        if own is None:
            return False
        self._of_entries.is_stale |= own.entries != self._own.entries or bool(self._linked)
        self._of_entries.is_stale |= own.recursion != self._own.recursion
        self._own = own
        answers = self._ask()
        leaf = self.leaf()
        if answers is None or leaf is None:
            return False
        traffic = self._whole = self._with_endpoints(answers.resolved.traffic) or self._whole
        if traffic is None:
            return False
        if traffic.kind == SIDECAR:  # a gateway's entries name its upstreams, so both must change together
            traffic = traffic._replace(own=own._replace(config=traffic.own.config))
        traffic = traffic._replace(telemetry=answers.resolved.telemetry)
        self._inputs = answers._replace(resolved=answers.resolved._replace(traffic=traffic)), leaf
        return True

    def _make(self) -> Served | None:
        if self._inputs is None:
            return None
        answers, leaf = self._inputs
        traffic: Traffic = answers.resolved.traffic
        if denies := self._owner.host_denies.current:
            linked = tuple(one._replace(inbound=_with_host_denies(one.inbound, denies)) for one in traffic.linked)
            traffic = traffic._replace(own=_with_host_denies(traffic.own, denies), linked=linked)
        plan = self._owner.plan_of(self.row.id)
        traffic = traffic._replace(refuses_inbound=plan.refuses_inbound, released=plan.released)
        snapshot = self._snapshot(answers, leaf)
        if plan.lost_application:
            snapshot = replace(snapshot, local=Address("127.0.0.1", 0))
        view = View(snapshot, traffic, self._holder(answers, leaf))
        if view != self.view:
            self.view = view
            self._tell()
        return None

    def _inbound(self, service: str, watched: WatchSet) -> Inbound:
        access = site_access(watched, service)
        intentions = watched.each(IntentionsFor(service), _intention) + access.intentions
        asked = [jwt for one in intentions for jwt in (one.jwt, *(p.get("JWT") for p in one.permissions)) if jwt]
        providers = sorted({provider["Name"].lower() for jwt in asked for provider in jwt["Providers"]})
        entries = entries_in(watched.rows(ProxyEntries(service, tuple(providers))))
        config = {"protocol": protocol_of(service, entries.get)[0]}
        defaults = entries.get(("service-defaults", service.lower()), {})
        config |= snake(
            {name: defaults[name] for name in ("MaxInboundConnections", "MaxRequestHeadersKB") if name in defaults}
        )
        found = Inbound(service, config, intentions, entries, access.sites, access.exported_to)
        if self.row.kind != SIDECAR or not found.extensions(SIDECAR):
            return found
        find = entry_finder(watched)
        return found._replace(recursion=recursion_of(service, lambda key: entries.get(key) or find(key)))

    def _resolve(self, trust_domain: str) -> Resolved:
        self._problems = []
        kind = self.row.kind
        here = Options(self._owner.datacenter, trust_domain, self._owner.datacenter)
        proxy = with_defaults(settings_of(self.row), self._of_entries)
        sites = Sites(self._of_entries, here, self._destination)
        config = self._usable(proxy_config.PROXY, proxy)
        traffic = Traffic(kind, self._own._replace(config=config), has_pages=not self.setting.is_started_by_hand)
        if kind == SIDECAR:
            proxy = self._owner.with_agent_settings(proxy)
            traffic = self._of_sidecar(traffic, proxy, here, sites)
        elif kind == gateways.TERMINATING:
            traffic = traffic._replace(binds=self._binds(config), linked=tuple(self._of_terminating(config)))
        else:
            gateway = (self.row.proxy or {}).get("mesh_gateway")
            upstreams = (one | {"mesh_gateway": gateway} for one in self._of_ingress())
            traffic = traffic._replace(binds=self._binds(config), outbound=self._outbound(upstreams, here, sites))
        if kind != SIDECAR and not self._own.entry(kind):
            self._warn(f"it leads nowhere: write the entry {kind}/{self.row.name}")
        traffic = traffic._replace(
            problems=(*self._problems, *map(Problem, sites.problems)),
            setting=self.setting,
            replaces_forwarded=self._owner.replaces_forwarded,
            may_run_scripts=self.setting.takes_hatches and self._owner.takes_hatches,
        )
        linked = {one.inbound.service: one.inbound.entries for one in traffic.linked}
        engines = ENVOY_SIDECARS if self.setting.is_started_by_hand else SIDECARS
        settings = ProxySettings(self.row, proxy, self._own.entries, engines, linked)
        return Resolved(config, [], True, traffic, self._telemetry(), settings=settings, blocked=tuple(sites.blocked))

    def _usable(self, table: Table, holder: Json) -> Json:
        config = proxy_config.usable(table, holder.get("config"))
        for key in [] if self.setting.takes_hatches else list(filter(proxy_config.is_escape_hatch, config)):
            if not self._owner.takes_hatches:  # otherwise the sidecar is moving to its own Envoy
                self._warn(HATCH_IS_OFF.format(key))
            del config[key]
        return config

    # -- sidecars -------------------------------------------------------------------------------------------------

    def _of_sidecar(self, traffic: Traffic, proxy: Json, here: Options, sites: Sites) -> Traffic:
        placement = self._owner.placement_of(self.row.id)

        def step(listener: Json) -> Step:
            return Step.ENVOY if self.setting.is_started_by_hand else step_of(placement, proxy, listener)

        def is_leaving(listener: Json) -> bool:
            return not self.setting.is_started_by_hand and not uses_envoy(proxy, listener)

        # A listener that moves to the built-in proxy keeps its protocol and chain. With new ones, Envoy's open
        # connections would be left with routes that are no longer updated, and so with outdated intentions.
        previous: Traffic = self._resolved.traffic if self._resolved else traffic
        chains = {one.bind or one.drained: one for one in previous.outbound}
        if is_leaving(proxy) and step(proxy).envoy_serves and previous.has_public:
            protocol = {"protocol": previous.own.protocol}
            traffic = traffic._replace(own=traffic.own._replace(config=traffic.own.config | protocol))
        upstreams = []
        kept = []
        for one in (one for one in upstreams_of(proxy) if step(one).envoy_serves):
            bind = bind_of(one)
            if is_leaving(one) and bind in chains and chains[bind].name.lower() == one["destination_name"].lower():
                kept.append(chains[bind]._replace(bind=bind, drained=None))
            else:
                upstreams.append(one)
        new = {bind_of(one) for one in upstreams_of(proxy) if step(one).is_new_to_envoy}
        drained = {bind_of(one) for one in upstreams_of(proxy) if not step(one).envoy_listens}
        if proxy.get("mode") == "transparent":
            port = whole_in(proxy.get("transparent_proxy"), "outbound_listener_port", most=65535) or OUTBOUND_PORT
            traffic = traffic._replace(redirected=tuple(Address(host, port) for host in self.setting.loopbacks))
            plain = [one for one in upstreams if not variant_of(one)]
            upstreams = [*self._with_virtual(proxy, plain), *filter(variant_of, upstreams)]
        return traffic._replace(
            outbound=tuple(
                one._replace(bind=None, drained=one.bind)
                if one.bind and one.bind in drained
                else one._replace(is_new=one.bind in new)
                for one in (*self._outbound(upstreams, here, sites), *kept)
            ),
            exposed=(*self._exposed(proxy), *self._exposed_checks(proxy)),
            has_public=step(proxy).envoy_serves,
            drains_public=step(proxy).envoy_serves and not step(proxy).envoy_listens,
        )

    def _exposed(self, proxy: Json) -> Iterator[Json]:
        """Yield the valid paths of the proxy's `Expose` setting, and record a problem for each invalid path.

        A path from a config entry may lead only to the service's own port. Unless Envoy was started by hand, no path
        may listen on a port that a service of this host uses.
        """
        is_registered = bool((self.row.proxy or {}).get("expose", {}).get("paths"))
        for path in proxy.get("expose", {}).get("paths", ()):
            port = path.get("listener_port")
            taken = (used for one in self._owner.local.services.values() for _, used in ports_of(one.row))
            if not port or "path" not in path:
                self._warn("an exposed path needs a Path and a ListenerPort")
            elif not is_registered and path.get("local_path_port") not in (None, proxy.get("local_service_port")):
                self._warn(f"{path['path']} is not exposed: only a registration may name another local port")
            elif not self.setting.is_started_by_hand and port in taken:
                self._warn(f"{path['path']} is not exposed: a service of this host has the port {port}")
            else:
                yield path

    def _exposed_checks(self, proxy: Json) -> list[Json]:
        """Return the paths for `Expose.Checks`. Only this host may request them."""
        local = self._owner.local
        if not proxy.get("expose", {}).get("checks"):
            self._stop_exposing()
            return []
        self._unfollow_checks = self._unfollow_checks or local.on_change(self._checks_changed)
        self._checks = self._checks_of_service()
        bound = listener_address(self.row._replace(proxy=proxy), self._owner.bind_address)
        host = self.row.address or _LOOPBACK_OF[bound] if bound in _LOOPBACK_OF else bound
        own = {"127.0.0.1", "::1", host, self._owner.bind_address, self.setting.node_address}
        sources = tuple(sorted(one for one in own if is_address(one) and one not in _LOOPBACK_OF))
        # The listener of an exposed path accepts every source address, and may not be bound yet.
        proxies = (proxy, *(one.row.proxy or {} for one in local.services.values()))
        reserved = {path.get("listener_port", 0) for one in proxies for path in one.get("expose", {}).get("paths", ())}
        paths = local.exposed_checks.expose(self, host, self._checks, reserved, self._warn)
        return [path | {"sources": sources} for path in paths]

    def _warn(self, text: str) -> None:
        self._problems.append(Problem(text))

    def _checks_of_service(self) -> list[CheckSpec]:
        """Return the checks of the service that this proxy represents.

        Checks of a service with another name are omitted, so that `service:write` on one service cannot expose them.
        """
        service_id = (self.row.proxy or {}).get("destination_service_id") or self._destination
        checks = self._owner.local.checks_of(service_id)
        return [one.spec for one in checks if one.spec and one.row.service_name.lower() == self._destination.lower()]

    def _checks_changed(self) -> None:
        if self._checks_of_service() != self._checks:
            self._of_entries.is_stale = True
            self._changed()

    def _stop_exposing(self) -> None:
        if self._unfollow_checks is not None:
            self._unfollow_checks()
            self._unfollow_checks = None
            self._owner.local.exposed_checks.withdraw(self)

    def _with_virtual(self, proxy: Json, upstreams: list[Json]) -> list[Json]:
        """Return a transparent proxy's upstreams, each with its virtual IP address.

        These are `upstreams`, plus every mesh service that intentions allow the proxy's service to call.
        """
        own = self._destination
        watched = self._of_entries
        rules = [one for one in watched.each(Intentions(source=own), _intention) if one.source in (own, "*")]
        rules = [one._replace(action="allow") if one.permissions or one.jwt else one for one in rules]
        outside = entries_in(watched.rows_if_any(ConfigEntries(gateways.TERMINATING))).values()
        others = [one.destination for one in rules] + [
            one["Name"] for entry in outside for one in entry.get("Services", ())
        ]
        listed = {str(name).lower() for name in watched.rows(BARE_SERVICE_NAMES)}
        known = {name.lower(): name for name in (*(one for one in others if one.lower() in listed), *self._meshed())}
        allowed = [name for name in known.values() if decide(own, name, rules, self._owner.default_allow).allowed]
        destinations = linked_destinations(watched)
        is_closed = "MeshDestinationsOnly" in self._own.entries.get(("mesh", "mesh"), {}).get("TransparentProxy", {})
        for name, destination in destinations_in(watched).items():
            if is_closed or name in destinations:
                continue
            is_allowed, winner = decide(own, name, rules, self._owner.default_allow)
            if not is_allowed and winner and winner.destination != "*":
                destinations[name] = destination  # without a gateway, its upstream has no endpoint
            elif not is_allowed:
                self._warn(f"the deny of calls to {name} has no effect: list it in a terminating gateway")
        allowed = list({name.lower(): name for name in (*allowed, *destinations)}.values())  # gateways deny these
        known |= {name.lower(): name for name in destinations}
        local = (one for one in upstreams if one.get("datacenter") in (None, self._owner.datacenter))
        named = {one["destination_name"].lower() for one in local}
        more = tuple({"destination_name": name} for name in self._few(allowed) if name.lower() not in named)
        found = [*upstreams, *with_defaults(proxy | {"upstreams": more}, watched)["upstreams"]]
        ips = VirtualIps(listed | named | known.keys())
        addresses = {
            name: ips.address_of(name, watched.rows) for name in {one["destination_name"].lower() for one in found}
        }
        taken = Counter(addresses.values())
        for i, one in enumerate(found):
            if taken[address := addresses[one["destination_name"].lower()]] > 1:  # a spare address collides too
                self._warn(f"{one['destination_name']} shares {address} with another service: rename one")
            elif one.get("datacenter") in (None, self._owner.datacenter):
                found[i] = one | {"virtual": address}
        return [*found, *upstreams_by_address(found, destinations, self._warn)]

    def _authorizers(self) -> Iterator[Json]:
        """Yield an upstream without a listener for each service that `builtin/ext-authz` calls."""
        for one in self._own.extensions(self.row.kind):
            if (server := one.authorizer) and server.service:
                config = {"protocol": "grpc"} if server.protocol == "grpc" else {}
                yield {"destination_name": server.service, "config": config, "authorizer": server.protocol}

    def _outbound(self, upstreams: Iterable[Json], here: Options, sites: Sites) -> tuple[Outbound, ...]:
        found = []
        before = self._chains
        self._chains = {}
        for given in (*upstreams, *self._authorizers()):
            name = given["destination_name"]
            config = self._usable(proxy_config.UPSTREAM, given)
            options = options_of(given, here)._replace(
                protocol=config.get("protocol", ""),
                connect_timeout_ns=config.get("connect_timeout_ms", 0) * MILLISECOND,
            )
            source = source_of(given, self._of_entries)
            variant = variant_of(given)
            previous, chain = before.get((name, variant, options), (None, {}))
            try:
                chain = chain if previous == source else source.chain(options)
            except BadRequest as error:
                self._problems.append(Problem(f"the upstream {name} is closed: {error.message}", REFUSES_SOME))
                continue
            self._chains[name, variant, options] = source, chain
            if subset := given.get("address_subset"):
                chain = with_address_subset(chain, subset)
                variant = f"~{subset}"
            chain, _ = sites.extended(chain)
            found.append(
                Outbound(
                    chain,
                    config,
                    {},
                    bind_of(given),
                    given.get("virtual", ""),
                    variant and name + variant,
                    authorizer=given.get("authorizer", ""),
                    dialed=given.get("dialed"),
                    is_relayed=source.is_relayed,
                    headers_kb=self._headers_kb(source, chain["Protocol"]),
                )
            )
        return tuple(found)

    def _headers_kb(self, source: Source, protocol: str) -> int:
        """Return the largest `MaxRequestHeadersKB` of a chain's services, which the chain's own entries omit."""
        if protocol == "tcp" or (protocol == "http" and self.row.kind == SIDECAR):
            return 0  # `defaults.for_outbound` does not need it, which saves the watches
        find = entry_finder(self._of_entries)
        entries = (find(key) or {} for key in source.entries if key[0] == "service-defaults")
        return max((int(entry.get("MaxRequestHeadersKB", 0)) for entry in entries), default=0)

    def _with_endpoints(self, traffic: Traffic) -> Traffic | None:
        """Return `traffic` with its endpoints filled in, or None while those of any target are unknown."""
        self._follow_instances({(one.name, one.bind or one.drained) for one in traffic.outbound})
        general = self._own.entries.get(GLOBAL, {})
        whole = []
        for one in traffic.outbound:
            its = self._instances[one.name, one.bind or one.drained]
            if its.watched.is_stale or its.made_of != (one.chain, general):
                its.made_of = one.chain, general
                locality = self.setting.node_meta | self.row.locality
                select = partial(envoy_endpoints.of_chain, its.watched, *its.made_of, locality, self._rule)
                its.found = its.watched.gather(select)
            if its.found is not None:
                whole.append(one._replace(endpoints=its.found[0], switchover=its.found[1]))
        return traffic._replace(outbound=tuple(whole)) if len(whole) == len(traffic.outbound) else None

    def _follow_instances(self, upstreams: Iterable[tuple[str, Address | None]]) -> None:
        before = self._instances
        new = partial(WatchSet, self._owner.results, self._changed, token=self.token)
        self._instances = {key: before.pop(key) if key in before else _Instances(new()) for key in upstreams}
        for gone in before.values():
            gone.watched.close()

    def _meshed(self) -> list[str]:
        """Return the names of the services for which a `<name>-sidecar-proxy` service is in the catalog."""
        names = map(str, self._of_entries.rows(BARE_SERVICE_NAMES))
        return [name.removesuffix(SIDECAR_SUFFIX) for name in names if name.endswith(SIDECAR_SUFFIX)]

    def _few(self, names: Iterable[str]) -> list[str]:
        found = sorted(filter(can_be_service, names))
        if len(found) > UPSTREAMS_MAX:
            self._warn(f"it reaches only the first {UPSTREAMS_MAX} of {len(found)} services: name them")
        return found[:UPSTREAMS_MAX]

    # -- gateways -------------------------------------------------------------------------------------------------

    def _binds(self, config: Json) -> tuple[Address, ...]:
        return binds_of(self.row, config, self._owner.bind_address)

    def _of_ingress(self) -> Iterator[Json]:
        """Yield a gateway's services as upstreams. If a service is listed twice, the limits of the first
        listing apply.
        """
        entry = self._own.entry(self.row.kind)
        routes = [route for key, route in sorted(self._own.entries.items()) if key[0] in gateways.ROUTES]
        named = {one["Name"]: one for _, one in reversed(list(gateways.behind(entry, routes)))}
        hosts, self._hosts = self._hosts, gateways.certificate_names(entry, self._owner.datacenter)
        if hosts != self._hosts and self._hosts:
            self._owner.leaves.renew(self._destination, token=self.token)
        for name, one in self._expanded(named, self._meshed).items():
            given = entry.get("Defaults", {}) | one.get("Limits", one)
            limits = {field.name: given[field.name] for field in LIMITS if field.name in given}
            config = {"limits": limits or None, "passive_health_check": given.get("PassiveHealthCheck")}
            yield {"destination_name": name, "config": config}

    def _of_terminating(self, config: Json) -> Iterator[Linked]:
        def outside() -> set[str]:
            inside = {name + end for name in self._meshed() for end in ("", SIDECAR_SUFFIX)}
            names = {*map(str, self._of_entries.rows(BARE_SERVICE_NAMES)), *destinations_in(self._of_entries)}
            return names - inside - {"consul", self.row.name}

        named = {one["Name"]: one for one in self._own.entry(self.row.kind).get("Services", ())}
        links = self._expanded(named, outside)
        leaves = self._owner.leaves
        for name in list(links):
            if reason := self._cannot_link(name):
                text = f"{name} is closed, because {reason}: grant the token that permission"
                self._problems.append(Problem(text, REFUSES_SOME))
                del links[name]
        self._follow_leaves(links)
        of_gateway = {"max_request_headers_kb": config.get("max_request_headers_kb")}
        for name, link in links.items():
            if (leaf := leaves.current(name, token=self.token)) is not None:
                inbound = self._inbound(name, self._of_entries)
                inbound = inbound._replace(config=of_gateway | inbound.config)
                yield Linked(
                    inbound, as_given(leaf), link, *envoy_endpoints.of_linked(self._of_entries, inbound, self._rule)
                )
            elif error := leaves.failure(name, token=self.token):
                text = f"{name} is closed because it has no leaf certificate: {self.named(error).message}"
                self._problems.append(Problem(text, REFUSES_SOME))
            elif self.view is None:  # else an Envoy that outlived the agent would briefly lose the service
                self._of_entries.lacks()

    def _cannot_link(self, service: str) -> str:
        """Return why this terminating gateway may not serve `service`, or "" if it may."""
        if self._process_token and not self._process_token.can.service_write(service):
            return f"Envoy's {self._process_token.who} lacks service:write on {service}"
        return self._token_state.cannot_proxy(service) if self._token_state else ""

    def _expanded(self, named: dict[str, Json], all_names: Callable[[], Iterable[str]]) -> dict[str, Json]:
        """Return a copy of `named`, a dict keyed by service name, in which `*` is replaced by one item per service.

        `all_names()` supplies the service names. A service that is listed explicitly keeps its own settings.
        """
        others = dict.fromkeys(self._few(all_names()), named["*"]) if "*" in named else {}
        spelled = {name.lower(): name for name in (*others, *named) if can_be_service(name)}
        return {name: (others | named)[name] for name in spelled.values()}

    def _follow_leaves(self, services: Iterable[str]) -> None:
        for name in self._linked.keys() - services:
            self._linked.pop(name)()
        for name in {*services} - self._linked.keys():
            self._linked[name] = self._owner.leaves.follow(name, self._changed, token=self.token)
