"""The ACL settings and tokens of a fleet that runs with `--acls`. Pure, so that every process derives the same ones."""

import uuid
from dataclasses import replace

from bench.fleet.layout import Layout, name_of
from rostra.agent.config import Config
from rostra.agent.definitions.values import Secret
from rostra.server.state.access.acl import SetToken

#: The management token. It protects nothing: a run has its own network namespace.
MANAGEMENT = "00000000-0000-4000-8000-00000000f1ee"
#: The configuration of the servers. Their own agents use the management token.
SERVER_SETTINGS = {
    "acl": {
        "enabled": True,
        "default_policy": "deny",
        "tokens": {"initial_management": MANAGEMENT, "default": MANAGEMENT},
    }
}


def secret_of(agent: int) -> str:
    return str(uuid.uuid5(uuid.NAMESPACE_OID, f"secret {agent}"))


def token_of(layout: Layout, agent: int) -> SetToken:
    """Return the command that creates an agent's token.

    The token has the permissions that a joining agent gets, and a service identity for each of the agent's services.
    """
    services = {*layout.instances_on(agent).values(), *(["mesh", "mesh-proxy"] if layout.has_proxies else [])}
    identities = [("node", name_of(agent), ("dc1",)), ("builtin/dns", "", ())]
    identities += [("service", name, ()) for name in sorted(services)]
    accessor = str(uuid.uuid5(uuid.NAMESPACE_OID, f"accessor {agent}"))
    return SetToken(accessor, {"identities": tuple(identities)}, secret=secret_of(agent))


def with_token(config: Config, agent: int) -> Config:
    """Return an agent's configuration with ACLs enabled, and with its own token for everything that it does."""
    own = Secret(secret_of(agent))
    return replace(config, acl_enabled=True, acl_default_policy="deny", token_management=Secret(), token_default=own)
