"""An event that no seed draws. It really breaks every promise, to show that each oracle can fail."""

from tests.support.network import between
from tests.torture.events.injection import Injection, kind
from tests.torture.fleet import CLIENTS

SABOTAGE = "sabotage"


@kind(SABOTAGE, CLIENTS, (0, 0), weight=0)
def sabotage(event: Injection) -> None:
    """Delete the workload's keys, run a program beside the lock, and isolate and stop a host without declaring it."""
    fleet = event.fleet
    pairs = between([event.host.name], [host.name for host in fleet.all_hosts if host is not event.host])
    fleet.write("DELETE", "/v1/kv/keys/?recurse")
    fleet.processes.start(["flock", event.stage.workloads.locks.witness, "sleep", "600"])
    fleet.network.block(pairs)
    event.hold()
    fleet.network.unblock(pairs)
    event.host.agent.stop()
