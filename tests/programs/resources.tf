# What test_terraform.py applies. A new revision updates most resources in place.

terraform {
  required_providers {
    consul = { source = "hashicorp/consul" }
  }
}

variable "revision" { type = string }

# Keys

resource "consul_keys" "app" {
  key {
    path   = "app/revision"
    value  = var.revision
    delete = true
  }
}

resource "consul_key_prefix" "settings" {
  path_prefix = "settings/"
  subkeys     = { "revision" = var.revision, "pool/size" = "8" }
}

# Catalog

resource "consul_node" "external" {
  name    = "external"
  address = "192.0.2.10"
}

resource "consul_service" "database" {
  name = "database"
  node = consul_node.external.name
  port = 5432
  meta = { revision = var.revision }

  check {
    check_id = "database-port"
    name     = "Port"
    tcp      = "192.0.2.10:5432"
    interval = "30s"
    timeout  = "2s"
    status   = "passing"
  }
}

resource "consul_prepared_query" "database" {
  name         = "database"
  service      = consul_service.database.name
  only_passing = true

  failover { nearest_n = 1 }
  dns { ttl = "${var.revision}s" }
}

# ACLs

resource "consul_acl_policy" "app" {
  name        = "app"
  description = "revision ${var.revision}"
  rules       = "key_prefix \"app/\" { policy = \"read\" }"
}

resource "consul_acl_role" "app" {
  name        = "app"
  description = "revision ${var.revision}"
  policies    = [consul_acl_policy.app.id]

  service_identities { service_name = "app" }
}

resource "consul_acl_token" "app" {
  description = "revision ${var.revision}"
  roles       = [consul_acl_role.app.name]
}

resource "consul_acl_auth_method" "jobs" {
  name        = "jobs"
  type        = "jwt"
  description = "revision ${var.revision}"
  config_json = jsonencode({
    ClaimMappings        = { job = "job" }
    JWTSupportedAlgs     = ["ES256"]
    JWTValidationPubKeys = [file("jwt.pem")]
  })
}

resource "consul_acl_binding_rule" "jobs" {
  auth_method = consul_acl_auth_method.jobs.name
  description = "revision ${var.revision}"
  selector    = "job in value"
  bind_type   = "service"
  bind_name   = "$${value.job}"
}

# Mesh

resource "consul_config_entry" "defaults" {
  kind        = "service-defaults"
  name        = "shop"
  config_json = jsonencode({ Protocol = "http" })
}

resource "consul_config_entry" "resolver" {
  kind = "service-resolver"
  name = consul_config_entry.defaults.name
  config_json = jsonencode({
    Subsets = {
      stable = { Filter = "Service.Meta.track == stable" }
      canary = { Filter = "Service.Meta.track == canary" }
    }
  })
}

resource "consul_config_entry" "splitter" {
  kind = "service-splitter"
  name = consul_config_entry.resolver.name
  config_json = jsonencode({
    Splits = [
      { ServiceSubset = "stable", Weight = 100 - var.revision },
      { ServiceSubset = "canary", Weight = tonumber(var.revision) },
    ]
  })
}

resource "consul_config_entry" "ingress" {
  kind = "ingress-gateway"
  name = "edge"
  config_json = jsonencode({
    TLS       = { Enabled = true }
    Listeners = [{ Port = 7443, Protocol = "http", Services = [{ Name = consul_config_entry.splitter.name }] }]
  })
}

resource "consul_config_entry_service_intentions" "database" {
  name = "database"

  sources {
    name       = "shop"
    type       = "consul"
    action     = "allow"
    precedence = 9
  }
}

# Data sources

data "consul_agent_config" "agent" {}

data "consul_service_health" "database" {
  name    = consul_service.database.name
  passing = true
}

data "consul_acl_token_secret_id" "app" {
  accessor_id = consul_acl_token.app.id
}

output "node" { value = data.consul_agent_config.agent.node_name }

output "healthy_ports" { value = [for row in data.consul_service_health.database.results : row.service[0].port] }

output "secret" {
  value     = data.consul_acl_token_secret_id.app.secret_id
  sensitive = true
}
