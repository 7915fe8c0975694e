"""Nomad with workload identities, as `nomad setup consul` configures them, over HTTPS and gRPC with TLS."""

import ssl
from contextlib import closing

import pytest

from tests.programs.isolation import HOST
from tests.programs.nomad import AUTH_METHOD, CNI_PLUGINS, CONTAINED, ENVOY, IPTABLES, SECOND, Nomad, envoy_task, task
from tests.programs.site import WAIT_S, Client, needs
from tests.support.processes import eventually, free_port, run
from tests.support.traffic import over_tls

pytestmark = [pytest.mark.programs, needs("bin/nomad")]
needs_mesh = needs(f"{CNI_PLUGINS}/bridge", IPTABLES, str(ENVOY))

# Inside an allocation's own network.
APP_PORT = 7001
UPSTREAM_PORT = 7002
BRIDGE = {"Mode": "bridge"}


@pytest.fixture(scope="module")
def nomad(site):
    if (probe := run([*CONTAINED, "true"])).status:
        pytest.skip(f"cannot create mount and PID namespaces: {probe.first_line}")
    return Nomad(site)


@pytest.fixture(scope="module")
def backend(site, nomad):
    """The name of a service with a sidecar, whose page is that name."""
    nomad.submit("backend", **with_sidecar(site, "backend"))
    return "backend"


def with_sidecar(site, name, upstream=None):
    upstreams = [{"DestinationName": upstream, "LocalBindPort": UPSTREAM_PORT}] if upstream else []
    connect = {"SidecarService": {"Proxy": {"Upstreams": upstreams}}, "SidecarTask": envoy_task()}
    return {
        "Networks": [BRIDGE],
        "Services": [{"Name": name, "PortLabel": str(APP_PORT), "Connect": connect}],
        "Tasks": [task(*site.web_server(name, APP_PORT))],
    }


def test_client_finds_its_server_in_the_catalog_and_fingerprints_the_agent(site, nomad):
    expected = {"consul.version": "1.22.0", "consul.connect": "true", "consul.grpc": str(site.grpc_tls_port)}

    def fingerprinted():
        attributes = nomad.node()["Attributes"]
        assert {name: attributes.get(name) for name in expected} == expected
        return True

    eventually("the node has the agent's attributes", fingerprinted, WAIT_S)
    eventually("all of Nomad's own checks pass", lambda: len(site.passing("nomad")) == 3, WAIT_S)
    eventually("the client is registered", lambda: site.passing("nomad-client"), WAIT_S)


def test_service_is_checked_updated_through_a_canary_and_removed(site, nomad):
    def deploy(version):
        timing = {"Interval": SECOND, "Timeout": 20 * SECOND}
        checks = [
            {"Name": "page", "Type": "http", "Path": "/", **timing},
            {"Name": "port", "Type": "tcp", **timing},
            {"Name": "script", "Type": "script", "Command": "/bin/true", "TaskName": "app", **timing},
        ]
        service = {"Name": "shop", "PortLabel": "http", "Tags": ["live"], "CanaryTags": ["canary"], "Checks": checks}
        nomad.submit(
            "shop",
            Networks=[{"DynamicPorts": [{"Label": "http"}]}],
            Services=[service | {"Meta": {"version": version}}],
            Tasks=[task(*site.web_server(version, "${NOMAD_PORT_http}"))],
            Update={"Canary": 1, "MaxParallel": 1, "HealthCheck": "checks", "MinHealthyTime": SECOND // 10},
        )

    def versions(tag=""):
        return [service["Meta"]["version"] for service in site.passing("shop", tag)]

    def passing_checks():
        return {check["Name"] for check in site.api.get("health/checks/shop") if check["Status"] == "passing"}

    def deployment():
        return nomad.api.get("job/shop/deployment") or {}

    def tokens():
        return site.api.get(f"acl/tokens?authmethod={AUTH_METHOD}&servicename=shop")

    deploy("v1")
    eventually("the deployment succeeds", lambda: deployment()["Status"] == "successful", WAIT_S)
    eventually("all checks pass", lambda: passing_checks() == {"page", "port", "script"}, WAIT_S)
    [instance] = eventually("v1 is healthy", lambda: site.passing("shop", "live"), WAIT_S)
    assert Client(instance["Port"]).request("GET", "/").text == "v1"
    assert tokens()

    deploy("v2")
    eventually("v2 is the canary", lambda: (versions("live"), versions("canary")) == (["v1"], ["v2"]), WAIT_S)
    eventually("Nomad sees a healthy canary", lambda: deployment()["TaskGroups"]["shop"]["HealthyAllocs"], WAIT_S)
    canary = deployment()["ID"]
    nomad.api.put(f"deployment/promote/{canary}", {"DeploymentID": canary, "All": True})
    eventually("only v2 is left", lambda: versions() == versions("live") == ["v2"], WAIT_S)

    nomad.purge("shop")
    eventually("the service is deregistered", lambda: not site.api.get("catalog/service/shop"), WAIT_S)
    eventually("its tokens are deleted", lambda: not tokens(), WAIT_S)


def test_task_logs_in_and_its_template_follows_keys_and_services(site, nomad):
    site.api.put("kv/settings/colour", b"red")
    template = (
        '{{ key "settings/colour" }} {{ keyOrDefault "settings/size" "unset" }}'
        '{{ range ls "settings" }} {{ .Key }}{{ end }}'
        '{{ range services }}{{ if eq .Name "database" }} {{ .Name }}{{ end }}{{ end }}'
    )
    templates = [{"EmbeddedTmpl": template, "DestPath": "local/settings", "ChangeMode": "noop"}]
    nomad.submit("reader", Tasks=[task("/bin/sleep", "3600", Consul={"Cluster": "default"}, Templates=templates)])

    def rendered():
        return nomad.read("reader", "app/local/settings")

    eventually("the template is rendered", lambda: rendered() == "red unset colour", WAIT_S)
    task_client = site.client(nomad.read("reader", "app/secrets/consul_token"))
    assert [role["Name"] for role in task_client.get("acl/token/self")["Roles"]] == ["nomad-default-tasks"]
    assert task_client.request("PUT", "/v1/kv/settings/colour", b"green").status == 403

    site.api.put("kv/settings/colour", b"blue")
    site.api.put("agent/service/register", {"Name": "database"})
    eventually("the template is rendered again", lambda: rendered() == "blue unset colour database", WAIT_S)


@needs_mesh
def test_sidecars_carry_calls_until_an_intention_denies_them(site, nomad, backend):
    site.intention("frontend", backend, "allow")
    nomad.submit("frontend", **with_sidecar(site, "frontend", upstream=backend))

    def call():
        return nomad.fetch_inside("frontend", UPSTREAM_PORT)

    eventually("the call is allowed", lambda: call() == backend, WAIT_S)
    site.intention("frontend", backend, "deny")
    eventually("the call is denied", lambda: call() == "", WAIT_S)
    site.intention("frontend", backend, "allow")
    eventually("the call is allowed again", lambda: call() == backend, WAIT_S)


@needs_mesh
@pytest.mark.long
def test_ingress_gateway_leads_into_the_mesh(site, nomad, backend):
    port = free_port(HOST)
    site.intention("ingress", backend, "allow")
    listener = {"Port": port, "Protocol": "tcp", "Services": [{"Name": backend}]}
    connect = {"Gateway": {"Proxy": {}, "Ingress": {"Listeners": [listener]}}, "SidecarTask": envoy_task()}
    nomad.submit(
        "ingress",
        Networks=[BRIDGE | {"ReservedPorts": [{"Label": "public", "Value": port, "To": port}]}],
        Services=[{"Name": "ingress", "PortLabel": str(port), "Connect": connect}],
    )

    eventually("the gateway runs", lambda: nomad.allocation("ingress"), WAIT_S)
    eventually("the gateway forwards", lambda: Client(port).request("GET", "/").text == backend, WAIT_S)


@needs_mesh
@pytest.mark.long
def test_terminating_gateway_leads_out_of_the_mesh(site, nomad):
    port = free_port(HOST)
    site.start(site.web_server("legacy", port))
    external = {"Node": "external", "Address": HOST, "Service": {"Service": "legacy", "Port": port}}
    site.api.put("catalog/register", external)
    site.intention("caller", "legacy", "allow")
    # The gateway presents the certificate of the service behind it, so its token needs that service's identity too.
    rule = {"BindType": "service", "BindName": "legacy", "Selector": 'value.nomad_service == "egress"'}
    site.api.put("acl/binding-rule", {"AuthMethod": AUTH_METHOD, **rule})
    connect = {"Gateway": {"Proxy": {}, "Terminating": {"Services": [{"Name": "legacy"}]}}, "SidecarTask": envoy_task()}
    nomad.submit("egress", Networks=[BRIDGE], Services=[{"Name": "egress", "Connect": connect}])
    nomad.submit("caller", **with_sidecar(site, "caller", upstream="legacy"))

    eventually("the gateway runs", lambda: nomad.allocation("egress"), WAIT_S)
    eventually("the gateway forwards", lambda: nomad.fetch_inside("caller", UPSTREAM_PORT) == "legacy", WAIT_S)


@needs_mesh
@pytest.mark.long
def test_mesh_gateway_passes_a_call_to_a_sidecar(site, nomad, backend):
    port = free_port(HOST)
    # Registering a mesh gateway needs mesh:write, which a service identity does not have.
    site.api.put("acl/policy", {"Name": "mesh-gateway", "Rules": 'mesh = "write"'})
    site.api.put("acl/role", {"Name": "mesh-gateway", "Policies": [{"Name": "mesh-gateway"}]})
    rule = {"BindType": "role", "BindName": "mesh-gateway", "Selector": 'value.nomad_service == "border"'}
    site.api.put("acl/binding-rule", {"AuthMethod": AUTH_METHOD, **rule})
    site.intention("visitor", backend, "allow")
    connect = {"Gateway": {"Proxy": {}, "Mesh": {}}, "SidecarTask": envoy_task()}
    nomad.submit(
        "border",
        Networks=[BRIDGE | {"ReservedPorts": [{"Label": "wan", "Value": port}]}],
        Services=[{"Name": "border", "PortLabel": "wan", "Connect": connect}],
    )
    leaf = site.api.get("agent/connect/ca/leaf/visitor")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.load_cert_chain(site.write("visitor.pem", f"{leaf['CertPEM']}\n{leaf['PrivateKeyPEM']}"))
    name = f"{backend}.default.dc1.internal.{site.api.get('connect/ca/roots')['TrustDomain']}"

    def call():
        with closing(over_tls((HOST, port), context, name)) as connection:
            connection.request("GET", "/")
            return connection.getresponse().read().decode()

    eventually("the gateway runs", lambda: nomad.allocation("border"), WAIT_S)
    [instance] = eventually("it is listed", lambda: site.api.get("internal/federation-states/mesh-gateways")["dc1"])
    assert instance["Service"]["Address"] == HOST
    assert instance["Service"]["Port"] == port
    eventually("the gateway forwards", lambda: call() == backend, WAIT_S)
