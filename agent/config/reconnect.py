"""Warnings about `reconnect_timeout`, which applies on servers, and `advertise_reconnect_timeout`, on clients."""

from rostra.agent.config.problems import LoadState
from rostra.wire.conventions.reconnect_timeout import REBOOT_S

SHORT_TIMEOUT_REMEDY = f'Set it to at least "{REBOOT_S / 60:g}m", unless these hosts never return.'


def short_timeout(is_server: bool, of_servers_s: float, advertised_s: float) -> str:
    """Describe the timeout that applies on this node if it can pass during a reboot, and otherwise return ""."""
    key = "reconnect_timeout" if is_server else "advertise_reconnect_timeout"
    seconds = of_servers_s if is_server else advertised_s
    if not 0 < seconds < REBOOT_S:
        return ""
    return f"{key} is {seconds:g}s, so a host and its services can be removed during an ordinary reboot"


def check_reconnect_timeouts(found: LoadState) -> None:
    v = found.values
    if problem := short_timeout(v["server"], v["reconnect_timeout_s"], v["advertise_reconnect_timeout_s"]):
        found.warnings.append(f"{problem}. {SHORT_TIMEOUT_REMEDY}")
    if v["server"] and v["advertise_reconnect_timeout_s"]:
        found.warnings.append("advertise_reconnect_timeout has no effect on a server: no timeout removes servers")
    if not v["server"] and v["reconnect_timeout_s"]:
        found.unused["reconnect_timeout"] = None
