"""Terraform's Consul provider, with the resources of resources.tf."""

import json
from pathlib import Path

import pytest

from tests.programs.site import NODE, PREFIX, needs

pytestmark = [pytest.mark.programs, needs("bin/terraform", "plugins")]

LISTS = ["acl/policies", "acl/roles", "acl/tokens", "acl/auth-methods", "query", "connect/intentions", "catalog/nodes"]
LISTS += [f"config/{kind}" for kind in ("service-defaults", "service-resolver", "service-splitter", "ingress-gateway")]


def test_resources_are_created_read_back_unchanged_updated_and_destroyed(site):
    project = site.write("project/main.tf", Path(__file__).with_name("resources.tf").read_text()).parent
    site.run("openssl", "pkey", "-in", site.key_file, "-pubout", "-out", project / "jwt.pem")
    env = {
        "CONSUL_HTTP_ADDR": f"https://{site.address}",
        "CONSUL_CACERT": site.ca_file,
        "CONSUL_HTTP_TOKEN": site.management_token,
    }

    def terraform(command, *words):
        return site.run(PREFIX / "bin/terraform", f"-chdir={project}", command, "-no-color", *words, env=env).out

    def counts():
        """The number of objects of each kind, without the built-in ones."""
        ids = {path: [row.get("ID") or row.get("AccessorID", "") for row in site.api.get(path)] for path in LISTS}
        return {path: sum(not one.startswith("00000000-0000-") for one in found) for path, found in ids.items()}

    before = counts()
    terraform("init", f"-plugin-dir={PREFIX / 'plugins'}")
    terraform("apply", "-auto-approve", "-var=revision=1")

    assert [path for path, count in counts().items() if count <= before[path]] == []
    outputs = {name: output["value"] for name, output in json.loads(terraform("output", "-json")).items()}
    assert outputs["node"] == NODE
    assert outputs["healthy_ports"] == [5432]
    application = site.client(outputs["secret"])
    assert application.get("kv/app/revision?raw") == 1
    assert site.api.get("query/database/execute")["Nodes"][0]["Node"]["Node"] == "external"
    terraform("plan", "-detailed-exitcode", "-var=revision=1")  # exit status 0: nothing would change

    terraform("apply", "-auto-approve", "-var=revision=2")
    assert application.get("kv/app/revision?raw") == 2
    assert application.get("acl/token/self")["Description"] == "revision 2"

    terraform("destroy", "-auto-approve", "-var=revision=2")
    assert counts() == before
    assert site.api.get("kv/?keys") == []
