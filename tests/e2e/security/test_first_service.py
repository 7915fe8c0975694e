"""A first service on a cluster with ACLs: its token, and what an operator sees when something is refused."""

import json
import re
from pathlib import Path

import pytest

from tests.support.hosts.first_service import Site
from tests.support.hosts.init import Host
from tests.support.processes import Processes, eventually

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

REFUSED = "/v1/internal/refused-registrations"


@pytest.fixture(scope="module")
def site(module_processes: Processes) -> Site:
    server = Host.new(module_processes, "s1")
    client = Host.new(module_processes, "c1")
    management, invitation = re.findall(r"^    (\S+)$", server.init().out, re.MULTILINE)[:2]
    found = Site(server, client, management)
    server.start()
    eventually("the server runs", lambda: found.at_server("members").status == 0, 20)
    assert client.init("-join=-", stdin=invitation).status == 0
    (client.directory / "config/billing.hcl").write_text('service { name = "billing", port = 80 }')
    client.start()
    eventually("the client is registered", lambda: len(found.get("/v1/catalog/nodes")) == 2, 20)
    eventually("the client serves HTTP", lambda: found.at_client("members").status == 0, 20)
    return found


@pytest.mark.long
def test_refused_registration_is_shown_on_every_node_until_it_is_fixed(site: Site) -> None:
    (refused,) = eventually("the leader has the report", lambda: site.get(REFUSED), 20)
    assert refused["Node"] == "c1"
    assert refused["ServiceID"] == "billing"
    assert refused["ServiceName"] == "billing"
    assert "service:write" in refused["Reason"]
    for done in (site.at_server("explain", "service", "billing"), site.at_client("explain", "service", "billing")):
        assert done.status == 1
        assert f"The servers refuse to register billing on node c1: {refused['Reason']}" in done.out
        assert "-create-token" in done.out
    assert "nothing is registered" in site.at_server("explain", "service", "other").err
    node = 'node "c1" { policy = "read" }'
    service = 'service "billing" { policy = "read" }'
    for rules, expected in ((node, []), (service, []), (f"{node}\n{service}", [refused])):
        token = site.token(rules)
        assert [site.get(REFUSED, token, host) for host in (site.server, site.client)] == [expected, expected]

    done = site.at_client("services", "register", "-create-token", "-name=billing")
    assert done.status == 0, done
    assert "remove it from that file" in done.err, done
    eventually("the report is withdrawn", lambda: site.get(REFUSED) == [])
    assert site.at_server("explain", "service", "billing").status == 0


def test_repeated_registration_reuses_the_token_and_never_stores_the_callers(site: Site) -> None:
    def register(*more: str) -> str:
        done = site.at_client("services", "register", "-create-token", "-id=web-1", "-wait=30s", *more)
        assert done.status == 0
        assert done.err == ""
        return done.out

    first = register("-name=web")
    (token,) = site.tokens_of("web-1")
    assert first == f"Registered service: web (created token with AccessorID {token['AccessorID']})\n"
    assert [one["ServiceName"] for one in token["ServiceIdentities"]] == ["web"]
    assert "(kept token" in register("-name=web", "-port=81")
    assert site.tokens_of("web-1") == [token]
    stored = [file.read_bytes() for file in (site.client.directory / "data").rglob("*") if file.is_file()]
    assert not any(site.management.encode() in data for data in stored)

    renamed = site.at_client("services", "register", "-create-token", "-id=web-1", "-name=other")
    assert "is in use by service web: deregister it first" in renamed.err
    assert site.at_client("services", "deregister", "-id=web-1").status == 0
    assert "(created token" in register("-name=web")
    assert len(site.tokens_of("web-1")) == 1


def test_no_token_is_created_for_a_registration_that_is_refused(site: Site, tmp_path: Path) -> None:
    before = site.get("/v1/acl/tokens")
    (tmp_path / "own.hcl").write_text('service { name = "own", token = "x" }')
    for words, problem in (([f"{tmp_path}/own.hcl"], "has a token already"), (["-name=Upper"], "only lower-case")):
        done = site.at_client("services", "register", "-create-token", *words)
        assert done.status == 1, done
        assert problem in done.err, done
    assert site.get("/v1/acl/tokens") == before
    writer = site.token('service "db" { policy = "write" }')
    done = site.client.rostra("services", "register", "-create-token", "-name=db", token=writer)
    assert done.status == 1, done
    assert "Missing acl:write" in done.err, done
    assert not {"own", "Upper", "db"} & set(site.get("/v1/agent/services", host=site.client))


def test_wait_fails_with_the_check_that_does_not_pass(site: Site, tmp_path: Path) -> None:
    (tmp_path / "job.hcl").write_text('service { name = "job", check { ttl = "1h" } }')
    done = site.at_client("services", "register", "-create-token", "-wait=1ms", f"{tmp_path}/job.hcl")
    assert done.status == 1
    assert "Service 'job' is registered, but not healthy: check service:job is critical" in done.err


def test_wait_does_not_mistake_another_nodes_instance_for_a_refused_one(site: Site, tmp_path: Path) -> None:
    assert site.at_server("services", "register", "-create-token", "-wait=30s", "-name=twin").status == 0
    unfit = site.token('service "other" { policy = "write" }')
    (tmp_path / "twin.hcl").write_text(f'service {{ name = "twin", token = "{unfit}" }}')
    done = site.at_client("services", "register", "-wait=1ms", f"{tmp_path}/twin.hcl")
    assert done.status == 1, done
    assert "the catalog does not list twin as passing" in done.err, done
    reasons = eventually(
        "it is refused",
        lambda: [one["Reason"] for one in site.get(REFUSED, host=site.client) if one["ServiceID"] == "twin"],
    )
    assert "lacks permission 'service:write' on \"twin\"" in reasons[0]
    assert site.at_client("services", "deregister", "-id=twin").status == 0


def test_validation_error_of_an_entry_is_shown_without_a_status_code(site: Site, tmp_path: Path) -> None:
    file = tmp_path / "splitter.json"
    file.write_text(json.dumps({"Kind": "service-splitter", "Name": "plain", "Splits": [{"Weight": 100}]}))
    for command in ("apply", "write"):
        done = site.at_server("config", command, str(file))
        assert done.status == 1, done
        assert "tcp" in done.err, done
        assert "Unexpected response code" not in done.err, done
    assert "403" in site.server.rostra("config", "write", str(file)).err
