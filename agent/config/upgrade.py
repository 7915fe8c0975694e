"""The warnings of `rostra validate` about keys that earlier releases ignored, and that change an existing cluster.

An agent does not log them, because they matter only before an upgrade.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from rostra.agent.config.problems import LoadState, Problem
from rostra.agent.settings.table import DEFAULTS, SETTINGS
from rostra.wire.reads.barrier_record import SOCKET_NAME
from rostra.wire.values.shell import shell_words


class _Effect(NamedTuple):
    settings: str  # names in `Config`, separated by spaces
    since: str  # the first release in which they take effect
    text: str
    is_for_servers: bool = False


# fmt: off
_EFFECTS = (
    _Effect("retry_join_wan start_join_wan primary_gateways", "0.3.0",
        "the cluster links with the datacenters at these addresses, which can then send it requests", True),
    _Effect("translate_wan_addrs", "0.3.0", "results from other datacenters have their WAN addresses"),
    _Effect("token_replication", "0.3.0", "with this token, the primary accepts the cluster's link at once", True),
    _Effect("mesh_enabled", "0.2.0", "the mesh CA is disabled, so proxies get no certificates"),
    _Effect("node_networks", "0.2.0", "nodes outside these networks are refused"),
    _Effect("join_addr", "0.2.0", "the join port listens only on this address"),
    _Effect("auto_encrypt", "0.2.0", "a client without cert_file serves a certificate of the mesh CA"),
    _Effect("check_tls", "0.2.0", "health checks use the agent's certificate and CAs"),
    _Effect("token_recovery", "0.2.0", "this token gives access to the agent"),
    _Effect("auto_reload", "0.2.0", "the agent reloads whenever its files change"),
    _Effect("autopilot_cleanup autopilot_min_quorum autopilot_contact_s autopilot_trailing autopilot_stable_s", "0.2.0",
        "it applies unless the cluster has stored an autopilot configuration", True),
)
# fmt: on


def has_data(found: LoadState) -> bool:
    """Return whether the node has run before, possibly under an earlier release."""
    return not found.values["dev"] and _exists(Path(found.values["data_dir"]) / "format", if_unknown=True)


def upgrade_warnings(found: LoadState) -> Iterator[str]:
    """Yield a warning for each such key of a valid configuration. A node without data gets none."""
    values = found.values
    data_dir = Path(values["data_dir"])
    if not has_data(found):
        return
    primary = values["primary_datacenter"]
    if values["server"] and primary not in ("", values["datacenter"]):
        text = (
            f"unless this cluster already follows {primary}, it stays independent if it was created before 0.3.0 or has"
            " made its own changes. To keep its ACLs, intentions and configuration entries, remove this key; to"
            f" replace them with those of {primary}, run `rostra link follow {shell_words(primary)}`, which stops if"
            " any would be lost"
        )
        yield str(Problem(*found.origin("primary_datacenter"), text))
    running = _running_at_least(data_dir)
    if not running and (legacy := found.given.get("acl_datacenter")) and "acl_enabled" not in found.origins:
        yield _warning(legacy.where, legacy.key, "0.2.0", "it enables ACLs")
    for effect in _EFFECTS:
        if effect.since in running or (effect.is_for_servers and not values["server"]):
            continue
        for name in effect.settings.split():
            given = [found.given[key].value for key in SETTINGS[name].keys if key in found.given]
            if given and given[0] != DEFAULTS[name]:
                yield _warning(*found.origin(name), effect.since, effect.text)


def _running_at_least(data_dir: Path) -> tuple[str, ...]:
    """Return the releases whose keys the running node applies already, judged by the sockets that they introduced."""
    if _exists(data_dir / "server" / SOCKET_NAME, if_unknown=False):
        return "0.2.0", "0.3.0"
    return ("0.2.0",) if _exists(data_dir / "agent.sock", if_unknown=False) else ()


def _warning(where: str, key: str, since: str, effect: str) -> str:
    text = f"ignored before {since}; now {effect}. If you upgrade from such a release and do not want that, remove it"
    return str(Problem(where, key, text))


def _exists(path: Path, *, if_unknown: bool) -> bool:
    try:
        path.lstat()
    except FileNotFoundError:
        return False
    except (OSError, ValueError):  # usually, this user may not read the data directory
        return if_unknown
    return True
