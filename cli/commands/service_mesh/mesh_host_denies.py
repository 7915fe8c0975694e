"""The results of `rostra mesh check` about host denies."""

from collections.abc import Iterator
from contextlib import suppress

from rostra.cli.api import Client
from rostra.cli.command import Call
from rostra.cli.commands.shared.host_denies import PATH, Blocked, runs_on
from rostra.cli.diagnosis import FAIL, NOTE, Result
from rostra.cli.errors import Failed


def failure(client: Client, title: str, source: str, destination: str, datacenter: str = "") -> Result | None:
    """Return the failed test of `rostra mesh check` for a call to which a host deny applies."""
    with suppress(Failed):
        rows = client.get(PATH, {"source": source, "destination": destination, "dc": datacenter or None})["Denies"]
        if rows and runs_on(client, destination, {row["Node"] for row in rows}, datacenter):
            found = Blocked(rows, True)
            return Result(FAIL, title, found.reason, found.remedy)
    return None


def notes(call: Call, service: str) -> Iterator[Result]:
    """Yield the note of `rostra mesh check` about the callers of a service that this host denies."""
    with suppress(Failed):
        if rows := call.client.get(PATH, {"destination": service, "local": ""})["Denies"]:
            found = Blocked(rows, True)
            yield Result(NOTE, "host denies", found.reason, found.remedy)
