"""Prometheus finds its targets in our catalog, by the discovery that it has for Consul, and reads our metrics."""

import json
from collections.abc import Iterator

import pytest

from tests.support.hosts.prometheus import PROMETHEUS, targets
from tests.support.processes import Agent, Api, Processes, eventually, free_port

pytestmark = [
    pytest.mark.slow,
    pytest.mark.e2e,
    pytest.mark.skipif(PROMETHEUS is None, reason="no Prometheus: neither .peers/usr/bin/prometheus nor on the path"),
]


@pytest.fixture(scope="module")
def agent(module_processes: Processes) -> Agent:
    return module_processes.dev("watched")


@pytest.fixture(scope="module")
def prometheus(module_processes: Processes, agent: Agent) -> Iterator[Api]:
    """One that scrapes all instances with the tag `scraped`, each as if it were an agent.

    The job has no `format` parameter: its Accept header selects the text format.
    """
    directory = module_processes.directory / "prometheus"
    directory.mkdir()
    discovery = {"server": agent.api.address, "tags": ["scraped"], "refresh_interval": "1s"}
    labels = {"service": "service", "service_id": "instance", "node": "node", "service_metadata_rack": "rack"}
    settings = {
        "global": {"scrape_interval": "1s"},
        "scrape_configs": [
            {
                "job_name": "services",
                "metrics_path": "/v1/agent/metrics",
                "consul_sd_configs": [discovery],
                "relabel_configs": [
                    {"source_labels": [f"__meta_consul_{theirs}"], "target_label": ours}
                    for theirs, ours in labels.items()
                ],
            },
        ],
    }
    (directory / "prometheus.json").write_text(json.dumps(settings))  # JSON is YAML
    port = free_port(agent.host)
    process = module_processes.start(
        [
            str(PROMETHEUS),
            f"--config.file={directory}/prometheus.json",
            f"--storage.tsdb.path={directory}/data",
            f"--web.listen-address={agent.host}:{port}",
        ]
    )
    api = Api(agent.host, port)
    eventually("Prometheus is ready", lambda: api.get("/-/ready").status == 200, 30)
    yield api
    print(process.log[-6000:])  # shown where the test failed


def test_targets_follow_instances_and_metrics_are_scraped(agent: Agent, prometheus: Api) -> None:
    def register(name: str, instance: str, tag: str) -> None:
        service = {"Name": name, "ID": instance, "Tags": [tag], "Meta": {"rack": "7"}}
        agent.api.done("/v1/agent/service/register", {**service, "Address": agent.host, "Port": agent.ports.http})

    def is_up(instance: str) -> bool:
        return bool(targets(prometheus)[instance]["up"])

    register("web", "web-1", "scraped")
    register("web", "web-2", "other")
    register("db", "db-1", "scraped")
    eventually("both are scraped", lambda: is_up("web-1") and is_up("db-1"), 30)
    found = targets(prometheus)
    assert set(found) == {"web-1", "db-1"}
    assert found["web-1"]["service"] == "web"
    assert found["web-1"]["node"] == "watched"
    assert found["web-1"]["rack"] == "7"
    question = "/api/v1/query?query=consul_api_http_count{method='GET',path='v1/agent/metrics'}"
    assert eventually("our metrics", lambda: prometheus.get(question).json()["data"]["result"], 30)

    register("web", "web-2", "scraped")
    agent.api.done("/v1/agent/service/deregister/web-1")
    agent.api.done("/v1/agent/service/deregister/db-1")  # the last one of its name
    eventually("one came, two are gone", lambda: set(targets(prometheus)) == {"web-2"}, 30)
