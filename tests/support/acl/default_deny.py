"""The configuration and management token of an agent with default-deny ACLs."""

MANAGEMENT = "11111111-2222-3333-4444-555555555555"
CLOSED = f"""-hcl=acl {{ enabled = true default_policy = "deny"
 tokens {{ initial_management = "{MANAGEMENT}" agent = "{MANAGEMENT}" }} }}"""
