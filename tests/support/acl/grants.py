"""Service tokens whose permissions a test can revoke."""

from dataclasses import dataclass
from itertools import count
from typing import Any

from tests.support.processes import Agent

_numbers = count()


def acl_flag(secret: str) -> str:
    """Default deny. A request without a token is made with the management token."""
    tokens = f'initial_management = "{secret}", default = "{secret}"'
    return f'-hcl=acl {{ enabled = true, default_policy = "deny", tokens {{ {tokens} }} }}'


@dataclass
class Grant:
    """A token, its role, and the role's policy, which has service:write on some services."""

    agent: Agent
    token: Any
    role: Any
    policy: Any

    @classmethod
    def of(cls, agent: Agent, *services: str, **token: Any) -> Grant:
        api = agent.api
        name = f"grant-{next(_numbers)}"
        policy = api.put("/v1/acl/policy", {"Name": name, "Rules": rules(*services)}).json()
        role = api.put("/v1/acl/role", {"Name": name, "Policies": [{"ID": policy["ID"]}]}).json()
        return cls(agent, api.put("/v1/acl/token", {"Roles": [{"ID": role["ID"]}], **token}).json(), role, policy)

    @property
    def secret(self) -> str:
        return self.token["SecretID"]

    def set_rules(self, text: str) -> None:
        self.agent.api.done(f"/v1/acl/policy/{self.policy['ID']}", {"Name": self.policy["Name"], "Rules": text})

    def delete(self, what: str = "token") -> None:
        key = self.token["AccessorID"] if what == "token" else getattr(self, what)["ID"]
        assert self.agent.api.request("DELETE", f"/v1/acl/{what}/{key}").status == 200


def rules(*services: str, each: str = 'policy = "write"') -> str:
    own = "".join(f'service "{name}{end}" {{ {each} }}\n' for name in services for end in ("", "-sidecar-proxy"))
    return own + 'service_prefix "" { policy = "read" }\nnode_prefix "" { policy = "read" }'
