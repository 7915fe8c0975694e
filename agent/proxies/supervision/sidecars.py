"""Decide which proxy processes this host runs, and which ACL token each gets.

The agent runs a proxy for each sidecar that is defined with `connect { sidecar_service }`, using the token of that
registration. With `proxy.config.supervise = false`, the user runs the proxy instead. `envoy/instances.py` decides which
listeners Envoy serves, and `supervisor.py` runs the processes.
"""

from collections.abc import Collection
from dataclasses import dataclass, field

from rostra.agent.definitions.proxy_kinds import BUILTIN
from rostra.agent.proxies.envoy.instances import Envoys
from rostra.agent.proxies.supervision.supervisor import ProxiesUnit, ProxyProcesses, Wanted
from rostra.mesh.gateways import MESH


@dataclass(eq=False)
class Sidecars:
    """Tells the process supervisor which proxies must run, and updates it whenever the registrations change.

    `http_addr` is the URL at which the proxies reach the agent.
    """

    envoys: Envoys
    processes: ProxyProcesses | ProxiesUnit
    http_addr: str
    log_level: str = ""
    is_shared: bool = False
    _builtin: dict[str, str] = field(default_factory=dict)  # the token of each built-in sidecar to run, by ID
    _gateways: dict[str, str] = field(default_factory=dict)  # the same for mesh gateways

    def start(self) -> None:
        """Start the proxies. Call this once the HTTP API is up, because a proxy requests its snapshot at once."""
        self.envoys.configs.tokens.on_change.append(self._compare)
        self.envoys.on_change.append(self._envoys_changed)
        self._compare()

    def set_log_level(self, log_level: str) -> None:
        """Set the log level of the processes that start from now on."""
        self.log_level = log_level
        self._compare()

    async def stop(self) -> None:
        self.envoys.configs.tokens.on_change.remove(self._compare)
        self.envoys.on_change.remove(self._envoys_changed)
        await self.processes.stop()

    def _envoys_changed(self) -> None:
        self._compare(self.envoys.last_changed)

    def _compare(self, proxy_ids: Collection[str] | None = None) -> None:
        """Recompute which of `proxy_ids` need a built-in proxy, and pass all required processes to the supervisor.

        If `proxy_ids` is None, every proxy is checked.
        """
        envoys = self.envoys
        if not envoys.is_decided:
            return
        services = envoys.local.with_draining
        for proxy_id in [*self._builtin, *self._gateways, *services] if proxy_ids is None else proxy_ids:
            service = services.get(proxy_id)
            can_run = service is not None and service.row.kind in BUILTIN
            if service and can_run and envoys.runs_builtin(proxy_id):
                is_gateway = service.row.kind == MESH
                group, other = (self._gateways, self._builtin) if is_gateway else (self._builtin, self._gateways)
                group[proxy_id] = envoys.configs.token_of(service)
                other.pop(proxy_id, None)
            else:
                self._builtin.pop(proxy_id, None)
                self._gateways.pop(proxy_id, None)
        of_envoy = envoys.processes()
        sidecars = dict(self._builtin)
        gateways = dict(self._gateways)
        handovers = dict(envoys.handovers)
        wanted = Wanted(self.http_addr, self.log_level, sidecars, self.is_shared, of_envoy, gateways, handovers)
        self.processes.follow(wanted)
