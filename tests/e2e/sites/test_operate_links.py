"""The operator's view of two linked sites: `rostra doctor`, the metrics behind the alerts, and the web UI.

The tests run in order: the last ones stop the primary.
"""

import json
import re
from typing import NamedTuple

import pytest

from tests.support.browser import Visit, chromium
from tests.support.processes import REPO, Agent, Processes, eventually

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

MONITORING = REPO / "deploy/monitoring"


class Pair(NamedTuple):
    primary: Agent
    secondary: Agent
    config_file: str  # the secondary's


@pytest.fixture(scope="module")
def pair(module_processes: Processes) -> Pair:
    primary = module_processes.server("s1")
    token = eventually("a link token", lambda: primary.api.request("POST", "/v1/link/token", {"Name": "dc2"}).json())
    file = module_processes.directory / "dc2.json"
    settings = {"datacenter": "dc2", "primary_datacenter": "dc1", "link_token": token["Token"]}
    file.write_text(json.dumps(settings))
    secondary = module_processes.server("r1", f"-config-file={file}")
    settings |= {"server": True, "bootstrap": True, "node_name": "r1", "bind_addr": secondary.host}
    file.write_text(json.dumps(settings | {"data_dir": str(secondary.data_dir)}))
    for agent, service in ((primary, "billing"), (secondary, "search")):
        agent.api.done("/v1/agent/service/register", {"Name": service, "Port": 80})
    eventually("dc2 reads dc1", lambda: "billing" in secondary.api.get("/v1/catalog/services?dc=dc1").json(), 20)
    return Pair(primary, secondary, str(file))


def link_findings(processes: Processes, pair: Pair) -> dict[str, tuple[str, str]]:
    """Return {test: (status, text)} of the secondary's link tests."""
    report = json.loads(processes.rostra("doctor", "-format=json", f"-config-file={pair.config_file}").out)
    names = ("links", "primary", "link-levels", "replication", "local-overrides")
    return {one["Name"]: (one["Status"], one["Found"]) for one in report["Findings"] if one["Name"] in names}


def test_doctor_reports_a_local_deny_at_a_healthy_secondary(module_processes: Processes, pair: Pair) -> None:
    pair.secondary.api.done("/v1/operator/overrides/intention?source=web&destination=search")
    found = link_findings(module_processes, pair)
    assert found.pop("local-overrides") == ("fault", "local overrides apply only at this site (local denies: 1)")
    assert list(found.values()) == 4 * [("healthy", "")]
    assert pair.secondary.api.get("/v1/internal/link-diagnosis").json()["Followers"] == ["dc2"]


def test_alerts_and_dashboard_use_metrics_that_a_secondary_exports(pair: Pair) -> None:
    """These sites have no mesh gateways; test_mesh_check_sites.py covers their metrics."""
    queries = (MONITORING / "rules.yml").read_text() + (MONITORING / "links.json").read_text()
    used = set(re.findall(r"\bconsul_(?:link|replication)_\w+", queries))
    assert "consul_link_up" in used

    def are_exported() -> bool:
        text = pair.secondary.api.get("/v1/agent/metrics?format=prometheus").text
        assert used - set(re.findall(r"(?m)^\w+", text)) == {"consul_link_gateways", "consul_link_gateways_healthy"}
        return 'consul_link_up{datacenter="dc1"} 1' in text

    eventually("all metrics are exported", are_exported)


def test_both_sites_show_the_replication_without_acls(pair: Pair) -> None:
    assert re.search(r"Its replication: +running", pair.primary.said("link", "status"))
    assert re.search(r"Replication: +running, from dc1", pair.secondary.said("link", "status"))


@pytest.mark.long
def test_web_ui_shows_a_new_datacenter_without_a_reload(pair: Pair) -> None:
    with chromium() as browser:
        tab = Visit(browser, pair.secondary.api.address)
        tab.page.route("**/v1/catalog/datacenters", lambda route: route.fulfill(json=["dc2"]))
        tab.open("services", "search")
        tab.sees("dc2", within=".brand")
        assert tab.field("Datacenter").count() == 0

        tab.page.unroute("**/v1/catalog/datacenters")

        tab.field("Datacenter").select_option("dc1")
        tab.sees("billing")
        assert tab.faults == []


@pytest.mark.long
def test_web_ui_switches_sites_and_keeps_the_last_known_data(pair: Pair) -> None:
    with chromium() as browser:
        at_primary = Visit(browser, pair.primary.api.address)
        at_primary.open("links", "Secondaries", "dc2", "running")
        assert at_primary.faults == []

        tab = Visit(browser, pair.secondary.api.address)
        tab.open("services", "search")
        tab.open("links", "dc1", "active", "running")
        tab.field("Datacenter").select_option("dc1")
        tab.page.wait_for_url("**/ui/links?dc=dc1")
        tab.page.get_by_role("link", name="Services").click()
        tab.sees("billing")
        assert "search" not in tab.page.inner_text("main")
        tab.open("flows?dc=dc1", "No matching traffic")
        tab.open("audit?dc=dc1", "This view is local only")

        tab.page.goto(f"{tab.origin}/ui/dc1/kv/create")
        tab.page.wait_for_url("**/ui/kv?new=true&dc=dc1")
        tab.field("Key").fill("made")
        tab.field("Value").fill("in the UI")
        assert "rostra kv put -datacenter=dc1 " in tab.command("Save")
        tab.press("Save")
        tab.page.wait_for_url("**/ui/kv?dc=dc1&key=made")
        assert pair.primary.api.keys("made")
        assert pair.secondary.api.get("/v1/kv/made").status == 404

        tab.open("nodes?dc=dc1", "s1")
        pair.primary.process.kill_tree()
        tab.sees("Cannot reach the datacenter dc1")
        tab.page.reload()
        tab.sees("Cannot reach the datacenter dc1", "s old", "s1")
        tab.page.get_by_role("link", name="Show the links of dc2").click()
        tab.sees("dc1", "failing")
        assert tab.faults == []


def test_doctor_reports_a_failing_link_with_its_time_and_reason(module_processes: Processes, pair: Pair) -> None:
    if pair.primary.process.popen.poll() is None:
        pair.primary.process.kill_tree()
    eventually("the link fails", lambda: pair.secondary.api.get("/v1/link/dc1").json()["State"] == "failing", 20)
    status, text = link_findings(module_processes, pair)["links"]
    assert status == "fault"
    assert re.fullmatch(r"the link to dc1 has been failing since 20\S+Z: .+", text)
