"""Terraform's Consul provider creates and destroys a peering and its exports."""

import json

import pytest

from tests.programs.isolation import isolated_network
from tests.programs.site import PREFIX, WAIT_S, needs
from tests.support.processes import eventually, processes, run

pytestmark = [pytest.mark.programs, pytest.mark.long, needs("bin/terraform", "plugins")]

PROJECT = """
terraform {
  required_providers {
    consul = { source = "hashicorp/consul" }
  }
}

variable "east" {}
variable "west" {}

provider "consul" {
  alias   = "east"
  address = var.east
}
provider "consul" {
  alias   = "west"
  address = var.west
}

resource "consul_peering_token" "west" {
  provider  = consul.east
  peer_name = "west"
  meta      = { team = "shop" }
}
resource "consul_peering" "east" {
  provider      = consul.west
  peer_name     = "east"
  peering_token = consul_peering_token.west.peering_token
  meta          = { team = "billing" }
}
resource "consul_config_entry" "exports" {
  provider    = consul.east
  kind        = "exported-services"
  name        = "default"
  config_json = jsonencode({ Services = [{ Name = "web", Consumers = [{ Peer = "west" }] }] })
}
data "consul_peerings" "all" {
  provider   = consul.west
  depends_on = [consul_peering.east]
}

output "peers" { value = data.consul_peerings.all.peers[*].name }
"""


def test_provider_creates_and_destroys_a_peering():
    with isolated_network(), processes() as started:
        east = started.server("e")
        west = started.server("w")
        project = started.directory / "project"
        project.mkdir()
        (project / "main.tf").write_text(PROJECT)
        env = {"PATH": started.env["PATH"], "HOME": str(started.directory), "CHECKPOINT_DISABLE": "1"}
        env |= {"TF_VAR_east": east.api.address, "TF_VAR_west": west.api.address}

        def terraform(command, *words):
            argv = [PREFIX / "bin/terraform", f"-chdir={project}", command, "-no-color", *words]
            done = run(argv, env=env, timeout_s=WAIT_S)
            assert done.status == 0, done.out + done.err
            return done.out

        terraform("init", f"-plugin-dir={PREFIX / 'plugins'}")
        east.said("services", "register", "-name=web", "-port=80")
        terraform("apply", "-auto-approve")
        assert json.loads(terraform("output", "-json", "peers")) == ["east"]
        eventually("web is imported", lambda: west.api.get("/v1/health/service/web?peer=east").json())
        terraform("plan", "-detailed-exitcode")

        terraform("destroy", "-auto-approve")
        for agent in (east, west):
            assert agent.api.get("/v1/peerings").json() == agent.api.get("/v1/exported-services").json() == []
