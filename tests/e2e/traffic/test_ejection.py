"""Which failures of HTTP requests make an Envoy caller leave an instance, and that it never refuses for that reason."""

from collections import Counter
from contextlib import ExitStack, closing
from itertools import count

import pytest

from tests.support.mesh_entries import entry
from tests.support.processes import eventually, free_port
from tests.support.traffic import ONE_THREAD, App, ask, counted, needs_envoy, reaches, who, write

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_envoy]

HERE = {"Region": "north", "Zone": "a"}
ELSEWHERE = {"Region": "south", "Zone": "b"}
_NUMBERS = count()


def long(*values):
    return pytest.param(*values, marks=pytest.mark.long)


class Service(ExitStack):
    """An HTTP service with a name of its own, and a spare service."""

    def __init__(self, agent):
        super().__init__()
        self.agent = agent
        self.name = f"api-{next(_NUMBERS)}"
        self.spare = f"{self.name}-spare"
        self.failover = {"Failover": {"*": {"Service": self.spare}}}

    def instances(self, number, service="", *, has_sidecar=True, **fields):
        apps = [self.enter_context(closing(App(self.agent.host, f"app-{next(_NUMBERS)}"))) for _ in range(number)]
        for app in apps:
            sidecar = {"Port": free_port(app.host), "Checks": [], "Proxy": {"LocalServiceAddress": app.host}}
            check = {"CheckID": app.name, "Name": "up", "TTL": "1h", "Status": "passing", "DisableFlapDamping": True}
            mesh = {"Connect": {"SidecarService": sidecar | fields}} if has_sidecar else {}
            self.register(ID=app.name, Name=service or self.name, Port=app.port, Check=check, **mesh, **fields)
        return apps

    def behind_gateway(self):
        name = f"exit-{self.name}"
        write(self.agent, entry("terminating-gateway", name, Services=[{"Name": self.name}, {"Name": self.spare}]))
        self.register(ID=name, Name=name, Kind="terminating-gateway", Port=free_port(self.agent.host))

    def caller(self, resolver, kind="sidecar", **config):
        """Write the resolver, and return where a new caller reaches the service."""
        write(self.agent, entry("service-resolver", self.name, **resolver))
        name = f"web-{next(_NUMBERS)}"
        host = self.agent.host
        port = free_port(host)
        if kind == "ingress":
            listener = {"Port": port, "Protocol": "http", "Services": [{"Name": self.name, "Hosts": ["*"]}]}
            write(self.agent, entry("ingress-gateway", name, Listeners=[listener]))
            self.register(ID=name, Name=name, Kind="ingress-gateway")
        else:
            upstream = {"DestinationName": self.name, "LocalBindAddress": host, "LocalBindPort": port, "Config": config}
            sidecar = {"Port": free_port(host), "Checks": [], "Locality": HERE, "Proxy": {"Upstreams": [upstream]}}
            self.register(ID=name, Name=name, Locality=HERE, Connect={"SidecarService": sidecar})
        return host, port

    def register(self, **fields):
        self.agent.api.done("/v1/agent/service/register", {"Address": self.agent.host, **fields})
        self.callback(self.agent.api.put, f"/v1/agent/service/deregister/{fields['ID']}")


@pytest.fixture(scope="module")
def agent(module_processes):
    found = module_processes.agent("solo", "-dev", ONE_THREAD, '-hcl=proxy { drain_timeout = "0s" }')
    eventually("it is ready", found.is_registered, 20)
    write(found, entry("proxy-defaults", "global", Config={"protocol": "http"}))
    return found


@pytest.fixture
def api(agent):
    with Service(agent) as service:
        yield service


def names(apps):
    return [app.name for app in apps]


def respond(apps, status):
    for app in apps:
        app.status = lambda: status


def fail_requests(at, apps, **headers):
    """Get enough errors in a row to eject one instance, but not a second one."""
    respond(apps, 500)
    assert counted(at, 9, method="POST", **headers) == {500: 9}
    respond(apps, 200)


@pytest.mark.parametrize("kind", ["sidecar", long("ingress")])
def test_own_errors_cause_no_failover(api, kind):
    (primary,) = api.instances(1)
    spare = api.instances(1, api.spare)
    at = api.caller(api.failover, kind)
    reaches(at, primary.name)

    fail_requests(at, [primary, *spare])

    assert counted(at, 30) == {primary.name: 30}


def test_own_errors_move_no_request_to_another_locality(api):
    (near,) = api.instances(1, Locality=HERE)
    far = api.instances(1, Locality=ELSEWHERE)
    at = api.caller({"PrioritizeByLocality": {"Mode": "failover"}})
    reaches(at, near.name)

    fail_requests(at, [near, *far])

    assert counted(at, 30) == {near.name: 30}


@pytest.mark.parametrize(
    ("policy", "number", "has_sidecar"), [("ring_hash", 2, True), ("maglev", 3, True), long("ring_hash", 3, False)]
)
def test_own_errors_move_no_session(api, policy, number, has_sidecar):
    apps = api.instances(number, has_sidecar=has_sidecar)
    if not has_sidecar:
        api.behind_gateway()
    at = api.caller({"LoadBalancer": {"Policy": policy, "HashPolicies": [{"Field": "header", "FieldValue": "user"}]}})

    def sessions():
        return [who(ask(at, user=str(user))) for user in range(60)]

    eventually("all serve", lambda: set(sessions()) == set(names(apps)), 30, 0.1)
    before = sessions()

    fail_requests(at, apps, user="0")

    assert sessions() == before


@pytest.mark.parametrize(
    ("status", "config", "has_sidecar"),
    [
        (503, {}, True),
        (500, {"passive_health_check": {"max_failures": 2, "max_ejection_percent": 100}}, True),
        (503, {}, False),
    ],
)
def test_ejection_of_all_instances_refuses_no_request(api, status, config, has_sidecar):
    primaries = api.instances(2, has_sidecar=has_sidecar)
    apps = primaries + api.instances(1, api.spare, has_sidecar=has_sidecar)
    if not has_sidecar:
        api.behind_gateway()
    at = api.caller(api.failover, **config)
    reaches(at, *names(primaries))
    respond(apps, status)
    eventually("the spare fails too", lambda: ask(at, method="POST").headers["x-app"] == apps[-1].name, 30, 0)

    answered = Counter(ask(at, method="POST").headers["x-app"] for _ in range(40))
    respond(apps, 200)

    assert set(answered) <= set(names(apps))
    assert set(counted(at, 40)) <= set(names(apps))


def test_failed_over_service_behind_a_gateway_refuses_no_request_after_an_ejection(api):
    (primary,) = api.instances(1, has_sidecar=False)
    (spare,) = api.instances(1, api.spare, has_sidecar=False)
    api.agent.api.done(f"/v1/agent/check/fail/{primary.name}")
    api.behind_gateway()
    at = api.caller(api.failover)
    reaches(at, spare.name)

    respond([spare], 503)

    assert {ask(at, method="POST").headers["x-app"] for _ in range(60)} == {spare.name}


def test_instance_that_fails_every_request_is_ejected_from_among_equal_ones(api):
    broken, *others = api.instances(3)
    at = api.caller({})
    reaches(at, broken.name, *names(others))

    respond([broken], 500)

    reaches(at, *names(others))


@pytest.mark.parametrize("has_sidecar", [True, False])
def test_stopped_application_fails_over_before_its_check_fails(api, has_sidecar):
    (primary,) = api.instances(1, has_sidecar=has_sidecar)
    (spare,) = api.instances(1, api.spare, has_sidecar=has_sidecar)
    if not has_sidecar:
        api.behind_gateway()
    at = api.caller(api.failover)
    reaches(at, primary.name)

    primary.close()
    reaches(at, spare.name)
    primary.start()
