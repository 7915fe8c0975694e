"""The upstreams and downstreams of `/v1/internal/ui/service-topology`."""

import pytest

from rostra.server.state.discovery.catalog import Register

PATH = "/v1/internal/ui/service-topology"


def register(api, name, *upstreams, status="passing", **proxy):
    proxy |= {"destination_service_name": name, "upstreams": [{"destination_name": one} for one in upstreams]}
    sidecar = {"id": f"{name}-proxy", "name": f"{name}-proxy", "kind": "connect-proxy", "port": 1, "proxy": proxy}
    check = {"id": name, "service_id": sidecar["id"], "status": status}
    api.servers.apply(Register("n1", "10.0.0.1", service={"id": name, "name": name}))
    api.servers.apply(Register("n1", "10.0.0.1", service=sidecar, checks=(check,)))


async def write(api, kind, name, **fields):
    done = await api.put("/v1/config", {"Kind": kind, "Name": name, **fields})
    assert done.status == 200, done.text


async def edges(api, name, kind=""):
    shown = (await api.get(f"{PATH}/{name}?kind={kind}")).json
    return [{one["Name"]: one["Source"] for one in shown[side]} for side in ("Upstreams", "Downstreams")]


async def test_registered_upstreams_are_shown_with_health_and_intention(api):
    register(api, "web", "API", "absent")
    register(api, "api", "db", status="critical")
    register(api, "db")
    await write(api, "service-intentions", "api", Sources=[{"Name": "web", "Action": "deny"}])
    assert await edges(api, "api") == [{"db": "proxy-registration"}, {"web": "proxy-registration"}]
    (upstream,) = (await api.get(f"{PATH}/web?kind=")).json["Upstreams"]
    assert upstream["Name"] == "api"
    assert upstream["InstanceCount"] == 1
    assert upstream["ChecksCritical"] == 1
    assert upstream["Intention"]["Allowed"] is False
    assert upstream["Intention"]["HasExact"] is True


async def test_a_redirect_makes_its_callers_downstreams_of_the_target(api):
    register(api, "web", "alias")
    register(api, "db")
    await write(api, "service-resolver", "alias", Redirect={"Service": "db"})
    assert await edges(api, "web") == [{"alias": "routing-config"}, {}]
    assert await edges(api, "db") == [{}, {"web": "proxy-registration"}]


async def test_a_transparent_proxy_has_the_upstreams_that_intentions_allow(api):
    for name in ("web", "api", "db", "cache"):
        register(api, name)
    await write(api, "service-defaults", "web", Mode="transparent")
    await write(api, "service-intentions", "api", Sources=[{"Name": "web", "Action": "allow"}])
    await write(api, "service-intentions", "db", Sources=[{"Name": "*", "Action": "deny"}])
    assert await edges(api, "web") == [{"api": "specific-intention", "cache": "default-allow"}, {}]
    assert await edges(api, "api") == [{}, {"web": "specific-intention"}]
    assert await edges(api, "db") == [{}, {}]


async def test_a_gateway_has_the_services_of_its_listeners(api):
    register(api, "web")
    register(api, "db")
    api.servers.apply(Register("n1", "10.0.0.1", service={"id": "in", "name": "in", "kind": "ingress-gateway"}))
    await write(api, "service-defaults", "web", Protocol="http")
    await write(api, "ingress-gateway", "in", Listeners=[{"Port": 80, "Protocol": "http", "Services": [{"Name": "*"}]}])
    assert await edges(api, "in", "ingress-gateway") == [{"web": "proxy-registration"}, {}]
    assert await edges(api, "web") == [{}, {"in": "proxy-registration"}]
    assert (await api.get(f"{PATH}/in?kind=ingress-gateway")).json["Protocol"] == "http"


@pytest.mark.parametrize(
    ("path", "text"),
    [("?kind=", "Missing service name"), ("web", "Missing service kind"), ("web?kind=x", "Unsupported service kind")],
)
async def test_incomplete_requests_are_refused(api, path, text):
    refused = await api.get(f"{PATH}/{path}")
    assert refused.status == 400
    assert text in refused.text
