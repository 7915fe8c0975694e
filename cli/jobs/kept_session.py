"""A Consul session with a TTL, which a command uses to hold KV keys for as long as it runs."""

import json
import time
from contextlib import suppress

from rostra.cli.api import Client, path
from rostra.cli.errors import Failed

TTL_S = 15
#: Timeout of a blocking query. The session is renewed between queries.
WAIT_S = TTL_S / 2


class Session:
    """A session with a TTL. As a context manager it is destroyed on exit; it expires if it is not renewed."""

    def __init__(self, client: Client, name: str, behavior: str) -> None:
        """Create the session. Raises Failed.

        `behavior` is "release" or "delete", and says what happens to the session's keys when the session is
        invalidated.
        """
        self._client = client
        self.renewed_at = time.monotonic()
        body: dict[str, object] = {"Name": name, "TTL": f"{TTL_S}s", "Behavior": behavior}
        if client.is_for_other_datacenter():  # the agent's node is not in that catalog, so only the TTL applies
            body |= {"Node": _healthy_server(client), "NodeChecks": []}
        created = client.put(path("session", "create"), body)
        self.id: str = json.loads(created.body)["ID"]

    def __enter__(self) -> Session:
        return self

    def __exit__(self, *error: object) -> None:
        with suppress(Failed):  # it will expire anyway
            self._client.put(path("session", "destroy", self.id))

    def renew_if_due(self) -> None:
        """Renew the session if that is due. Raises Failed if it has expired or the agent does not respond."""
        asked_at = time.monotonic()
        if asked_at - self.renewed_at >= WAIT_S / 2:
            self._client.put(path("session", "renew", self.id))
            self.renewed_at = asked_at


def _healthy_server(client: Client) -> str:
    """Return the name of a healthy server of the client's datacenter. Raises Failed."""
    servers = client.get(path("health", "service", "consul"), {"passing": ""})
    if not servers:
        raise Failed(
            f"no healthy server of {client.datacenter} is visible. A session in another datacenter belongs to one of"
            " its servers, so the token needs service:read on consul, and node:read and session:write on that server"
        )
    return str(servers[0]["Node"]["Node"])
