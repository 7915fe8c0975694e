"""What operators and their tools do: save snapshots, scrape proxies, read flows, and transfer leadership."""

import random

from tests.soak.cluster import CLIENTS, NODES, SERVERS, Client
from tests.soak.records import RecordWriter
from tests.soak.schedule import Activity

#: How long after its start a leadership transfer counts as an injected fault.
TRANSFER_S = 5.0


class OperatorLoad:
    def __init__(self, client: Client, records: RecordWriter) -> None:
        self._client = client
        self._records = records

    def intervals_s(self) -> dict[Activity, float]:
        return {self.save_snapshot: 50.0, self.scrape_proxies: 30.0, self.read_flows: 45.0, self.transfer_leader: 100.0}

    async def save_snapshot(self, number: int) -> None:
        await self._client.request(NODES[number % len(NODES)], "GET", "/v1/snapshot")

    async def scrape_proxies(self, number: int) -> None:
        await self._client.request(CLIENTS[number % len(CLIENTS)], "GET", "/v1/agent/metrics/proxies")

    async def read_flows(self, number: int) -> None:
        await self._client.request(random.choice(NODES), "GET", "/v1/connect/flows?since=5m")

    async def transfer_leader(self, number: int) -> None:
        """Transfer leadership to the next server."""
        leader = (await self._client.json("c1", "GET", "/v1/status/leader")).rpartition(":")[0]
        position = [self._client.host(name) for name in SERVERS].index(leader)
        successor = SERVERS[(position + 1) % len(SERVERS)]
        self._records.write("fault", what=f"leadership transfer to {successor}", until=self._records.now() + TRANSFER_S)
        await self._client.request("c1", "POST", f"/v1/operator/raft/transfer-leader?id={successor}")
