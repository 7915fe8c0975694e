"""Report the settings of one proxy that it does not apply, by the declarations of `mesh/support.py`. Pure."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

from rostra.agent.definitions.proxy_kinds import EXEMPT, SIDECAR, TAKES_HATCHES, moving_keys, uses_envoy
from rostra.agent.definitions.schema import PROXY
from rostra.mesh import proxy_config
from rostra.mesh.chain import protocol_of
from rostra.mesh.entries import GLOBAL, KINDS, EntryKey, title
from rostra.mesh.fields import Json
from rostra.mesh.kinds.extensions import extensions_in
from rostra.mesh.lint import tls_conflicts
from rostra.mesh.proxy_config import config_of
from rostra.mesh.support import ENVOY_SIDECARS, NO_PROXY, OF_KIND, SIDECARS, TERMINATING_GATEWAYS, Proxy, Support
from rostra.mesh.unapplied import OF_OWN_PROXY, Listeners, Setting, Unapplied, for_protocol, never_applied, unapplied
from rostra.server.state.engine.rows import ServiceRow

HATCH_IS_OFF = "{} is ignored: it requires proxy.escape_hatches in the agent's configuration"
Entries = Mapping[EntryKey, Json]


def unapplied_in_registration(row: ServiceRow) -> list[Unapplied]:
    """Return the fields that are not applied, whatever configuration entries say."""
    if row.kind not in OF_KIND or not row.proxy:
        return []
    is_builtin = row.kind == SIDECAR and config_of(row.proxy).get("engine") == "builtin"
    proxies = Proxy.BUILTIN if is_builtin else OF_KIND[row.kind]
    upstreams = (proxies,) * len(row.proxy.get("upstreams", ()))
    found = unapplied(PROXY, row.proxy, Listeners(_service(row), proxies, upstreams, not is_builtin), ("Proxy",))
    for key, reason in proxy_config.lost_keys(row.proxy.get("config")):
        found.append(Unapplied(Setting(("Proxy", "Config", key), "", Support(NO_PROXY), reason), reason, True))
    return found


class Report(NamedTuple):
    """Messages about settings that are not applied. Protective settings are problems, and others are notes."""

    problems: list[str]
    notes: list[str]


@dataclass(frozen=True)
class ProxySettings:
    """Everything that configures one running proxy.

    `merged` is its `proxy` block with the central defaults and the agent's settings. `engines` has the programs that
    can serve a sidecar. `linked` has the entries of each service behind a terminating gateway.
    """

    row: ServiceRow
    merged: Json
    entries: Entries = field(default_factory=dict)
    engines: Proxy = SIDECARS
    linked: Mapping[str, Entries] = field(default_factory=dict)

    @cached_property
    def report(self) -> Report:
        listeners = self._listeners()
        found = [("", one) for one in unapplied(PROXY, self.row.proxy or {}, listeners, ("Proxy",))]
        found += [pair for pair in _of_entries(self.entries, listeners) if not self._is_exempt(pair[1])]
        for service, entries in self.linked.items():
            proxies = for_protocol(TERMINATING_GATEWAYS, protocol_of(service, entries.get)[0])
            found += _of_entries(entries, Listeners(service, proxies))
        problems = [f"{source}{one}" for source, one in found if one.is_protective]
        problems += [f"mesh: {text}" for text in tls_conflicts(self.entries.get(("mesh", "mesh"), {}).get("TLS", {}))]
        notes = [f"{source}{one}" for source, one in found if not one.is_protective]
        for one in self.merged.get(EXEMPT, ()):
            notes.append(f"as an authorization service, it skips the {one.name} that calls {one.authorizer.service}")
        return Report([*self._ignored_keys(listeners), *problems], notes)

    def _is_exempt(self, one: Unapplied) -> bool:
        if one.setting.path[:-1] != ("EnvoyExtensions",):
            return False
        decoded = extensions_in([{"EnvoyExtensions": [one.setting.value]}])
        exempt = [one._replace(is_default=False) for one in self.merged.get(EXEMPT, ())]
        return any(extension in exempt for extension in decoded)

    def _listeners(self) -> Listeners:
        row = self.row
        if row.kind != SIDECAR:
            proxies = NO_PROXY
            for listener in self.entries.get((row.kind, row.name.lower()), {}).get("Listeners", ()):
                proxies |= for_protocol(OF_KIND[row.kind], listener.get("Protocol"))
            return Listeners(row.name, proxies or OF_KIND[row.kind])
        upstreams = tuple(map(self._proxy_of, self.merged.get("upstreams", ())))
        if self.merged.get("mode") == "transparent":  # it has further upstreams, of any protocol
            upstreams += (self.engines & ENVOY_SIDECARS,)
        can_move = self.engines == SIDECARS and config_of(self.merged).get("engine") != "builtin"
        public = self._proxy_of(self.merged)
        takes_hatches = self.engines == ENVOY_SIDECARS or (can_move and self.merged.get(TAKES_HATCHES))
        is_replaced = bool(takes_hatches and config_of(self.merged).get(proxy_config.PUBLIC_LISTENER))
        return Listeners(_service(row), public, upstreams, can_move, is_replaced)

    def _proxy_of(self, listener: Json) -> Proxy:
        is_envoy = uses_envoy(self.merged, listener) if self.engines == SIDECARS else self.engines != Proxy.BUILTIN
        return for_protocol(ENVOY_SIDECARS, config_of(listener).get("protocol")) if is_envoy else Proxy.BUILTIN

    def _ignored_keys(self, listeners: Listeners) -> Iterator[str]:
        """Yield a message for each listener's escape hatch that the agent forbids, and each invalid protective key."""
        if self.row.kind == SIDECAR and listeners.can_move and not self.merged.get(TAKES_HATCHES):
            for listener in (self.merged, *self.merged.get("upstreams", ())):
                hatches = filter(proxy_config.is_escape_hatch, moving_keys(self.merged, listener))
                yield from map(HATCH_IS_OFF.format, hatches)
        for key, value in config_of(self.merged).items():
            known = proxy_config.PROXY.by_name.get(key)
            if value and known and known.support and known.support.protects & listeners.public:
                yield from proxy_config.warnings({"config": {key: value}})


def _of_entries(entries: Entries, listeners: Listeners) -> Iterator[tuple[str, Unapplied]]:
    """Yield the fields of a service's entries that its proxy does not apply, each after a label for its entry.

    A default for all proxies need not suit each of them, so it is reported only if it should protect a sidecar.
    """
    for key, entry in entries.items():
        if key[0] not in KINDS:
            continue
        table = KINDS[key[0]].table
        found = unapplied(table, entry, listeners) if key[0] in OF_OWN_PROXY else never_applied(entry)
        if key == GLOBAL and listeners.public & SIDECARS:
            notes = [one for one in found if not one.is_protective]
            found = notes + [one for one in unapplied(table, entry, listeners) if one.is_protective]
        yield from ((f"{title(entry)}: ", one) for one in found)


def _service(row: ServiceRow) -> str:
    return str((row.proxy or {}).get("destination_service_name") or row.name)
