"""`dns_config.allow_stale` and `dns_config.max_stale` limit the answers of a running agent, as in Consul."""

import pytest
from dnslib import RCODE

from tests.support.dns_client import query
from tests.support.processes import ProcessCluster, Processes, eventually

pytestmark = [pytest.mark.slow, pytest.mark.long]

LIMITS = {"never": "allow_stale = false", "briefly": 'max_stale = "2s"'}


def test_only_agents_with_a_limit_stop_answering_without_servers(processes: Processes) -> None:
    cluster = ProcessCluster(processes, ["s"], ["default", *LIMITS])
    cluster.start("s", "default")
    for name, limit in LIMITS.items():
        cluster.start(name, flags=[f"-hcl=dns_config {{ {limit} }}"])
    cluster.wait_until_healthy(60)
    service = {"Node": "n", "Address": "192.0.2.1", "Service": {"Service": "db"}}
    cluster.agents["s"].api.done("/v1/catalog/register", service)

    def rcodes() -> list[str]:
        clients = (cluster.agents[name] for name in cluster.client_names)
        return [RCODE[query(one.host, one.ports.dns, "db.service.consul").header.rcode] for one in clients]

    eventually("all answer", lambda: rcodes() == ["NOERROR"] * 3)
    cluster.agents["s"].process.kill_tree()
    eventually("the limits apply", lambda: rcodes() == ["NOERROR", "SERVFAIL", "SERVFAIL"], 25)
    cluster.start("s")
    eventually("all answer again", lambda: rcodes() == ["NOERROR"] * 3, 60)
