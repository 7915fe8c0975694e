"""Compile a service's router, splitters and resolvers into its discovery chain, the graph that a proxy follows.

The result has the format of `/v1/discovery-chain` in Consul 1.8. When servers apply the Raft log, they refuse any
change that makes compilation fail. All servers must reach the same decision, so changing which entries fail to compile
needs a new feature level.
"""

from collections.abc import Iterator
from hashlib import blake2b
from typing import NamedTuple

from rostra.mesh import route_defaults
from rostra.mesh.entries import GLOBAL, EntryKey, Find, title
from rostra.mesh.fields import Json
from rostra.mesh.kinds.parts import HTTP_PROTOCOLS, ROUTE_DEFAULTS
from rostra.mesh.kinds.routing import CLOSE_STALE, HASHING, ROUTE
from rostra.mesh.server_names import internal_name
from rostra.wire.errors import BadRequest
from rostra.wire.values.durations import SECOND, format_duration

CONNECT_TIMEOUT_NS = 5 * SECOND
#: Targets and splits that one chain may visit; nested splitters multiply.
STEPS_MAX = 1024
NESTING_MAX = 16
#: The fields of service-defaults that affect a chain.
_OF_DEFAULTS = ("Kind", "Name", "Protocol", "MeshGateway", "ExternalSNI", "NearestSites", ROUTE_DEFAULTS)
#: The fields with which a redirect or a failover leaves its site.
_OF_SITES = frozenset(("Datacenter", "Datacenters", "Peer"))


class Options(NamedTuple):
    """The inputs of a discovery chain compilation other than the configuration entries.

    `datacenter` is the service's datacenter, and `caller_datacenter` that of the calling proxy. `protocol`,
    `connect_timeout_ns` and `mesh_gateway` are overrides from an upstream's configuration.

    If `peer` is set, the entries are that peer's. Every target is then a service of the peer, whatever the entries say.
    `trust_domains` has pairs of a federated datacenter and its trust domain, for the server names of its targets.
    """

    datacenter: str
    trust_domain: str = ""
    caller_datacenter: str = ""
    protocol: str = ""
    connect_timeout_ns: int = 0
    mesh_gateway: str = ""
    peer: str = ""
    trust_domains: tuple[tuple[str, str], ...] = ()


class Compiled(NamedTuple):
    """A compiled discovery chain.

    `reasons` explains which configuration entries produced each node of the chain. Its key "Protocol" explains the
    chain's protocol. `steps` counts the targets and splits that the compiler visited.
    """

    chain: Json
    reasons: dict[str, list[str]]
    steps: int


class _Target(NamedTuple):
    service: str
    subset: str
    datacenter: str  # "" at a peer
    peer: str = ""

    @property
    def id(self) -> str:
        site = f"external.{self.peer}" if self.peer else self.datacenter
        return ".".join(filter(None, (self.subset, self.service, "default", site)))

    def towards(self, to: Json) -> _Target:
        """Return the target that results from applying `to`, such as a redirect or a failover, to this target.

        Fields that `to` does not set are inherited from this target. The subset is inherited only if the service stays
        the same, and never by a target at a peer, which has its own subsets. No step leads away from a peer.
        """
        service = to.get("Service", self.service)
        if service.lower() == self.service.lower():
            service = self.service
        subset = to.get("ServiceSubset", self.subset if service == self.service else "")
        if self.peer:
            return _Target(service, subset, "", self.peer)
        if "Peer" in to:
            return _Target(service, "", "", to["Peer"])
        return _Target(service, subset, to.get("Datacenter", self.datacenter))


def compile_chain(service: str, find: Find, options: Options) -> Compiled:
    """Compile the discovery chain of a service. Raises BadRequest if the entries contradict each other."""
    return _Compiler(service, find, options).compiled()


def entries_read(service: str, find: Find, datacenter: str) -> list[EntryKey]:
    """Return the keys of all configuration entries that can affect the service's discovery chain.

    The result includes entries that are looked up but do not exist, and is valid whatever protocol override an upstream
    sets.
    """
    keys = {GLOBAL, ("service-defaults", service.lower())}

    def noting(key: EntryKey) -> Json | None:
        keys.add(key)
        return find(key)

    for protocol in ("", "tcp"):
        try:
            compile_chain(service, noting, Options(datacenter, protocol=protocol))
        except BadRequest:
            pass  # compiling the chain from these entries raises the same error
    return sorted(keys)


def chain_part(entry: Json) -> Json:
    """Return the part of an entry that can affect a discovery chain."""
    if entry["Kind"] == "service-defaults":
        return {name: entry[name] for name in _OF_DEFAULTS if name in entry}
    part = {name: value for name, value in entry.items() if name != "Meta"}
    if entry["Kind"] == "proxy-defaults":
        part = {name: entry[name] for name in _OF_DEFAULTS if name in entry}
        part["Config"] = {"protocol": entry.get("Config", {}).get("protocol", "")}
    return part


def protocol_of(service: str, find: Find) -> tuple[str, str]:
    """Return a service's protocol, and a label for the entry that sets it, such as `service-defaults/web`. Return
    ("tcp", "") if no entry sets a protocol.
    """
    own = find(("service-defaults", service.lower()))
    general = find(GLOBAL)
    if own and "Protocol" in own:
        return own["Protocol"], title(own)
    if general and (protocol := general.get("Config", {}).get("protocol")):
        return protocol.lower(), title(general)
    return "tcp", ""


class _Compiler:
    def __init__(self, service: str, find: Find, options: Options) -> None:
        self._service = service
        self._find = find
        self._options = options
        self._nodes: Json = {}
        self._targets: Json = {}
        self._reasons: dict[str, list[str]] = {}
        self._protocol = ""
        self._is_of_requests = False
        self._overridden: set[str] = set()
        self._steps = 0

    def compiled(self) -> Compiled:
        options = self._options
        start = self._router(_Target(self._service, "", "" if options.peer else options.datacenter, options.peer))
        if self._is_of_requests and self._protocol not in HTTP_PROTOCOLS:
            raise BadRequest(
                f'discovery chain "{self._service}" uses a protocol "{self._protocol}" that does not permit advanced '
                'routing or splitting behavior: set Protocol = "http" in its service-defaults'
            )
        protocol = self._override("protocol", self._protocol)
        chain: Json = {"ServiceName": self._service, "Namespace": "default", "Datacenter": options.datacenter}
        if options.peer:
            chain["Peer"] = options.peer
        if self._overridden:
            overrides = repr([(name, getattr(options, name)) for name in sorted(self._overridden)])
            chain["CustomizationHash"] = blake2b(overrides.encode(), digest_size=4).hexdigest()
        chain |= {"Protocol": protocol, "StartNode": start, "Nodes": self._nodes, "Targets": self._targets}
        return Compiled(chain, self._reasons, self._steps)

    # -- by request -----------------------------------------------------------------------------------------------

    def _router(self, own: _Target) -> str:
        """Add the service's router, if it has one. Return the name of the chain's start node."""
        router = self._of_requests("service-router", own)
        if router is None:
            return self._splitter(own)
        self._speaks(own.service)
        rest = {"Match": {"HTTP": {"PathPrefix": "/"}}, "Destination": {"Service": own.service, "Namespace": "default"}}
        routes = [self._route(own, route) for route in (*router.get("Routes", ()), rest)]
        name = self._node("router", f"{own.service}.default", Routes=routes)
        self._because(name, f"{title(router)} defines the routes; the last route is the implicit default")
        return name

    def _route(self, own: _Target, route: Json) -> Json:
        to = route.get("Destination", {})
        shown = {"Definition": ROUTE.show(route), "NextNode": self._splitter(own.towards(to))}
        return shown | ({"MirrorNode": self._resolver(own.towards(to["Mirror"]))} if "Mirror" in to else {})

    def _splitter(self, target: _Target) -> str:
        splitter = self._of_requests("service-splitter", target)
        if splitter is None:
            return self._resolver(target)
        name = f"splitter:{target.service}.default"
        if name in self._nodes:
            return name
        splits = list(self._splits(splitter, target, (name,)))
        balancers = (self._nodes[split["NextNode"]].get("LoadBalancer", {}) for split in splits)
        hashing = next((balancer for balancer in balancers if balancer.get("Policy") in HASHING), None)
        return self._node("splitter", f"{target.service}.default", Splits=splits, LoadBalancer=hashing)

    def _splits(self, splitter: Json, own: _Target, way: tuple[str, ...]) -> Iterator[Json]:
        """Yield a splitter's splits, with nested splitters flattened."""
        self._because(way[0], f"{title(splitter)} sets {'the' if len(way) == 1 else 'nested'} weights")
        for split in splitter["Splits"]:
            self._step()
            target = own.towards(split)
            weight = split.get("Weight", 0)
            nested = self._of_requests("service-splitter", target) if target != own else None
            further = (*way, f"splitter:{target.service}.default")
            if nested is None:
                yield _split(weight, self._resolver(target), split, {})
            elif further[-1].lower() in map(str.lower, way):
                raise BadRequest(f"detected circular reference: [{' -> '.join(further)}]")
            elif len(way) >= NESTING_MAX:
                raise BadRequest(f'discovery chain "{self._service}" nests more than {NESTING_MAX} splitters')
            else:
                for inner in self._splits(nested, target, further):
                    share = int(weight * inner.get("Weight", 0) + 0.5) / 100
                    yield _split(share, inner["NextNode"], split, inner.get("Definition", {}))

    def _of_requests(self, kind: str, target: _Target) -> Json | None:
        """Return the router or splitter entry (`kind`) of the target's service, or None if there is none or it does not
        apply.

        It does not apply if the target names a subset, or if the upstream overrides the protocol with one that is not
        HTTP.
        """
        entry = None if target.subset else self._find((kind, target.service.lower()))
        if entry is not None and self._options.protocol not in ("", *HTTP_PROTOCOLS):
            self._overridden.add("protocol")
            return None
        self._is_of_requests |= entry is not None
        return entry

    # -- by connection --------------------------------------------------------------------------------------------

    def _resolver(self, asked: _Target) -> str:
        target, resolver, reasons = self._resolved(asked)
        name = f"resolver:{target.id}"
        self._because(name, *reasons)
        if name in self._nodes:
            return name
        timeout_ns = self._override("connect_timeout_ns", resolver.get("ConnectTimeout", CONNECT_TIMEOUT_NS))
        shown: Json = {"ConnectTimeout": format_duration(timeout_ns), "Target": target.id}
        if resolver.keys() <= {"Kind", "Name", "Meta"}:
            shown["Default"] = True
            self._because(name, f"no service-resolver configures {target.service}, so all its instances are used")
        for field in ("ConnectTimeout", "RequestTimeout", "LoadBalancer", CLOSE_STALE):
            if field in resolver:
                self._because(name, f"{title(resolver)} sets {field}")
        copied = ("RequestTimeout", "PrioritizeByLocality", CLOSE_STALE)
        shown |= {field: resolver[field] for field in copied if field in resolver}
        shown |= self._route_defaults(name, target, resolver)
        if others := [self._resolved(other)[0].id for other in _failovers(target, resolver) if other != target]:
            shown["Failover"] = {"Targets": others}
            self._because(name, f"{title(resolver)} fails over to {', '.join(others)}")
        if nearest := self._nearest_sites(name, target, resolver):
            shown["Failover"] = {"Targets": others, "NearestSites": nearest}
        return self._node("resolver", target.id, Resolver=shown, LoadBalancer=resolver.get("LoadBalancer"))

    def _route_defaults(self, node: str, target: _Target, resolver: Json) -> Json:
        """Return the `RouteDefaults` of a target's service as a field of its resolver node, or {} if it has none.

        Each caller adds those of its own proxy-defaults, which therefore also apply to peers and prepared queries.
        """
        own = self._find(("service-defaults", target.service.lower())) or {}
        general = {} if target.peer else self._find(GLOBAL) or {}
        if self._protocol in HTTP_PROTOCOLS:
            for entry, fields in route_defaults.in_effect(resolver, own, general):
                self._because(node, f"{title(entry)} sets {', '.join(fields)} for routes that do not")
        return {ROUTE_DEFAULTS: own[ROUTE_DEFAULTS]} if ROUTE_DEFAULTS in own else {}

    def _nearest_sites(self, node: str, target: _Target, resolver: Json) -> Json:
        """Return the settings of a target's failover to the nearest sites, or {} if it has none.

        The default of proxy-defaults leaves out peers, or a peer could attract any service's traffic by exporting its
        name. So does a subset other than the default one, because a peer has its own subsets.
        """
        section = _failover_section(target, resolver)
        general = self._find(GLOBAL) or {}
        if target.peer or "NearestSites" not in (section or general) or "External" in self._targets[target.id]:
            return {}
        if not section and target.datacenter != (self._options.caller_datacenter or self._options.datacenter):
            return {}  # the default does not overrule an upstream or a redirect that names a datacenter
        has_peers = bool(section) and target.subset == resolver.get("DefaultSubset", "")
        sites = "federated datacenters and peers" if has_peers else "federated datacenters"
        self._because(node, f"{title(resolver if section else general)} fails over to the nearest {sites}")
        mode = self._gateway_mode(target.service)
        return {"Peers": has_peers, "MeshGateway": {"Mode": mode} if mode else {}}

    def _resolved(self, target: _Target) -> tuple[_Target, Json, list[str]]:
        """Follow redirects and default subsets. Return the final target, its resolver entry, and an explanation of each
        step.
        """
        way: dict[_Target, None] = {}
        reasons = []
        while target not in way:
            way[target] = None
            self._step()
            resolver: Json = {}
            if target.peer == self._options.peer:  # otherwise the entries of that name describe another service
                self._speaks(target.service)
                resolver = self._find(("service-resolver", target.service.lower())) or {}
            if target.peer and _OF_SITES & resolver.get("Redirect", {}).keys():
                raise BadRequest(f'the peer {target.peer} redirects "{target.service}" to another site')
            if (redirected := target.towards(resolver.get("Redirect", {}))) != target:
                reasons.append(f"{title(resolver)} redirects to {redirected.id}")
                target = redirected
            elif not target.subset and "DefaultSubset" in resolver:
                target = target._replace(subset=resolver["DefaultSubset"])
                reasons.append(f"{title(resolver)} sets DefaultSubset to {target.subset}")
            else:
                shown = self._target(target, resolver)
                if self._targets.setdefault(target.id, shown) != shown:
                    raise BadRequest(f"two targets are called {target.id}: rename a subset or a service with a dot")
                if target.subset:
                    reasons.append(f"{title(resolver)} defines the subset {target.subset}")
                return target, resolver, reasons
        raise BadRequest(f"detected circular resolver redirect: [{' -> '.join(t.id for t in (*way, target))}]")

    def _target(self, target: _Target, resolver: Json) -> Json:
        service, subset, datacenter, peer = target
        if subset and subset not in resolver.get("Subsets", ()):
            raise BadRequest(f'service "{service}" does not have a subset named "{subset}"')
        defaults = self._find(("service-defaults", service.lower())) or {}
        external = "" if peer else defaults.get("ExternalSNI", "")
        for field, what in (("Redirect", "redirects"), ("Subsets", "subsets"), ("Failover", "failover")):
            if external and field in resolver:
                raise BadRequest(
                    f'service "{service}" has an external SNI set; cannot define {what} for external services'
                )
        is_remote = datacenter != (self._options.caller_datacenter or self._options.datacenter)
        mode = self._gateway_mode(service) if is_remote and not external else ""
        trust_domain = dict(self._options.trust_domains).get(datacenter, self._options.trust_domain)
        name = "" if peer else internal_name(service, subset, datacenter, trust_domain)
        return {
            "ID": target.id,
            "Service": service,
            **({"ServiceSubset": subset} if subset else {}),
            "Namespace": "default",
            "Datacenter": datacenter,
            **({"Peer": peer} if peer else {}),
            "MeshGateway": {"Mode": mode} if mode else {},
            "Subset": resolver["Subsets"][subset] if subset else {},
            **({"External": True} if external else {}),
            "SNI": external or name,
            "Name": name,
        }

    def _gateway_mode(self, service: str) -> str:
        """Return the mesh gateway mode for a service at another site. A peer's entries never choose it."""
        keys = () if self._options.peer else (("service-defaults", service.lower()), GLOBAL)
        modes = ((self._find(key) or {}).get("MeshGateway", {}).get("Mode", "") for key in keys)
        return self._override("mesh_gateway", next(filter(None, modes), ""))

    # -- of all nodes ---------------------------------------------------------------------------------------------

    def _speaks(self, service: str) -> None:
        """Raise BadRequest if the service's protocol is incompatible with the chain's protocol.

        The first service that is checked sets the chain's protocol. Different HTTP protocols may be mixed.
        """
        protocol, entry = protocol_of(service, self._find)
        if not self._protocol:
            self._protocol = protocol
            self._because(
                "Protocol", f"{entry} sets it to {protocol}" if entry else "no entry sets it; the default is tcp"
            )
        elif (protocol in HTTP_PROTOCOLS) != (self._protocol in HTTP_PROTOCOLS):
            raise BadRequest(
                f'discovery chain "{self._service}" uses inconsistent protocols; service "{service}" has "{protocol}" '
                f'which is not "{self._protocol}"'
            )

    def _override[T: (str, int)](self, option: str, value: T) -> T:
        given: T = getattr(self._options, option)
        if given and given != value:
            self._overridden.add(option)
        return given or value

    def _node(self, kind: str, name: str, **fields: object) -> str:
        self._nodes[f"{kind}:{name}"] = {"Type": kind, "Name": name} | {k: v for k, v in fields.items() if v}
        return f"{kind}:{name}"

    def _because(self, name: str, *reasons: str) -> None:
        self._reasons[name] = list(dict.fromkeys([*self._reasons.get(name, ()), *reasons]))

    def _step(self) -> None:
        self._steps += 1
        if self._steps > STEPS_MAX:
            raise BadRequest(f'discovery chain "{self._service}" has more than {STEPS_MAX} splits and targets')


def _failover_section(target: _Target, resolver: Json) -> Json:
    sections = resolver.get("Failover", {})
    return sections.get(target.subset) or sections.get("*") or {}


def _failovers(target: _Target, resolver: Json) -> list[_Target]:
    section = _failover_section(target, resolver)
    others = section.get("Targets") or [section | {"Datacenter": name} for name in section.get("Datacenters", ())]
    return [target.towards(other) for other in others or (section,) if not (target.peer and _OF_SITES & other.keys())]


def _split(weight: float, next_node: str, outer: Json, inner: Json) -> Json:
    """Build one split of a flattened splitter, merging the header changes of the `outer` and `inner` splits.

    If both change the same header, the change that is applied later wins: the inner one for requests, the outer one for
    responses.
    """
    changes = {
        name: _header_changes(first.get(name, {}), later.get(name, {}))
        for name, first, later in (("RequestHeaders", outer, inner), ("ResponseHeaders", inner, outer))
        if name in outer or name in inner
    }
    changes |= {name: value for name, value in (outer | inner).items() if name == "OnEmpty"}
    shown: Json = {}
    if weight:
        shown["Weight"] = weight if weight % 1 else int(weight)
    return shown | {"NextNode": next_node} | ({"Definition": changes} if changes else {})


def _header_changes(first: Json, later: Json) -> Json:
    both = {name: first.get(name, {}) | later.get(name, {}) for name in ("Add", "Set")}
    both["Remove"] = sorted({*first.get("Remove", ()), *later.get("Remove", ())})
    return {name: value for name, value in both.items() if value}
