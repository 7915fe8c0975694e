"""A live migration from the stand-in for current Consul, and from a real Consul whose CA is a real Vault."""

from pathlib import Path

import pytest

from tests.support.acl.default_deny import CLOSED
from tests.support.current_consul import current_consul
from tests.support.migration.live import Pair, active_root
from tests.support.migration.sides import ACLS, FIRST
from tests.support.processes import Processes, eventually, run
from tests.support.real_consul import needs_consul, running_consul
from tests.support.real_vault import real_vault

pytestmark = [pytest.mark.long, pytest.mark.e2e, needs_consul]


def test_templates_and_transparent_sidecars_are_followed_and_errors_block(processes: Processes, tmp_path: Path) -> None:
    agent = processes.server("other", CLOSED, wait=False)
    with running_consul(ACLS, token=FIRST) as address, current_consul(address) as proxy:
        pair = Pair(agent, ("127.0.0.1", proxy.server_port), tmp_path)
        eventually("our agent is registered", lambda: pair.rostra("GET", "/v1/health/node/other"), 20)
        service = {"TemplateName": "builtin/service", "TemplateVariables": {"Name": "web"}}
        pair.consul("PUT", "/v1/acl/token", {"TemplatedPolicies": [{"TemplateName": "builtin/nomad-client"}, service]})
        sidecar = {"Proxy": {"Mode": "transparent", "TransparentProxy": {"OutboundListenerPort": 15002}}}
        web = {"Name": "web", "Port": 80, "Connect": {"SidecarService": sidecar}}
        pair.consul("PUT", "/v1/agent/service/register", web)
        assert pair.migrate("follow", *pair.source()).status == 0
        assert pair.status()["Problems"] == []
        assert "builtin/nomad-client" in str(pair.rostra("GET", "/v1/acl/tokens"))
        assert pair.rostra("GET", "/v1/health/connect/web")[0]["Service"]["Proxy"]["Mode"] == "transparent"
        for route, status in (("config/sameness-group", 429), ("peerings", 500)):
            proxy.on("GET", f"/v1/{route}", f"{route} fails".encode(), status)
            assert f"{route} fails" in pair.obstacles("cut-over", Preview=True)


@pytest.mark.parametrize("has_own_settings", [False, True])
def test_root_in_vault_is_shared_without_changing_consul(
    processes: Processes, tmp_path: Path, has_own_settings: bool
) -> None:
    agent = processes.server("o", CLOSED, wait=False)
    with real_vault(tmp_path) as vault:
        settings = f'address = "{vault.address}" token = "{vault.root_token}" root_pki_path = "mesh"'
        ca = f'-hcl=connect {{ ca_provider = "vault" ca_config {{ {settings} intermediate_pki_path = "leaves" }} }}'
        with running_consul(ACLS, ca, token=FIRST) as address:
            pair = Pair(agent, address, tmp_path)
            eventually("Rostra has a root", lambda: pair.rostra("GET", "/v1/connect/ca/roots")["Roots"], 20)
            before = active_root(pair.consul)
            token = vault.token(vault.documented_policy("mesh"))
            own = {"Provider": "vault", "Config": {"Address": vault.address, "RootPKIPath": "mesh", "Token": token}}
            if has_own_settings:
                eventually("the settings", lambda: pair.rostra("PUT", "/v1/connect/ca/configuration", own) or True, 2)
                eventually("the rotation", lambda: active_root(pair.rostra)[1] == before[1], 20)
            done = pair.migrate("share-root", *pair.source())
            assert "Vault has signed" in done.out, done
            pair.rostra("PUT", "/v1/connect/ca/configuration", own)
            assert active_root(pair.rostra) == active_root(pair.consul) == before
            assert "Nothing to do" in pair.migrate("share-root", *pair.source()).out
            root = tmp_path / "root.pem"
            root.write_text(before[1])
            chain = tmp_path / "chain.pem"
            for ask in (pair.consul, pair.rostra):
                leaf = ask("GET", "/v1/agent/connect/ca/leaf/web")
                assert before[0] in leaf["ServiceURI"]
                chain.write_text(leaf["CertPEM"])
                assert (
                    run(["openssl", "verify", "-CAfile", str(root), "-untrusted", str(chain), str(chain)]).status == 0
                )
