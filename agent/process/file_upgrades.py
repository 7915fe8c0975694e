"""Update the files that an earlier release has left in the agent's data directory, so that no other code reads them.

The agent runs this at its start, under the directory's lock. Every step is idempotent, and writes only what the oldest
supported release reads, so a rollback stays possible.

Three updates need more than the files, and are elsewhere: a migration's management token (`migration/host.py`), the
marks of a rejected Envoy resource (`xds/fallbacks.py`), and root's redirect rules (`cli/firewall/redirect_keeper.py`).
"""

import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from rostra.agent.config.tolerated import is_from_earlier_release
from rostra.runtime.observability import log as _log
from rostra.wire.errors import BadRequest

#: Without this file, 0.7.0 would take `0s` as the default of `proxy.drain_timeout` after a rollback.
_DRAINS = "drain-default.30s"
#: The file of a host whose default under 0.7.0 was `0s`. It gets that default back.
_STOPS = "drain-default.0s"

log = _log.get("agent")

#: By path: the new contents of a file, or None to delete it.
_Changes = dict[str, dict[str, Any] | None]


def migrate(directory: Path) -> None:
    """Update the directory. Raises BadRequest if a registration cannot be updated; the next start then tries again."""
    for name in ("node-id", "server/socket", "agent.log", "agent.pid"):
        make_private(directory, directory / name)
    if not os.path.lexists(directory / _STOPS):
        with suppress(OSError):
            (directory / _DRAINS).touch(mode=0o600, exist_ok=False)
    has_registrations = any(os.path.isdir(directory / kind) for kind in ("services", "checks"))
    if has_registrations and is_from_earlier_release(str(directory)):
        try:
            _update_registrations(directory)
        except OSError as error:
            raise BadRequest(
                f"cannot update the registrations that an earlier release has stored in {directory}:"
                f" {error.strerror or error}. Free space there, or make it writable"
            ) from None


def make_private(root: Path, path: Path) -> None:
    """Close a file to others, if it is in `root`. Earlier releases, or a shell's redirection, use mode 0644."""
    with suppress(OSError):
        mode = path.lstat().st_mode
        if stat.S_ISREG(mode) and mode & stat.S_IROTH and path.resolve().is_relative_to(root.resolve()):
            path.chmod(stat.S_IMODE(mode) & ~0o077)


def _update_registrations(directory: Path) -> None:
    """Apply the changes through the write-ahead log, whose replay would otherwise undo them. Raises OSError."""
    from rostra.agent.registration.wal import WriteAheadLog, folder_name, remove_file, write_whole
    from rostra.runtime import fast_json

    recent = WriteAheadLog(directory)
    recent.replay()
    try:
        for path, kept in (_of_services(directory) | _of_checks(directory)).items():
            data = None if kept is None else fast_json.dumps(kept)
            if data is None:
                remove_file(path)
            else:
                write_whole(path, data)
            if folder_name(path) != "state":  # the log has no states
                recent.note({path: data})
    finally:
        recent.end()


def _of_services(directory: Path) -> _Changes:
    """Rename the checks in services' files whose IDs are now reserved."""
    changes: _Changes = {}
    for path, kept in _stored(directory, "services"):
        with suppress(KeyError, TypeError, AttributeError):  # the file is damaged, which its reader reports
            checks = [_renamed(spec) for spec in kept["checks"]]
            if checks != kept["checks"]:
                changes[path] = kept | {"checks": checks}
    return changes


def _of_checks(directory: Path) -> _Changes:
    """Rename the checks whose IDs are now reserved, and delete those that their release had dropped.

    Early releases dropped a check if its service had no file, but left the check's file. Such a file must not put the
    service back into maintenance. A renamed check is written before its previous file is deleted.
    """
    from rostra.agent.registration.local_files import STATES, is_kept, path_of
    from rostra.agent.registration.store import WAITS

    changes: _Changes = {}
    for path, kept in _stored(directory, "checks"):
        with suppress(KeyError, TypeError, AttributeError):
            check = kept["maintenance"] if "maintenance" in kept else kept["spec"]
            service_id = check.get("service_id")
            state = path_of(directory, STATES, check["id"])
            if service_id and not kept.get(WAITS) and not is_kept(directory, "services", service_id):
                changes[path] = None
            elif "maintenance" not in kept and (spec := _renamed(check)) != check:
                changes[path_of(directory, "checks", spec["id"])] = {"spec": spec, WAITS: True}
                changes |= {state: None, path: None}
    return changes


def _stored(directory: Path, kind: str) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the path and the contents of each readable file of a kind."""
    from rostra.runtime import fast_json

    for file in sorted((directory / kind).glob("*.json")):
        with suppress(OSError, ValueError):
            if file.is_file():
                yield f"{directory}/{kind}/{file.name}", fast_json.loads(file.read_bytes())


def _renamed(spec: dict[str, Any]) -> dict[str, Any]:
    from rostra.agent.registration.bounds import RENAMED
    from rostra.server.state.discovery.catalog import is_reserved

    if not is_reserved(spec["id"]):
        return spec
    log.warn("a stored check has a reserved ID, and is renamed", check=spec["id"], to=RENAMED + spec["id"])
    return spec | {"id": RENAMED + spec["id"]}
