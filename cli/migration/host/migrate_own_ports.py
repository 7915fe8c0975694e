"""`rostra migrate own-ports`: replaces the redirect of a fronted host. `agent/migration/own_ports.py` does the rest."""

import json
import os
from collections.abc import Sequence
from pathlib import Path

from rostra.cli.command import Call, Command, Flag
from rostra.cli.errors import Failed, failing_on_os_error
from rostra.cli.firewall import migrate_redirect as network
from rostra.cli.migration.host.consul_host import CONFIG_DIR
from rostra.cli.migration.host.migrate_steps import AS_ROOT, PREVIEW, UNCHANGED, host_status, needing_redirect, run_step
from rostra.cli.output import say
from rostra.runtime.migration.front import REDIRECTED, Port

#: Consul reads its files in the order of their names, and later ports replace earlier ones.
FILE_NAME = "zz-rostra-ports.json"


def require_usual_ports(consul_paths: Sequence[str]) -> None:
    """Raise Failed if Consul's configuration moves its ports, so that its clients need Rostra's agent."""
    for directory in consul_paths or (CONFIG_DIR,):
        if os.path.exists(file := Path(directory, FILE_NAME)):
            raise Failed(
                f"{file} moves Consul's agent to other ports: stop Rostra's agent, delete that file, restart Consul's"
                " agent, and run this again"
            )


def _own_ports(call: Call) -> None:
    status = host_status(call)
    if not status.get("Redirected") or status["Retired"]:
        raise Failed("this host is not fronted: run `rostra migrate front` first")
    network.require_tools()
    file = Path(call["from-config"], FILE_NAME)
    if not file.parent.is_dir():
        raise Failed(f"{file.parent} is not a directory: give Consul's -config-dir with -from-config")
    ports = [Port(*port) for port in status["Ports"]]
    with failing_on_os_error(f"cannot change {file}"):
        (_give_back if call["undo"] else _take)(call, file, ports, bool(status.get("MovedPorts")))


def _take(call: Call, file: Path, ports: list[Port], has_moved: bool) -> None:
    from rostra.runtime.storage.files import write_if_changed

    moved = {port.protocol: port.moved for port in ports if port.protocol in REDIRECTED}
    shown = ", ".join(map(str, sorted(moved.values())))
    if not (has_moved or file.exists()) and (max(moved.values()) > 65535 or network.listening(moved.values())):
        raise Failed(f"the ports {shown} are not free: run `rostra migrate front` with another -first-port")
    if call["preview"]:
        say(f"{file} would move Consul's agent to the ports {shown}. {UNCHANGED}")
        return
    status = run_step(call, "own-ports")
    write_if_changed(file, json.dumps({"ports": moved}).encode(), mode=0o644)
    if not status["OwnsPorts"]:
        say(f"{file} moves Consul's agent to the ports {shown} at its next restart.")
        say("Close those ports to other hosts. After the restart, run this again to remove the redirect.")
        return
    network.redirect(needing_redirect(status, ports))
    run_step(call, "release")
    say("Rostra's agent listens on Consul's usual HTTP, HTTPS and DNS ports, which need no redirect any more.")


def _give_back(call: Call, file: Path, ports: list[Port], has_moved: bool) -> None:
    if call["preview"]:
        say(f"The redirect would return, and {file} would be deleted. {UNCHANGED}")
        return
    network.redirect(ports)
    run_step(call, "disown-ports")
    run_step(call, "release")
    file.unlink(missing_ok=True)
    outcome = "returns to its usual ports at its next restart" if has_moved else "keeps its usual ports"
    say(f"The ports are redirected. Without {file}, Consul's agent {outcome}.")


OWN_PORTS = Command(
    "migrate own-ports [options]",
    "Let Rostra's agent listen on Consul's ports after Consul's next restart, without a redirect",
    _own_ports,
    (
        Flag("from-config", "Configuration directory of Consul's agent.", default=CONFIG_DIR),
        PREVIEW,
        Flag("undo", "Restore the redirect, and free the ports for Consul's next restart.", "switch"),
    ),
    http_flags="agent",
    text="The host must be fronted. Run it before and after the restart." + AS_ROOT,
    example="rostra migrate own-ports -preview",
)
