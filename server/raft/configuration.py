"""The member list (Raft's configuration): its encoding in the log, and which changes are allowed.

A MEMBERSHIP entry holds the whole list, and takes effect as soon as it is in a server's log, committed or not (Raft
§4.1). A change may start only after the previous change is committed, and may add or remove at most one voter. So every
majority of the old list overlaps every majority of the new list.
"""

from typing import Any

import msgpack
from msgspec import Struct

from rostra.wire.errors import BadRequest, Conflict, Internal

#: First byte of a membership entry, as pysyncobj defines it. Stored on disk: never change it.
MEMBERSHIP = b"\x02"
FORMAT = 1
MEMBERS_MAX = 31

VOTER = "voter"
LEARNER = "learner"
REPLICA = "replica"


class Member(Struct, frozen=True):
    """One server of the cluster. A learner becomes a voter once it has caught up; a replica never does."""

    id: str
    host: str
    port: int
    key_hash: str
    name: str
    suffrage: str = VOTER

    @property
    def votes(self) -> bool:
        return self.suffrage == VOTER


Members = tuple[Member, ...]


def encode_members(members: Members) -> bytes:
    """Encode a member list as the command of a log entry."""
    rows = [[m.id, m.host, m.port, m.key_hash, m.name, m.suffrage] for m in members]
    return MEMBERSHIP + msgpack.packb([FORMAT, rows], use_bin_type=True)  # type: ignore[no-any-return]


def decode_members(command: bytes) -> Members:
    """Decode a membership entry. Raises Internal, because an unreadable list must stop the server."""
    try:
        version, rows = msgpack.unpackb(memoryview(command)[1:], use_list=False)
        if command[:1] != MEMBERSHIP or version != FORMAT:
            raise ValueError(f"format {version}")
        return tuple(_member(row) for row in rows)
    except (ValueError, TypeError) as e:
        raise Internal(f"a list of members in the log cannot be read: {e}") from None


def _member(row: Any) -> Member:
    member = Member(*row)
    if member.suffrage not in (VOTER, LEARNER, REPLICA):
        raise ValueError(f"suffrage {member.suffrage!r}")
    return member


def voters(members: Members) -> frozenset[str]:
    return frozenset(m.id for m in members if m.votes)


def check_change(old: Members, new: Members) -> None:
    """Check that the member list may change from `old` to `new`.

    Raises BadRequest if the new list has duplicates or too many servers. Raises Conflict if it has no voter, or if more
    than one voter changes, which could allow two disjoint majorities.
    """
    for what in ("id", "key_hash", "name"):
        values = [getattr(m, what) for m in new]
        if len(set(values)) != len(values):
            raise BadRequest(f"two servers have the same {what.replace('_', ' ')}")
    if len(new) > MEMBERS_MAX:
        raise BadRequest(f"{len(new)} servers; at most {MEMBERS_MAX} are allowed")
    if not voters(new):
        raise Conflict("the last voting server cannot be removed: the cluster could not commit anything without it")
    if len(voters(old) ^ voters(new)) > 1:
        raise Conflict("voters change one at a time")
