"""The web UI's actions on servers and on a rotation, and the UI of a cluster without a leader or over HTTPS."""

import pytest

from tests.support.acl.default_deny import CLOSED, MANAGEMENT
from tests.support.acl.management import AclApi
from tests.support.browser import ApiWithToken, Visit, chromium
from tests.support.browser_mistakes import FAILURES, check_cancellation, check_failure
from tests.support.processes import ProcessCluster, eventually, free_port, new_host

pytestmark = [pytest.mark.slow, pytest.mark.e2e, pytest.mark.long]


@pytest.fixture(scope="module")
def browser():
    with chromium() as found:
        yield found


def test_operator_changes_the_servers_rotates_past_a_straggler_and_loses_the_leader(browser, processes):
    no_cleanup = "-hcl=autopilot { cleanup_dead_servers = false }"
    cluster = ProcessCluster(processes, ["t1", "t2", "t3"], ["d1", "t4"], CLOSED, no_cleanup)
    cluster.start("t1", "t2", "t3", "d1")
    api = AclApi(cluster.agents["t1"].host, cluster.agents["t1"].ports.http)
    eventually("the client is there", lambda: "d1" in str(api("GET", "catalog/nodes")), 30)
    tab = Visit(browser, f"{api.host}:{api.port}", MANAGEMENT)

    def act(visit, label):
        visit.press(label)
        visit.confirm()

    def make_mistakes_and_act(view, label, name):
        for failure in FAILURES:
            token = api.put("token", Policies=[{"Name": "global-management"}])
            other = Visit(browser, f"{api.host}:{api.port}", token["SecretID"])
            other.accessor = token["AccessorID"]
            with other.context:
                other.open(view)
                check_failure(other, api, failure, lambda: act(other, label))  # noqa: B023
        tab.open(view)
        check_cancellation(tab, label, name)
        act(tab, label)

    leader = api("GET", "status/leader")[1]
    make_mistakes_and_act("servers", "Make leader", "to t")
    eventually("another leads", lambda: api("GET", "status/leader")[1] not in ("", leader))

    cluster.server_names.append("t4")
    cluster.start("t4")
    make_mistakes_and_act("servers", "Admit", "t4")
    tab.sees("t4", "voter", within='[aria-label="Raft peers"] tr')
    cluster.agents["t4"].process.kill_tree()
    make_mistakes_and_act("servers", "Remove", "t4")
    eventually("it is removed", lambda: len(api("GET", "status/peers")[1]) == 3)

    ApiWithToken(cluster.agents["d1"].api, MANAGEMENT).get("/v1/agent/connect/ca/leaf/web").json()
    cluster.agents["d1"].process.kill_tree()
    tab.open("ca")
    act(tab, "Rotate root")
    tab.press("Pause")  # it is confirmed only after the step has ended
    slow, tab = tab, Visit(browser, f"{api.host}:{api.port}", MANAGEMENT)
    make_mistakes_and_act("ca?pending-nodes=d1", "Skip", "d1")
    tab.sees("previous", within='[aria-label="Roots"] tr')
    slow.confirm()
    slow.sees("Could not pause the rotation", within=".notices")
    act(tab, "Roll back")
    tab.page.get_by_role("button", name="Roll back", exact=True).wait_for(state="detached")
    assert "new root signs" not in tab.page.inner_text("main")

    tab.open("kv?key=draft")
    tab.field("Value").fill("kept")
    for name in ("t2", "t3"):
        cluster.agents[name].process.kill_tree()
    tab.open("servers")
    tab.sees("Leadernone", within=".tile")
    tab.sees("t1", "t2", "t3", within='[aria-label="Raft peers"]')
    tab.sees("No cluster leader", "You have unsaved changes to the key draft")
    assert tab.page.get_by_role("button", name="Remove", exact=True).count() == 0
    assert tab.faults == slow.faults == []


def test_login_and_edit_over_https(browser, processes):
    host = new_host()
    port = free_port(host)
    agent = processes.server("s1", CLOSED, f"-https-port={port}", host=host, wait=False)
    api = AclApi(agent.host, agent.ports.http)
    eventually("the management token exists", lambda: api("GET", "acl/token/self")[0] == 200, 30)
    tab = Visit(browser, f"{host}:{port}", ignore_https_errors=True)
    tab.origin = f"https://{host}:{port}"

    tab.open("kv?key=secure", "ACL token")
    assert "unencrypted" not in tab.page.inner_text("main")
    tab.field("SecretID").fill(MANAGEMENT)
    tab.press("Log in")
    tab.field("Value").fill("abc")
    tab.press("Save")

    tab.sees("Saved.")
    assert api("GET", "kv/secure")[1][0]["Value"] == "YWJj"
    assert tab.faults == []
