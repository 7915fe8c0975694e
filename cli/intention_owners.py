"""Find the owner of an intention: an Ansible play, or the owner of its destination's configuration entry."""

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress

from rostra.acl.intention_marks import qualified
from rostra.cli.api import ApiError, Client, Json, path
from rostra.cli.output import warn

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

#: The `Meta` key that names an entry's owner.
OWNER = "rostra-owner"

type Row = Mapping[str, Any]


def marked_owner(intention: Row) -> str:
    """Return the owner that the Ansible module has marked an intention with, or "".

    An entry's write keeps the mark. So it covers a deny only if the owner has also recorded that action.
    """
    if intention.get("SourcePeer"):  # it has no Meta, so the description of a deny has the mark
        mark = re.search(r"\(of ([^()]+)\)$", intention.get("Description", ""))
        return mark[1] if mark and intention.get("Action") == "deny" else ""
    meta = intention.get("Meta") or {}
    return str(meta.get("owner", "")) if intention.get("Action") in ("allow", meta.get("owner-action", "allow")) else ""


def owners(client: Client, intentions: Iterable[Row]) -> list[str]:
    """Return the owner of each intention, or ""."""
    entries = _listed(client, "config", "service-intentions")
    of_destination = {entry["Name"].lower(): (entry.get("Meta") or {}).get(OWNER, "") for entry in entries}
    return [marked_owner(one) or of_destination.get(one["DestinationName"].lower(), "") for one in intentions]


def marked_by(client: Client, owner: str) -> set[tuple[str, str]]:
    """Return the source and the lower-case destination of each intention that is marked with this owner."""
    return {
        (qualified(one.get("SourcePeer") or "", one["SourceName"]), one["DestinationName"].lower())
        for one in _listed(client, "connect", "intentions")
        if owner and marked_owner(one) == owner
    }


def warn_of_owner(client: Client, intention: Row) -> None:
    """Warn if the intention that is about to change has an owner."""
    (owner,) = owners(client, [intention])
    if owner:
        _warn(intention, owner)


def warn_of_marked_sources(client: Client, entries: Mapping[str, Json | None]) -> None:
    """Warn of each marked intention whose action changes. `entries` has the new entry of each destination, or None."""
    from rostra.mesh.kinds.intentions import intentions_of

    if not entries:
        return
    actions = {
        name.lower(): {(one.peer, one.source): one.action for one in (intentions_of(entry) if entry else ())}
        for name, entry in entries.items()
    }
    for intention in _listed(client, "connect", "intentions"):
        new = actions.get(intention["DestinationName"].lower())
        owner = marked_owner(intention)
        source = intention.get("SourcePeer") or "", intention["SourceName"]
        if owner and new is not None and new.get(source) != intention["Action"]:
            _warn(intention, owner)


def _warn(intention: Row, owner: str) -> None:
    source = qualified(intention.get("SourcePeer") or "", intention["SourceName"])
    warn(
        f'{source} => {intention["DestinationName"]} belongs to "{owner}": make this change in its inventory or'
        " files too. Otherwise its next run fails if this is a deny, and may undo any other change"
    )


def _listed(client: Client, *parts: str) -> list[Row]:
    with suppress(ApiError):  # Consul before 1.9 has no such entries, and a token may lack the permission
        return client.find(path(*parts)) or []
    return []
