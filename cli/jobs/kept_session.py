"""The session of a command: what it holds keys by while it runs."""

from __future__ import annotations

import json
import time
from contextlib import suppress

from rostra.cli.api import Client, path
from rostra.cli.errors import Failed

TTL_S = 15
#: How long a question waits for a change at most. The session is renewed between two of them.
WAIT_S = TTL_S / 2


class Session:
    """Use as `with Session(…) as session`. It ends with the block, or by itself where nobody keeps it."""

    def __init__(self, client: Client, name: str, behavior: str) -> None:
        """`behavior`: release | delete, what becomes of its keys. Raises Failed."""
        self._client, self.renewed_at = client, time.monotonic()
        created = client.put(path("session", "create"), {"Name": name, "TTL": f"{TTL_S}s", "Behavior": behavior})
        self.id: str = json.loads(created.body)["ID"]

    def __enter__(self) -> Session:
        return self

    def __exit__(self, *error: object) -> None:
        with suppress(Failed):  # it ends by itself
            self._client.put(path("session", "destroy", self.id))

    def renew_if_due(self) -> None:
        """Renew it if it is time. Raises Failed where it is gone, or nobody answers."""
        asked_at = time.monotonic()
        if asked_at - self.renewed_at >= WAIT_S / 2:
            self._client.put(path("session", "renew", self.id))
            self.renewed_at = asked_at
