"""Binds a write of what the primary datacenter owns to one primary, so that two primaries never both apply it.

Each site deduplicates writes by itself. An agent therefore names the primary in `Caller.primary`, and a site of a
federation that recognizes another one responds with a *redirect*. The agent follows the redirect only if the primary
that it named has certainly not applied the write. Independent sites ignore the name.
"""

from dataclasses import replace

from rostra.wire.caller import Caller
from rostra.wire.errors import NoLeader, Timeout
from rostra.wire.reasons import Reason

#: The name with which an agent asks for a redirect. No datacenter has it.
UNKNOWN_PRIMARY = "?"


def check_primary(caller: Caller, primary: str) -> None:
    """Raise a redirect, which is a NoLeader error, if the caller has bound its write to another site than `primary`."""
    if caller.primary not in ("", primary):
        # Agents take the last word as the primary's name.
        raise NoLeader(f"nothing was done; retry, because the primary datacenter is {primary}", Reason.OTHER_PRIMARY)


def follow_redirect(caller: Caller, error: NoLeader, *, is_unknown: bool) -> Caller | None:
    """Return the caller for a write's next attempt, or None if `error` is not a redirect.

    `is_unknown` is true if an earlier attempt got no response. Raises Timeout if the write must not be sent again.
    """
    if error.reason is not Reason.OTHER_PRIMARY:
        return None
    primary = error.message.rpartition(" ")[2]
    if is_unknown and caller.primary != UNKNOWN_PRIMARY:
        raise Timeout(
            f"{caller.primary} did not respond, and the primary datacenter is now {primary}: the write may or may not"
            " have been done; read the object before you repeat it"
        )
    return replace(caller, primary=primary)
