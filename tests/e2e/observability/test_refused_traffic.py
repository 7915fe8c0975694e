"""`doctor` on a server reports what another host refuses, with default-deny ACLs and without a valid token."""

import json
import os
import re
from dataclasses import dataclass
from typing import Any

import pytest

from tests.support.browser import ApiWithToken
from tests.support.hosts.init import PORTS, Host
from tests.support.mesh_entries import entry
from tests.support.processes import Api, Done, Processes, eventually, free_port
from tests.support.traffic import needs_envoy

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

LIST = "/v1/internal/refused-traffic"


@dataclass
class Site:
    server: Host
    client: Host
    api: Api  # of the client, with the management token

    def doctor(self, *flags: str) -> Done:
        directory = f"-config-dir={self.server.directory}/config"
        return self.server.rostra("doctor", directory, "-format=json", *flags, token="unknown")

    def reports(self, status: str, pattern: str) -> Any:
        """Wait until the server's only finding about traffic matches, and return the whole report."""

        def matching() -> Any:
            report = json.loads(self.doctor().out)
            (found,) = (one for one in report["Findings"] if one["Name"] == "refused-traffic")
            assert found["Status"] == status, found
            assert re.fullmatch(pattern, found["Found"]), found
            return report

        return eventually(f"doctor finds {pattern!r}", matching, 60, 1.0)

    def token_of(self, service: str) -> Any:
        return self.api.put("/v1/acl/token", {"ServiceIdentities": [{"ServiceName": service}]}).json()


@pytest.fixture(scope="module")
def site(module_processes: Processes) -> Site:
    server = Host.new(module_processes, "s1")
    client = Host.new(module_processes, "c1")
    management, invitation = re.findall(r"^    (\S+)$", server.init().out, re.MULTILINE)[:2]
    server.start()
    eventually("the server runs", lambda: Api(server.address, PORTS.http).get("/v1/status/leader").json(), 60)
    assert client.init("-join=-", stdin=invitation).status == 0
    client.start()
    api = ApiWithToken(Api(client.address, PORTS.http), management)
    eventually("the client runs", lambda: api.get("/v1/catalog/node/c1").json(), 60)
    return Site(server, client, api)


def test_proxy_whose_token_is_refused_is_reported_until_it_is_deregistered(site: Site) -> None:
    token = site.token_of("web")
    web = {"Name": "web", "Port": 80, "Connect": {"SidecarService": {"Port": free_port(site.client.address)}}}
    Api(site.client.address, PORTS.http).done(f"/v1/agent/service/register?token={token['SecretID']}", web)
    eventually("it is in the catalog", lambda: site.api.get("/v1/catalog/service/web-sidecar-proxy").json(), 30)

    site.api.request("DELETE", f"/v1/acl/token/{token['AccessorID']}")

    report = site.reports("fault", "web-sidecar-proxy on c1 refuses all calls: closed because .* refuse the token .*")
    assert report["Verdict"] == "failed"
    of_plays = [one["Status"] for one in report["Findings"] if one["Name"] in ("proxies", "envoy")]
    assert "fault" not in of_plays
    ignoring = json.loads(site.doctor("-ignore=refused-traffic").out)["Findings"]
    assert [one["Status"] for one in ignoring if one["Name"] == "refused-traffic"] == ["healthy"]
    assert site.api.get(LIST).json()["Refusals"] == 1
    for host in (site.server, site.client):
        assert Api(host.address, PORTS.http).get(LIST).json() == {"Problems": [], "Refusals": 0, "Warnings": 0}

    site.api.done("/v1/agent/service/deregister/web")
    site.reports("healthy", "")


@pytest.mark.long
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_host_that_denies_every_caller_is_reported(site: Site) -> None:
    port = free_port(site.client.address)
    site.api.done(
        "/v1/agent/service/register", {"Name": "db", "Port": 80, "Connect": {"SidecarService": {"Port": port}}}
    )
    socket = f"-http-addr=unix://{site.client.directory}/data/agent.sock"
    site.client.rostra("intention", "block", socket, "*", "*")
    site.reports("fault", "db-sidecar-proxy on c1 refuses all calls: its host denies every caller.*")
    site.client.rostra("intention", "unblock", socket, "*", "*")
    site.reports("healthy", "")
    site.api.done("/v1/agent/service/deregister/db")


@needs_envoy
@pytest.mark.long
def test_problem_of_a_gateway_is_a_note_unless_it_refuses_traffic(site: Site) -> None:
    site.api.done("/v1/agent/service/register", {"Name": "edge", "Kind": "api-gateway"})
    site.reports("healthy", "edge on c1 has a problem: it leads nowhere.*")

    tls = {"Certificates": [{"Kind": "inline-certificate", "Name": "absent"}]}
    listener = {"Name": "https", "Protocol": "http", "Port": free_port(site.client.address), "TLS": tls}
    assert site.api.put("/v1/config", entry("api-gateway", "edge", Listeners=[listener])).status == 200
    site.reports("fault", r"edge on c1 refuses traffic: port \d+ is closed.*")

    site.api.done("/v1/agent/service/deregister/edge")
    site.reports("healthy", "")


def test_unknown_test_cannot_be_ignored(site: Site) -> None:
    done = site.doctor("-ignore=trafic")
    assert done.status == 1
    assert "there is no test 'trafic'" in done.err
