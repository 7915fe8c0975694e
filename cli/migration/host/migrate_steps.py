"""The flags and requests that the host commands of a live migration share."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from rostra.cli.api import ApiError, Client, Json, path
from rostra.cli.command import Call, Flag
from rostra.cli.errors import Failed, failing
from rostra.runtime.migration.front import Port, is_consul

STOP_S = 60.0
UNCHANGED = "Nothing was changed."
PREVIEW = Flag("preview", "Check and show what would happen, without changing anything.", "switch")
AS_ROOT = " Run this as root on the host, with Rostra's own port in -http-addr, and management tokens."


def host_status(call: Call) -> Json:
    with failing("Error asking Rostra's agent, whose own port -http-addr must name"):
        return dict(call.client.get(path("agent", "migration")))


def run_step(call: Call, name: str, **given: object) -> Json:
    """Make Rostra's agent run a step of `agent/migration/host.py`, and return the host's new status."""
    return dict(call.client.decoded(call.client.put(path("agent", "migration", name), given)))


def probe_before(call: Call, service_id: str = "") -> None:
    """Record what clients get from Consul. Raise Failed if Rostra would give them something else."""
    with failing("Error comparing Rostra with Consul, so this step was not taken"):
        run_step(call, "probe-before", service=service_id)


@contextmanager
def same_results(call: Call, undo: Callable[[], None], service_id: str = "") -> Iterator[None]:
    """Probe before and after a change (`agent/migration/probes.py`). Undo it if it fails, or if a result differs."""
    probe_before(call, service_id)
    try:
        yield
        run_step(call, "probe-after", service=service_id)
    except Failed as error:
        reason = error.text if isinstance(error, ApiError) else error
        try:
            undo()
        except Failed as second:
            raise Failed(f"this step failed ({reason}), and was not undone: {second}") from None
        raise Failed(f"this step was undone: {reason}") from None


def needing_redirect(status: Json, ports: list[Port]) -> list[Port]:
    """Return the ports without those on which Rostra's agent listens itself."""
    return [port for port in ports if port.front and (port.is_grpc or not status.get("OwnsPorts"))]


def consul_settings(source: Client) -> Json:
    with failing("Error reading the settings of Consul's agent, whose token needs global-management"):
        settings = dict(source.get(path("agent", "self")).get("DebugConfig") or {})
    if not is_consul(settings):
        raise Failed(f"{source.address} is not Consul's agent: correct -from")
    return settings


def wait_until(is_done: Callable[[], bool], timeout_s: float, failure: str) -> None:
    until = time.monotonic() + timeout_s
    while not is_done():
        if time.monotonic() > until:
            raise Failed(f"after {timeout_s:g} s, {failure}")
        time.sleep(0.05)
