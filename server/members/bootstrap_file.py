"""A cluster's membership before there is a Raft log, as stored in `bootstrap.json` and sent between servers.

The parsers enforce size limits and raise BadRequest for invalid input.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from msgspec import Struct

from rostra.server.raft.configuration import LEARNER, MEMBERS_MAX, REPLICA, VOTER, Member, Members
from rostra.wire.errors import BadRequest, Conflict, TooLarge
from rostra.wire.values.address import host_port

FILE_NAME = "bootstrap.json"
#: The file format. Format 2 added the members' `suffrage` and the field `started`.
FORMAT = 2
EXPECT_MAX = 15
PEERS_MAX = 64
REFUSED_MAX = 64


@dataclass(frozen=True, slots=True, order=True)
class ServerInfo:
    node_id: str
    name: str
    address: str
    rpc_port: int
    key_hash: str
    datacenter: str = "dc1"
    suffrage: str = VOTER  # meaningful only within a Membership

    @property
    def host_port(self) -> str:
        return host_port(self.address, self.rpc_port)


class Membership(Struct, frozen=True):
    """The initial member list that this server stores for its cluster, sorted by node id.

    The list dates from the bootstrap, or from this server's admission if it joined later. In a bootstrap, the first
    member is the server that proposed the cluster. Later membership changes are in the Raft log.
    """

    cluster_id: str
    datacenter: str
    members: tuple[ServerInfo, ...]

    def has_key(self, key_hash: str) -> bool:
        return any(m.key_hash == key_hash for m in self.members)

    def as_members(self) -> Members:
        """Return the members as a Raft configuration."""
        return tuple(Member(m.node_id, m.address, m.rpc_port, m.key_hash, m.name, m.suffrage) for m in self.members)


class Stored(Struct, frozen=True):
    """A server's durable bootstrap state. It is written to disk before any response that depends on it is sent."""

    prepared: Membership | None = None
    committed: Membership | None = None
    refused: tuple[str, ...] = ()
    #: True once the Raft log exists, so the server may have voted. If it loses that log, it must never vote again.
    started: bool = False


def load(path: Path) -> Stored:
    """Read the bootstrap file. Raises BadRequest if it is damaged, and Conflict if a newer version wrote it."""
    try:
        data = json.loads(path.read_bytes())
        if data["format"] > FORMAT:
            raise Conflict(f"{path}: format {data['format']} of a newer Rostra; this one knows up to {FORMAT}")
        return Stored(
            prepared=parse_membership(data["prepared"]) if data["prepared"] else None,
            committed=parse_membership(data["committed"]) if data["committed"] else None,
            refused=tuple(str(r) for r in data["refused"]),
            # Format 1 lacks this field. A server with a cluster but no other data has most likely lost its log.
            started=bool(data["started"]) if data["format"] > 1 else data["committed"] is not None,
        )
    except FileNotFoundError:
        return Stored()
    except OSError as e:
        raise BadRequest(f"{path}: {e.strerror}") from None
    except (ValueError, KeyError, TypeError, BadRequest) as e:
        raise BadRequest(f"{path}: damaged ({e}); restore it from a backup") from None


def dump(stored: Stored) -> bytes:
    data = {
        "format": FORMAT,
        "prepared": dump_membership(stored.prepared) if stored.prepared else None,
        "committed": dump_membership(stored.committed) if stored.committed else None,
        "refused": list(stored.refused),
        "started": stored.started,
    }
    return json.dumps(data, indent=1).encode() + b"\n"


def dump_membership(membership: Membership) -> dict[str, object]:
    return {
        "cluster_id": membership.cluster_id,
        "datacenter": membership.datacenter,
        "members": [
            {
                "id": m.node_id,
                "name": m.name,
                "address": m.address,
                "port": m.rpc_port,
                "key_hash": m.key_hash,
                "suffrage": m.suffrage,
            }
            for m in membership.members
        ],
    }


def parse_membership(data: object) -> Membership:
    """Parse and fully validate a membership; nothing checks it again later. Raises BadRequest."""
    if not isinstance(data, Mapping):
        raise BadRequest("not a cluster")
    datacenter = text(data, "datacenter")
    listed = data.get("members")
    if not isinstance(listed, (list, tuple)) or not 1 <= len(listed) <= MEMBERS_MAX:
        raise BadRequest(f"a cluster has 1 to {MEMBERS_MAX} members")
    members = []
    for item in listed:
        if not isinstance(item, Mapping):
            raise BadRequest("not a member")
        suffrage = item.get("suffrage", VOTER)
        if suffrage not in (VOTER, LEARNER, REPLICA):
            raise BadRequest("suffrage is none that this version knows")
        members.append(
            ServerInfo(
                text(item, "id"),
                text(item, "name"),
                text(item, "address"),
                number(item, "port", 65535),
                text(item, "key_hash"),
                datacenter,
                suffrage,
            )
        )
    # Two members may briefly share an address, if one moved to that of a dead one. Only a bootstrap refuses that.
    for values in ([getattr(m, f) for m in members] for f in ("node_id", "name", "key_hash")):
        if len(set(values)) != len(values):
            raise BadRequest("two members are the same")
    if [m.node_id for m in members] != sorted(m.node_id for m in members):
        raise BadRequest("members are not in order")
    return Membership(text(data, "cluster_id"), datacenter, tuple(members))


def parse_server(hello: object) -> ServerInfo:
    """Parse the sender of a bootstrap message. Raises BadRequest."""
    if not isinstance(hello, Mapping):
        raise BadRequest("not a greeting")
    return ServerInfo(
        text(hello, "node_id"),
        text(hello, "name"),
        text(hello, "address"),
        number(hello, "rpc_port", 65535),
        text(hello, "key_hash"),
        text(hello, "datacenter"),
    )


def text(data: Mapping[str, object], name: str) -> str:
    value = data.get(name)
    if not isinstance(value, str) or not 0 < len(value) <= 255 or not value.isprintable():
        raise BadRequest(f"{name} is missing or not a text")
    return value


def texts(data: Mapping[str, object], name: str, most: int) -> list[str]:
    values = data.get(name, ())
    if not isinstance(values, (list, tuple)) or not all(isinstance(v, str) and len(v) <= 255 for v in values):
        raise BadRequest(f"{name} is not a list of texts")
    if len(values) > most:
        raise TooLarge(f"{name} has {len(values)} items, at most {most} allowed")
    return list(values)


def number(data: Mapping[str, object], name: str, most: int) -> int:
    value = data.get(name)
    if not isinstance(value, int) or isinstance(value, bool) or not 0 <= value <= most:
        raise BadRequest(f"{name} is not a number from 0 to {most}")
    return value
