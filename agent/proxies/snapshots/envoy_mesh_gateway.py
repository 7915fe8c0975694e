"""Keep the input of the xDS compiler current for an Envoy that serves as a mesh gateway."""

from collections.abc import Callable

from rostra.agent.cluster.access.authorizers import Known
from rostra.agent.proxies.snapshots.envoy_snapshots import EnvoyProxy
from rostra.agent.proxies.snapshots.mesh_gateway import FollowedGateway
from rostra.agent.proxies.snapshots.proxy_configs import ProxyConfigs, Resolved
from rostra.agent.proxies.xds.traffic import Setting, Traffic
from rostra.agent.registration.registered import LocalService
from rostra.wire.conventions.link_routing import dials_out
from rostra.wire.conventions.refused_traffic import Problem


class EnvoyMeshGateway(EnvoyProxy):
    """An Envoy proxy whose routes are those that the built-in mesh gateway would get."""

    def __init__(
        self,
        owner: ProxyConfigs,
        service: LocalService,
        setting: Setting,
        changed: Callable[[], None],
        process_token: Known | None = None,
    ) -> None:
        super().__init__(owner, service, setting, changed, process_token)
        self.gateway = FollowedGateway(owner, service, self._gateway_changed)

    def close(self) -> None:
        super().close()
        self.gateway.close()

    def _gateway_changed(self) -> None:
        if self.gateway.failure is not None:
            self._fail(self.gateway.failure)
        else:
            self._of_entries.is_stale = True
            self._changed()

    def _resolve(self, trust_domain: str) -> Resolved:
        gateway = self.gateway
        if gateway.snapshot is None:
            self._of_entries.lacks()
        own = self._own._replace(config=gateway.config)
        problems = tuple(gateway.problems())
        if dials_out(self.row.meta):
            problems += ("Envoy cannot dial out to other sites: let the agent run this gateway",)
        elif gateway.snapshot is not None and gateway.snapshot.tunnels is not None:
            sites = ", ".join(site.name for site in gateway.snapshot.tunnels.accepted)
            problems += (f"Envoy cannot call {sites}, whose gateways dial out: let the agent run this gateway",)
        destinations = gateway.snapshot.destinations.values() if gateway.snapshot else ()
        if name := next((one.service for one in destinations if one.stale), ""):
            problems += (f"CloseStaleConnections of {name} has no effect in Envoy: let the agent run this gateway",)
        traffic = Traffic(self.row.kind, own, problems=tuple(map(Problem, problems)), mesh_gateway=gateway.snapshot)
        return Resolved(gateway.config, [], True, traffic)
