"""Traefik's providers for the catalog, for the mesh and for the key/value store."""

import base64

import pytest

from tests.programs.isolation import HOST
from tests.programs.site import PREFIX, WAIT_S, Client, grant, needs
from tests.support.processes import eventually, free_port

pytestmark = [pytest.mark.programs, needs("bin/traefik")]


@pytest.fixture(scope="module")
def backends(site):
    """The ports of two web servers, by the text of their pages."""
    ports = {name: free_port(HOST) for name in ("blue", "green")}
    for name, port in ports.items():
        site.start(site.web_server(name, port))
    return ports


@pytest.fixture(scope="module")
def fetch(site):
    """Start Traefik; return a function that requests the front page of a host name through it."""
    readable = {kind: grant("read") for kind in ("agent_prefix", "node_prefix", "service_prefix")}
    token = site.token(readable | {"service": grant("write", "traefik"), "key_prefix": grant("write", "traefik")})
    access = {"token": token, "tls": {"ca": site.ca_file}}
    port = free_port(HOST)
    config = {
        "global": {"checkNewVersion": False, "sendAnonymousUsage": False},
        "entryPoints": {"web": {"address": f"{HOST}:{port}"}},
        "providers": {
            "providersThrottleDuration": "100ms",
            "consul": {"endpoints": [site.address], **access},
            "consulCatalog": {
                "endpoint": {"address": site.address, "scheme": "https", **access},
                "refreshInterval": "500ms",
                "exposedByDefault": False,
                "defaultRule": "Host(`{{ .Name }}`)",
                "connectAware": True,
            },
        },
    }
    site.api.put("kv/traefik/http/middlewares/unused/compress", b"true")  # Traefik needs its root key to exist
    site.start([PREFIX / "bin/traefik", f"--configfile={site.write('traefik.yml', config)}"])
    return lambda host: Client(port, {"Host": host}).request("GET", "/")


def test_catalog_provider_balances_over_healthy_instances(site, backends, fetch):
    def pages():
        return {fetch("shop").text for _ in range(4)}

    for name, port in backends.items():
        service = {"Name": "shop", "ID": name, "Address": HOST, "Port": port, "Tags": ["traefik.enable=true"]}
        site.api.put("agent/service/register", service | {"Check": {"TTL": "1h", "Status": "passing"}})
    eventually("both instances get requests", lambda: pages() == {"blue", "green"}, WAIT_S)

    site.api.put("agent/check/fail/service:blue")
    eventually("only the healthy instance gets requests", lambda: pages() == {"green"}, WAIT_S)

    site.api.put("agent/service/deregister/green")
    eventually("the route is removed", lambda: fetch("shop").status == 404, WAIT_S)


def test_catalog_provider_connects_to_a_sidecar_as_intentions_allow(site, backends, fetch):
    tags = ["traefik.enable=true", "traefik.consulcatalog.connect=true"]
    service = {"Name": "meshed", "Address": HOST, "Port": backends["blue"], "Tags": tags}
    site.api.put("agent/service/register", service | {"Connect": {"SidecarService": {}}})

    site.intention("traefik", "meshed", "allow")
    eventually("the request is allowed", lambda: fetch("meshed").text == "blue", WAIT_S)
    site.intention("traefik", "meshed", "deny")
    eventually("the request is denied", lambda: fetch("meshed").status >= 500, WAIT_S)


def test_kv_provider_follows_its_keys(site, backends, fetch):
    def route_to(port):
        keys = {
            "routers/stored/rule": "Host(`stored`)",
            "routers/stored/service": "stored",
            "services/stored/loadbalancer/servers/0/url": f"http://{HOST}:{port}",
        }
        encoded = {f"traefik/http/{key}": base64.b64encode(value.encode()).decode() for key, value in keys.items()}
        site.api.put("txn", [{"KV": {"Verb": "set", "Key": key, "Value": value}} for key, value in encoded.items()])

    route_to(backends["blue"])
    eventually("the route is added", lambda: fetch("stored").text == "blue", WAIT_S)
    route_to(backends["green"])
    eventually("the route is changed", lambda: fetch("stored").text == "green", WAIT_S)
    site.api.call("DELETE", "kv/traefik/http/routers/?recurse")
    eventually("the route is removed", lambda: fetch("stored").status == 404, WAIT_S)
