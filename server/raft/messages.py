"""The wire format of Raft messages, and their validation. Does no I/O.

    message := [kind: int, cluster id: str, field...]            msgpack; kinds and field order never change

In the process, a message is a dict in pysyncobj's shape. A newer release may append fields, which are ignored, and add
kinds, which are dropped. Anything malformed raises BadMessage, which closes the connection.
"""

from typing import Any

from rostra.wire.transport.frames import pack, unpack

Message = dict[str, Any]

#: Limit on every integer. Indexes, terms and rounds stay far below it.
_INT_MAX = 1 << 62

SNAPSHOT_ID_CHARS_MAX = 200
TEXT_CHARS_MAX = 300
#: The maximum number of start IDs in a "lived" message.
LINEAGE_MAX = 64
#: The maximum length of a start ID.
PROCESS_CHARS_MAX = 64

_FIELDS: dict[str, tuple[int, dict[str, type]]] = {
    # The dialling side is ready to receive; nothing is sent to it before.
    "ready": (1, {}),
    # Keeps an idle link from timing out.
    "ping": (2, {}),
    # Leader → follower. `r`: the round, echoed in the answer; `entries`: [command, index, term] each.
    "append_entries": (
        3,
        {"term": int, "commit_index": int, "prevLogIdx": int, "prevLogTerm": int, "r": int, "entries": tuple},
    ),
    # Follower → leader. Neither success nor reset: "heard you", while the disk is still working.
    "next_node_idx": (4, {"term": int, "r": int, "next_node_idx": int, "reset": bool, "success": bool}),
    # `transfer`: the leader of the term before asked for this election (omitted if false).
    "request_vote": (5, {"term": int, "last_log_index": int, "last_log_term": int, "transfer": bool}),
    "response_vote": (6, {"term": int}),
    # "Would you vote for me in `term`?" Changes nothing at the other side.
    "pre_vote": (7, {"term": int, "last_log_index": int, "last_log_term": int}),
    "pre_vote_reply": (8, {"term": int, "current": int, "granted": bool}),
    # "You are behind: the term is at least `term`." The response to a stale leader or candidate.
    "stale": (9, {"term": int}),
    # Leader → transferee: start an election at once (leadership transfer).
    "timeout_now": (10, {"term": int}),
    # Leader → follower: a chunk of the snapshot file `id` of `size` bytes that ends with entry (index, snap_term).
    # Without data: how much of it do you have?
    "snapshot": (
        11,
        {"term": int, "r": int, "id": str, "index": int, "snap_term": int, "size": int, "offset": int, "data": bytes},
    ),
    # Follower → leader: the next chunk must begin at `offset`; `done`: everything up to `index` is durable.
    "snapshot_answer": (12, {"term": int, "r": int, "id": str, "index": int, "offset": int, "done": bool}),
    # The first message on each connection, in both directions: the sender's number of starts, the IDs of its latest
    # starts (the current one last), and its last durable entry.
    "lived": (13, {"starts": int, "lineage": tuple, "last_index": int}),
    # The response to "lived" if its sender has lost data that it acknowledged.
    "outlived": (14, {"reason": str}),
    # The sender gave up leadership because it was slow, and asks not to be offered it for this long.
    "recovering": (15, {"for_ms": int}),
}
#: Trailing fields are not sent if they have these values.
_DEFAULTS: dict[str, tuple[object, ...]] = {"request_vote": (False,)}
_BY_NUMBER = {number: (kind, fields) for kind, (number, fields) in _FIELDS.items()}


class BadMessage(ValueError):
    """A message is malformed, implausible, or from another cluster."""


def encode(cluster_id: str, message: Message) -> bytes:
    kind = message["type"]
    number, fields = _FIELDS[kind]
    values = [message[name] for name in fields]
    for default in reversed(_DEFAULTS.get(kind, ())):
        if values[-1] != default:
            break
        values.pop()
    return pack([number, cluster_id, *values])


def decode(cluster_id: str, payload: bytes) -> Message | None:
    """Decode and validate a message. Return None for a kind from a later release. Raises BadMessage."""
    try:
        parts = unpack(payload)
    except ValueError as e:
        raise BadMessage(str(e)) from None
    if not isinstance(parts, tuple) or len(parts) < 2 or type(parts[0]) is not int:
        raise BadMessage("not a raft message")
    if parts[1] != cluster_id:
        raise BadMessage(f"a message of cluster {parts[1]!r}")
    known = _BY_NUMBER.get(parts[0])
    if known is None:
        return None
    kind, fields = known
    missing = 2 + len(fields) - len(parts)
    if missing > 0:
        defaults = _DEFAULTS.get(kind, ())
        if missing > len(defaults):
            raise BadMessage(f"{kind} with {len(parts) - 2} fields")
        parts += defaults[-missing:]
    message: Message = {"type": kind}
    for (name, wanted), value in zip(fields.items(), parts[2:]):
        if type(value) is not wanted or (type(value) is int and not 0 <= value < _INT_MAX):
            raise BadMessage(f"{kind} with a bad {name}")
        message[name] = value
    if kind == "append_entries":
        _check_entries(message)
    elif kind == "snapshot":
        _check_chunk(message)
    elif kind == "lived":
        _check_lineage(message["lineage"])
    elif kind == "outlived" and len(message["reason"]) > TEXT_CHARS_MAX:
        raise BadMessage("outlived with a long reason")
    return message


def _check_entries(message: Message) -> None:
    """Check that the entries' indexes follow `prevLogIdx`, and that their terms never fall or exceed the message's
    term.
    """
    index = message["prevLogIdx"]
    term = message["prevLogTerm"]
    for entry in message["entries"]:
        if type(entry) is not tuple or len(entry) != 3 or type(entry[0]) is not bytes or not entry[0]:
            raise BadMessage("append_entries with a bad entry")
        index += 1
        if entry[1] != index or type(entry[2]) is not int or not term <= entry[2] <= message["term"]:
            raise BadMessage("append_entries with entries out of order")
        term = entry[2]


def _check_lineage(lineage: tuple[object, ...]) -> None:
    if not 0 < len(lineage) <= LINEAGE_MAX:
        raise BadMessage("lived with a bad lineage")
    if not all(type(process) is str and 0 < len(process) <= PROCESS_CHARS_MAX for process in lineage):
        raise BadMessage("lived with a bad lineage")


def _check_chunk(message: Message) -> None:
    if not 0 < len(message["id"]) <= SNAPSHOT_ID_CHARS_MAX:
        raise BadMessage("snapshot with a bad id")
    if message["offset"] + len(message["data"]) > message["size"]:
        raise BadMessage("snapshot with a piece beyond its end")
