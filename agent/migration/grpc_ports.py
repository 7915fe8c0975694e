"""Consul's gRPC ports, and the Envoys that depend on them: Nomad's sidecars, gateways and stand-alone proxies.

Rostra does not run these proxies. They get their endpoints from whichever agent answers on those ports, and Consul's
catalog loses each host that is retired. So the ports must move to this agent before `finalize`.
"""

from rostra.agent.context import Agent
from rostra.agent.definitions.definition import SIDECAR_SUFFIX
from rostra.agent.migration.attachment import Attachment
from rostra.agent.migration.consul import ConsulAgent
from rostra.agent.migration.obstacles import DIFFERENT_ROOTS, has_shared_root
from rostra.agent.registration.proxy_choice import NOMAD_PREFIX
from rostra.mesh.fields import Json
from rostra.runtime.migration.front import is_grpc_moved, listeners_of
from rostra.wire.errors import Conflict

_NOMAD_CLIENT = f"{NOMAD_PREFIX}client-"


class GrpcPorts:
    def __init__(self, agent: Agent, consul: ConsulAgent, attachment: Attachment) -> None:
        self._agent = agent
        self._consul = consul
        self._attachment = attachment
        # Both are assumed until Consul's agent has been asked.
        self._consul_has_grpc = True
        self._has_mesh = True

    def dependents(self) -> list[str]:
        """Return the IDs of the services that depend on Consul's gRPC ports.

        In a cluster with a mesh, that includes a Nomad client without any sidecar, because it may get one at any time.
        """
        if not self._consul_has_grpc:
            return []
        return [one for one in self._candidates() if self._has_mesh or not one.startswith(_NOMAD_CLIENT)]

    async def inspect(self) -> None:
        """Update what `dependents` knows of Consul's agent. Raises RostraError."""
        if self._candidates():
            settings = await self._settings()
            self._consul_has_grpc = bool(_addresses(settings))
            self._has_mesh = settings["ConnectEnabled"] and await has_shared_root(self._agent, self._consul)

    async def check(self) -> None:
        """Raise Conflict if an Envoy could not use this agent in place of Consul's."""
        config = self._agent.config
        settings = await self._settings()
        found = [
            f"Consul serves gRPC on {address}, which cannot be moved: use a TCP address instead"
            for address in _addresses(settings)
            if address.startswith("unix:")
        ]
        if any(protocol == "grpc_tls" for protocol, *_ in listeners_of(settings)):
            if not (config.grpc_cert_file or config.auto_encrypt):
                found.append("set tls.grpc.cert_file and key_file as in Consul's agent")
            if (settings.get("TLS") or {}).get("GRPC", {}).get("VerifyIncoming") and not config.grpc_verify:
                found.append("set tls.grpc.verify_incoming as in Consul's agent")
        if not await has_shared_root(self._agent, self._consul):
            found.append(DIFFERENT_ROOTS)
        if found:
            raise Conflict("; ".join(found))

    def _candidates(self) -> list[str]:
        if is_grpc_moved(self._attachment.ports) or self._attachment.is_retired:
            return []
        ids = set(self._attachment.services)
        ids -= {one + SIDECAR_SUFFIX for one in ids if not one.startswith(NOMAD_PREFIX)}  # for `migrate sidecar`
        proxies = {service_id for service_id, copy in self._agent.local.services.items() if copy.row.kind}
        return sorted(
            one for one in ids if one in proxies or one.endswith(SIDECAR_SUFFIX) or one.startswith(_NOMAD_CLIENT)
        )

    async def _settings(self) -> Json:
        return dict((await self._consul.read("/v1/agent/self"))["DebugConfig"])


def _addresses(settings: Json) -> list[str]:
    return [*(settings.get("GRPCAddrs") or ()), *(settings.get("GRPCTLSAddrs") or ())]
