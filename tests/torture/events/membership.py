"""A client's removal and return, and its revocation and rebuild."""

from tests.support.processes import eventually
from tests.torture.events.injection import Injection, kind
from tests.torture.events.processes import power_off, power_on
from tests.torture.fleet import CLIENTS, OPERATOR_S
from tests.torture.reach import Part

ALIVE = 1


@kind("removal and return", CLIENTS, (15, 15), weight=2)
def remove_and_return(event: Injection) -> str:
    """Turn a host off until an operator or the reconnect timeout has removed it. It must return by itself."""
    fleet = event.fleet
    host = event.host
    is_pruned = event.rng.random() < 0.6
    with event.turn("units"):
        event.touch(Part.HOST)
        try:
            power_off(event, host)
            eventually(f"{host.name} fails", lambda: fleet.member_status(host) != ALIVE, OPERATOR_S, 0.5)
            if is_pruned:
                fleet.write("PUT", f"/v1/agent/force-leave/{host.name}?prune", also_done="No node found")
            eventually(f"{host.name} is removed", lambda: fleet.member_status(host) is None, OPERATOR_S, 0.5)
        finally:
            power_on(event, host)
    return "by force-leave -prune" if is_pruned else "by the reconnect timeout"


@kind("revocation and rebuild", CLIENTS, (15, 15))
def revoke_and_rebuild(event: Injection) -> None:
    """Revoke a running host, and then set it up again with an empty disk."""
    fleet = event.fleet
    host = event.host
    with event.turn("services"), event.turn("units"), event.entries_turn():
        event.touch(Part.HOST)
        fleet.operate("operator", "node", "revoke", host.name)
        try:
            event.prove("the host can no longer write", lambda: host.ask("PUT", "/v1/kv/revoked", b"").status != 200)
        finally:
            power_off(event, host)
            with event.turn("disk"):
                host.wipe()
                for path in host.config_dir.iterdir():
                    path.unlink()
            fleet.network.plug(host.name)
            fleet.join(host)
            event.stage.applications.register(host)
