"""The Prometheus and Grafana files of `deploy/monitoring`, tested with a real Prometheus on a mesh with ACLs.

The long form has 3 servers, 10 agents and 21 sidecars: `pytest -s -m long tests/e2e/observability/test_monitoring.py`.
"""

import json
import re
import shutil
import subprocess
import sys
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from ipaddress import ip_address
from itertools import cycle, product
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from urllib.parse import quote

import pytest
from dnslib import DNSRecord

from tests.support.hosts.prometheus import PROMETHEUS
from tests.support.processes import REPO, Agent, Api, Process, ProcessCluster, Processes, eventually, free_port, run
from tests.support.processes import processes as own_processes
from tests.support.traffic import App, At, ask, caller, needs_envoy, serve, write

MONITORING = REPO / "deploy/monitoring"
ROLE = REPO / "deploy/ansible/roles/rostra_monitoring"
ROOT = str(uuid.uuid4())
#: The dashboard and the alerts for links need a second site, so test_operate_links.py checks their metrics.
BOARDS = sorted(path for path in MONITORING.glob("*.json") if path.stem != "links")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.e2e,
    needs_envoy,
    pytest.mark.skipif(PROMETHEUS is None, reason="no Prometheus: neither .peers/usr/bin/prometheus nor on the path"),
]


class Watched(NamedTuple):
    agent: Agent
    prometheus: Api
    process: Process
    cluster: ProcessCluster
    use: Callable[[], None]

    def ask(self, question: str) -> list[Any]:
        answer = self.prometheus.get(f"/api/v1/query?query={quote(question)}").json()
        assert answer["status"] == "success", f"{question}: {answer}"
        return list(answer["data"]["result"])

    def until(self, question: str) -> None:
        """It has an answer."""
        eventually(question, lambda: self.ask(question), 30, 0.1)


def _cluster(processes: Processes, servers: int, clients: int) -> ProcessCluster:
    file = processes.directory / "watched.json"
    names = [f"s{i + 1}" for i in range(servers)], [f"c{i + 1}" for i in range(clients)]
    cluster = ProcessCluster(processes, *names, f"-config-file={file}")
    https = free_port(cluster.hosts["s1"])
    tokens = {"initial_management": ROOT, "default": ROOT}
    acl = {"enabled": True, "default_policy": "deny", "tokens": tokens}
    file.write_text(
        json.dumps({"ports": {"https": https}, "acl": acl, "service": {"name": "rostra-agent", "port": https}})
    )
    cluster.start()
    cluster.wait_until_healthy(60)
    web = {"Name": "web", "Port": 80, "Meta": {"metrics_port": "9102", "metrics_path": "/numbers"}}
    web |= {"Check": {"TTL": "1h"}, "Connect": {"SidecarService": {}}}
    cluster.agents["s1"].api.done("/v1/agent/service/register", web)
    return cluster


def _mesh(hosts: list[Agent], app: App) -> list[At]:
    """On each, `shop` calls `api` through Envoy and `db` through the built-in proxy. Where it reaches them."""
    but_secret = [
        {"Action": "deny", "HTTP": {"PathExact": "/secret"}},
        {"Action": "allow", "HTTP": {"PathPrefix": "/"}},
    ]
    write(
        hosts[0],
        {"Kind": "service-defaults", "Name": "api", "Protocol": "http"},
        {"Kind": "service-intentions", "Name": "api", "Sources": [{"Name": "shop", "Permissions": but_secret}]},
        {"Kind": "service-intentions", "Name": "db", "Sources": [{"Name": "shop", "Action": "allow"}]},
    )
    for host, name in zip(hosts if len(hosts) > 1 else 2 * hosts, cycle(("api", "db"))):
        serve(host, name, SimpleNamespace(name=name, host=app.host, port=app.port))
    return [at for host in hosts for at in caller(host, "shop", "api", "db")]


def _use(agent: Agent, app: App, upstreams: list[At]) -> None:
    """Does once all that a dashboard shows."""
    for at in upstreams:
        eventually("the mesh carries", partial(_answers, at, "/", 200), 60, 0.1)
    for status in (302, 404, 501, 200):
        app.status = partial(int, status)
        eventually(f"api answers {status}", partial(_answers, upstreams[0], "/", status))
    eventually("a request is denied", partial(_answers, upstreams[0], "/secret", 403))
    agent.api.done("/v1/kv/a", b"1")
    agent.api.done("/v1/txn", [{"KV": {"Verb": "delete", "Key": "a"}}])
    agent.api.done("/v1/acl/token", {})
    for verb in ("register", "deregister"):
        agent.api.done(f"/v1/catalog/{verb}", {"Node": "outside", "Address": "192.0.2.1"})
    for name, kind in (("api.service.consul", "A"), (ip_address(agent.host).reverse_pointer, "PTR")):
        DNSRecord.question(name, kind).send(agent.host, agent.ports.dns, tcp=True, timeout=60)


def _answers(at: At, path: str, status: int) -> bool:
    return ask(at, path).status == status


def _token(agent: Agent) -> str:
    """With the rights that the role gives, and no more."""
    (rules,) = re.findall(r"rules: '(.+)'", (ROLE / "tasks/main.yml").read_text())
    agent.api.done(f"/v1/acl/policy?token={ROOT}", {"Name": "rostra-monitoring", "Rules": rules})
    made = agent.api.put(f"/v1/acl/token?token={ROOT}", {"Policies": [{"Name": "rostra-monitoring"}]})
    return str(made.json()["SecretID"])


def _configure(directory: Path, agent: Agent, is_large: bool) -> None:
    """As the role does, in one file: `scrape_config_files` is younger than the versions that tests can have."""
    token = _token(agent)
    (directory / "token").write_text(token)
    assert agent.data_dir is not None
    shutil.copy(agent.data_dir / "tls/anchors.pem", directory / "ca.pem")
    shutil.copy(MONITORING / "rules.yml", directory)
    scrape = (MONITORING / "scrape.yml").read_text().replace("127.0.0.1:8500", agent.api.address)
    version = subprocess.run([str(PROMETHEUS), "--version"], capture_output=True, text=True, check=True)
    if re.search(r"version 2\.(1\d|2[0-7])\.", version.stdout + version.stderr):  # these do not know `authorization`
        scrape = scrape.replace("        authorization: {credentials_file: token}", f"        token: {token}")
        scrape = scrape.replace("authorization: {credentials_file: token}", "bearer_token_file: token")
    every_s = 5 if is_large else 1
    # A scrape may take no longer than its interval, and Envoy has much to say.
    scrape = scrape.replace("name: rostra-proxies", f"name: rostra-proxies\n    scrape_interval: {3 * every_s}s")
    often = f"global: {{scrape_interval: {every_s}s, evaluation_interval: 1s}}\nrule_files: [rules.yml]\n"
    (directory / "prometheus.yml").write_text(often + scrape)


@pytest.fixture(scope="module", params=[(1, 0), pytest.param((3, 10), marks=pytest.mark.long)], ids=["small", "large"])
def watched(request: pytest.FixtureRequest) -> Iterator[Watched]:
    with own_processes() as processes:
        cluster = _cluster(processes, *request.param)
        agent = cluster.agents["s1"]
        clients = [cluster.agents[name] for name in cluster.client_names]
        directory = processes.directory / "monitoring"
        port = free_port(agent.host)
        directory.mkdir()
        _configure(directory, agent, bool(clients))
        flags = [f"--config.file={directory}/prometheus.yml", f"--storage.tsdb.path={directory}/data"]
        process = processes.start([str(PROMETHEUS), *flags, f"--web.listen-address={agent.host}:{port}"])
        with closing(App(agent.host, "app")) as app:
            use = partial(_use, agent, app, _mesh(clients or [agent], app))
            found = Watched(agent, Api(agent.host, port), process, cluster, use)
            use()
            found.until('up{job="rostra",node="s1",dc="dc1"} == 1')
            yield found


def test_every_host_and_proxy_is_scraped_without_a_warning(watched: Watched) -> None:
    hosts = len(watched.cluster.agents)
    sidecars = sum(len(one.api.get("/v1/agent/connect/proxies").json()) for one in watched.cluster.agents.values())

    def are_up() -> bool:
        targets = watched.prometheus.get("/api/v1/targets?state=active").json()["data"]["activeTargets"]
        states = Counter(one["lastError"] or one["health"] for one in targets if one["labels"]["job"] != "services")
        assert states == {"up": 2 * hosts}, str(states)
        return True

    eventually("all are scraped", are_up, 30, 0.2)
    watched.until(f"sum(min by (node, app) (envoy_server_live)) == {sidecars}")
    assert not re.findall(r"(?i)level=(?:warn|error).*scrape.*", watched.process.log)
    series = {one["metric"]["job"]: one["value"][1] for one in watched.ask("max by (job) (scrape_samples_scraped)")}
    print(f"{hosts} hosts and {sidecars} sidecars scraped, 0 warnings (bar 0); most series of one host: {series}")
    for agent, path in product(watched.cluster.agents.values(), ("?format=prometheus", "/proxies")):
        lines = agent.api.get(f"/v1/agent/metrics{path}", timeout_s=60).text.splitlines()
        # Older versions of Prometheus drop what is there twice without a word.
        assert not [one for one, n in Counter(line.rpartition(" ")[0] for line in lines).items() if one and n > 1]


def test_each_metric_has_one_type_which_matches_consul_or_envoy(watched: Watched) -> None:
    wanted = {
        "counter": "consul_raft_apply consul_raft_state_leader consul_rpc_request envoy_tcp_downstream_cx_total",
        "gauge": "consul_autopilot_healthy consul_members_servers consul_xds_server_streams envoy_server_uptime",
        "summary": "consul_raft_leader_lastContact consul_dns_domain_query consul_catalog_register consul_api_http",
        "histogram": "rostra_raft_commit_time_seconds envoy_cluster_upstream_rq_time",
    }

    def are_right() -> bool:
        known = watched.prometheus.get("/api/v1/metadata").json()["data"]
        types = {name: {one["type"] for one in known[name]} for name in known}
        assert not [name for name in types if len(types[name]) > 1 or types[name] - wanted.keys()]
        assert not [name for kind in wanted for name in wanted[kind].split() if types.get(name) != {kind}]
        return True

    eventually("the types are right", are_right, 30, 0.5)


def test_the_dashboards_that_consul_and_envoy_publish_find_data(watched: Watched) -> None:
    def listed() -> str:
        watched.use()
        done = run(
            [sys.executable, str(MONITORING / "published.py"), f"http://{watched.prometheus.address}"], timeout_s=99
        )
        assert done.status == 0, (re.findall("NO DATA.*", done.out), done.err)
        return done.out

    print(eventually("all have data", listed, 30, 1))


def test_agents_and_services_with_metrics_metadata_are_discovered(watched: Watched) -> None:
    def found() -> dict[str, dict[str, Any]]:
        active = watched.prometheus.get("/api/v1/targets?state=active").json()["data"]["activeTargets"]
        return {target["labels"].get("service", "an agent"): target for target in active}

    targets = eventually("both", lambda: found() if len(found()) > 1 else {}, 30)
    assert set(targets) == {"an agent", "web"}  # its sidecar has the same meta, and is left out
    assert targets["web"]["scrapeUrl"] == f"http://{watched.agent.host}:9102/numbers"


@pytest.mark.parametrize("board", BOARDS, ids=lambda path: path.stem)
def test_every_panel_shows_something(watched: Watched, board: Path) -> None:
    panels = json.loads(board.read_text())["panels"]
    for status in ("pass", "fail", "pass") if "consul_check_" in board.read_text() else ():
        watched.agent.api.done(f"/v1/agent/check/{status}/service:web?token={ROOT}")
        value = {"pass": 0, "fail": 2}[status]
        watched.until(f'consul_check_status{{service="web",check="service:web"}} == {value}')
    for panel in panels:
        for target in panel["targets"]:
            question = target["expr"].replace("$dc", "dc1").replace("$node", "s1").replace("$service", ".+")
            watched.until(question)


def test_every_alert_uses_metrics_that_agents_export(watched: Watched) -> None:
    def evaluated() -> list[dict[str, Any]]:
        groups = watched.prometheus.get("/api/v1/rules").json()["data"]["groups"]
        rules = [rule for group in groups if group["name"] != "rostra-links" for rule in group["rules"]]
        return rules if all(rule["health"] == "ok" for rule in rules) else []

    rules = eventually("all rules are evaluated", evaluated, 30)
    # Only some hosts have these: see test_gateways.py, test_jwt_routes.py and unit/agent/telemetry/test_statsd.py.
    rare = {"consul_mesh_gateway_cert_expiry", "consul_mesh_proxy_jwks_failing", "consul_telemetry_failures"}
    assert len({rule["name"] for rule in rules}) == len(rules)
    for rule in rules:
        asked = set(
            re.findall(r"\b(?:(?:consul|rostra|envoy)_(?!process|source_|destination_)\w+|up\b)", rule["query"])
        )
        assert asked, rule
        for name in asked - rare:
            watched.until(name)
        assert set(rule["annotations"]) == {"summary", "description", "action"}, rule["name"]


@pytest.mark.long
def test_each_alert_fires_when_it_should() -> None:
    beside = Path(str(PROMETHEUS)).with_name("promtool")
    promtool = str(beside) if beside.exists() else shutil.which("promtool")
    if promtool is None:
        pytest.skip("no promtool: conda-forge has Prometheus without it")
    done = subprocess.run(
        [promtool, "test", "rules", MONITORING / "rules_test.yml"], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
