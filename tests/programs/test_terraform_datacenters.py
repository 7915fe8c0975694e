"""Terraform's Consul provider reads and writes dc2 through an agent of dc1."""

import json

import pytest

from tests.programs.isolation import isolated_network
from tests.programs.site import PREFIX, WAIT_S, needs
from tests.support.processes import processes, run
from tests.support.site_pair import MANAGEMENT, SitePair

pytestmark = [pytest.mark.programs, pytest.mark.long, needs("bin/terraform", "plugins")]

PROJECT = """
terraform {
  required_providers {
    consul = { source = "hashicorp/consul" }
  }
}

provider "consul" { datacenter = "dc2" }

data "consul_datacenters" "all" {}
data "consul_service" "servers" { name = "consul" }
data "consul_key_prefix" "far" { path_prefix = "site/" }
data "consul_key_prefix" "near" {
  datacenter  = "dc1"
  path_prefix = "site/"
}

resource "consul_key_prefix" "app" {
  path_prefix = "app/"
  subkeys     = { "size" = "8" }
}
resource "consul_node" "external" {
  name    = "external"
  address = "192.0.2.1"
}
resource "consul_service" "database" {
  name = "database"
  node = consul_node.external.name
  port = 5432
}

output "datacenters" { value = data.consul_datacenters.all.datacenters }
output "servers" { value = data.consul_service.servers.service[*].node_name }
output "names" { value = [data.consul_key_prefix.near.subkeys["name"], data.consul_key_prefix.far.subkeys["name"]] }
"""


def test_provider_reads_and_writes_the_datacenter_that_it_names():
    with isolated_network(), processes() as started:
        pair = SitePair(started)
        project = started.directory / "project"
        project.mkdir()
        (project / "main.tf").write_text(PROJECT)
        env = {"PATH": started.env["PATH"], "HOME": str(started.directory), "CHECKPOINT_DISABLE": "1"}
        env |= {"CONSUL_HTTP_ADDR": pair.address("dc1"), "CONSUL_HTTP_TOKEN": MANAGEMENT}

        def terraform(command, *words):
            argv = [PREFIX / "bin/terraform", f"-chdir={project}", command, "-no-color", *words]
            done = run(argv, env=env, timeout_s=WAIT_S)
            assert done.status == 0, done.err
            return done.out

        def contents(at):
            return pair.request(at, "GET", "kv/?keys"), sorted(pair.request(at, "GET", "catalog/services"))

        terraform("init", f"-plugin-dir={PREFIX / 'plugins'}")
        pair.wait_until_linked()
        for name in pair.hosts:
            pair.request(name, "PUT", "kv/site/name", name)
        before = contents("dc1")

        terraform("apply", "-auto-approve")
        outputs = {name: output["value"] for name, output in json.loads(terraform("output", "-json")).items()}
        assert outputs == {"datacenters": ["dc1", "dc2"], "servers": ["p"], "names": ["dc1", "dc2"]}
        assert contents("dc1") == before
        assert contents("dc2") == (["app/size", "site/name"], ["consul", "database"])

        terraform("destroy", "-auto-approve")
        assert contents("dc2") == before
