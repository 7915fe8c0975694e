"""Fetch a mesh gateway's snapshots from the local agent."""

from collections.abc import Callable

from rostra.connect_proxy.gateway.serve import Gateway
from rostra.connect_proxy.gateway.snapshot import GatewaySnapshot
from rostra.connect_proxy.source import AgentClient, AgentSource


class GatewaySource(AgentSource):
    """A source that long-polls the agent for the snapshots of one registered mesh gateway."""

    def __init__(
        self, client: AgentClient, gateway: Gateway, proxy_id: str, read_token: Callable[[], str] | None
    ) -> None:
        super().__init__(
            client, gateway.log, lambda _: None, proxy_id=proxy_id, read_token=read_token, obey=gateway.obey
        )
        self._gateway = gateway
        gateway.flows.tell = self.tell_flows

    def _apply(self, document: bytes | bytearray) -> bool:
        snapshot = GatewaySnapshot.from_json(document)
        self._is_closed = snapshot.is_closed
        self._gateway.use(snapshot)
        return True
