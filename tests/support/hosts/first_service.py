"""A new cluster with ACLs, on which an operator sets up a first service."""

import re
from dataclasses import dataclass
from typing import Any

from tests.support.hosts.init import PORTS, Host
from tests.support.processes import Api, Done


@dataclass
class Site:
    server: Host
    client: Host
    management: str

    def at_server(self, *words: str) -> Done:
        return self.server.rostra(*words, token=self.management)

    def at_client(self, *words: str) -> Done:
        return self.client.rostra(*words, token=self.management)

    def get(self, path: str, token: str = "", host: Host | None = None) -> Any:
        api = Api((host or self.server).address, PORTS.http)
        return api.get(f"{path}?token={token or self.management}").json()

    def token(self, rules: str) -> str:
        api = Api(self.server.address, PORTS.http)
        auth = f"?token={self.management}"
        name = re.sub(r"\W+", "-", rules)
        api.done(f"/v1/acl/policy{auth}", {"Name": name, "Rules": rules})
        return api.put(f"/v1/acl/token{auth}", {"Policies": [{"Name": name}]}).json()["SecretID"]

    def tokens_of(self, service_id: str) -> list[Any]:
        return [one for one in self.get("/v1/acl/tokens") if one["Description"] == f"service {service_id} on node c1"]
