"""Records each start (*incarnation*) of a server, to detect a data directory that is partly lost or outdated.

Other servers rely on the votes and acknowledged entries in this server's journal (its Raft log on disk). So the server
keeps a record in `tls/lived.json`, beside its key. The record has the server's identity, a random ID for each recent
start, and the position up to which the journal is durable. A copy is in `server/lived.json`, beside the journal, so
that the loss of either subdirectory is noticed. The server refuses to start if a recorded part is missing, or if the
journal ends before the recorded position. The position is updated every few seconds and at shutdown.

If the whole directory is an old copy, only the other servers can detect that (`raft/peer_history.py`).
"""

import json
import threading
import uuid
from collections.abc import Callable
from functools import partial
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from rostra.runtime.storage import damaged_files
from rostra.runtime.storage.data_directory import UnusableData
from rostra.runtime.storage.files import write_durably
from rostra.runtime.tls.identity import read_key_hash, read_node_id
from rostra.server.members.bootstrap_file import FILE_NAME as BOOTSTRAP
from rostra.server.members.bootstrap_file import Membership, Stored
from rostra.server.raft.messages import LINEAGE_MAX
from rostra.server.raft.persistence.journal_format import START_POSITION, Position
from rostra.wire.errors import BadRequest
from rostra.wire.values.shell import shell_words

FILE_NAME = "lived.json"
FORMAT = 1


class IncarnationRecord(Struct, frozen=True):
    """The content of `lived.json`: a server's identity, its recent process starts, and its durable journal position."""

    cluster_id: str
    node_id: str
    name: str
    key_hash: str
    starts: int = 0
    place: Position = START_POSITION
    lineage: tuple[str, ...] = ()  # a random id for each of the server's latest starts


class Incarnation:
    """Maintains `lived.json`, which records this server's process starts and how much of its Raft log is durable.

    Each update is written to both copies of the file.
    """

    def __init__(self, directory: Path, record: IncarnationRecord | None) -> None:
        self._beside_key, self._beside_log = paths(directory)
        self._record = record
        self._writing = threading.Lock()  # the final write at a stop can overlap an earlier one
        #: The number of this start, and the ids of the latest starts, ending with this one.
        self.starts = 1 + (record.starts if record is not None else 0)
        previous = record.lineage if record is not None else ()
        self.lineage = (*previous, uuid.uuid4().hex[:12])[-LINEAGE_MAX:]

    @property
    def place(self) -> Position:
        return self._record.place if self._record is not None else START_POSITION

    def begin(self, cluster_id: str, node_id: str, name: str, key_hash: str) -> None:
        """Record a new start, before the server sends any Raft message. Blocks. Raises OSError."""
        self._record = IncarnationRecord(cluster_id, node_id, name, key_hash, self.starts, self.place, self.lineage)
        self._write()

    def reached(self, place: Position) -> None:
        """Record that the journal (the Raft log on disk) is durable up to the position `place`. Blocks. Raises
        OSError.
        """
        with self._writing:
            if self._record is not None:
                self._record = replace(self._record, place=max(place, self.place))
                self._write()

    def _write(self) -> None:
        assert self._record is not None
        data = _dump(self._record)
        # Write this copy first: `read_incarnation` reports a loss if it is older than the one beside the log.
        write_durably(self._beside_key, data)
        damaged_files.write_expendable(self._beside_log, data, partial(_parse, self._beside_log))


def paths(directory: Path) -> tuple[Path, Path]:
    """Return the paths of the two copies of `lived.json`: beside the node key, and beside the Raft log."""
    return directory / "tls" / FILE_NAME, directory / "server" / FILE_NAME


def read_incarnation(directory: Path, stored: Stored, *, has_log: bool) -> Incarnation:
    """Read the records of this server's earlier runs, and check the data directory against them. Changes nothing.

    `stored` is the content of bootstrap.json, and `has_log` tells whether a Raft log exists on disk. Raises
    UnusableData if a part of the directory is missing, is outdated or belongs to another server.
    """
    beside_key, beside_log = paths(directory)
    first, first_wrong = _read(beside_key)
    second, second_wrong = _read(beside_log)
    if first is None and second is None:
        if first_wrong == second_wrong == "missing":
            _check_identity(directory, stored.committed)  # a new directory, or one of a version that kept no records
            return Incarnation(directory, None)
        raise UnusableData(
            f"{beside_key} is {first_wrong} and {beside_log} {second_wrong}:"
            " it cannot be verified that the Raft log has all that this"
            f" server acknowledged. {_advice(None, directory)}"
        )
    record = first or second
    assert record is not None
    if first is None or (second is not None and first.starts < second.starts):
        _check_parts(directory, record, stored, has_log)  # more than the record may be missing
        wrong = first_wrong or f"older than {beside_log}"
        raise UnusableData(
            f"{beside_key} is {wrong}:"
            f" it is the only proof that the Raft log of {record.name} is not an older copy. If nothing else"
            f" was lost here or restored from a backup, copy {beside_log} there. {_advice(record, directory)}"
        )
    if second is not None and (first.node_id, first.cluster_id) != (second.node_id, second.cluster_id):
        raise UnusableData(
            f"{beside_log} is of server {_describe(second)}, and {beside_key} of {_describe(first)}: server/ or tls/"
            f" was copied from another server. {_advice(first, directory)}"
        )
    _check_parts(directory, first, stored, has_log)
    place = max(first.place, second.place) if second is not None else first.place
    return Incarnation(directory, replace(first, place=place))


def _check_parts(directory: Path, record: IncarnationRecord, stored: Stored, has_log: bool) -> None:
    """Raise UnusableData unless bootstrap.json, the Raft log, the node id and the node key exist and match `record`."""

    def refuse(what: str, problem: str) -> UnusableData:
        return UnusableData(
            f"{directory / what}: {problem}, and this data directory belongs to server {_describe(record)}, which has"
            f" acknowledged writes (is a mount missing?). {_advice(record, directory)}"
        )

    cluster = stored.committed
    if cluster is None and not has_log:
        raise refuse("server", f"{BOOTSTRAP} and the log in it are gone")
    if cluster is None:
        raise refuse(f"server/{BOOTSTRAP}", "missing, or from before the server joined a cluster")
    if cluster.cluster_id != record.cluster_id:
        raise refuse(f"server/{BOOTSTRAP}", f"of cluster {cluster.cluster_id} instead of {record.cluster_id}")
    if not has_log:
        raise refuse("server/raft", "its log is gone")
    try:
        node_id = read_node_id(directory)
    except UnusableData:
        node_id = "damaged content"
    if node_id != record.node_id:
        raise refuse("node-id", f"{node_id[:64] or 'nothing'} instead of {record.node_id}")
    _check_key(directory, record.key_hash, record.name, refuse)


def _check_identity(directory: Path, cluster: Membership | None) -> None:
    """Raise UnusableData unless the directory's node id and key belong to the same member of `cluster`.

    This is the check for a directory without `lived.json`.
    """
    if cluster is None:
        return

    def refuse(what: str, problem: str) -> UnusableData:
        names = ", ".join(f"{m.name}: {m.node_id}" for m in cluster.members)
        return UnusableData(
            f"{directory / what}: {problem}; the servers in {directory / 'server' / BOOTSTRAP} are {names}."
            f" {_advice(None, directory)}"
        )

    node_id = read_node_id(directory)
    me = next((m for m in cluster.members if m.node_id == node_id), None)
    if me is None:
        raise refuse(
            "node-id",
            f"{node_id[:64] or 'nothing'}, which is not a server's id: the file was lost, or is another node's",
        )
    _check_key(directory, me.key_hash, me.name, refuse)


def _check_key(directory: Path, key_hash: str, name: str, refuse: Callable[[str, str], UnusableData]) -> None:
    try:
        found = read_key_hash(directory)
    except BadRequest as e:
        raise refuse("tls/node.key", e.message.partition("node.key: ")[2] or e.message) from None
    if found != key_hash:
        raise refuse("tls/node.key", f"not {name}'s key" if found else "the key is gone")


def _describe(record: IncarnationRecord) -> str:
    return f"{record.name} ({record.node_id}) of cluster {record.cluster_id}"


def _advice(record: IncarnationRecord | None, directory: Path) -> str:
    node_id, name = (record.node_id, record.name) if record is not None else ("ID", "NAME")
    return f"Nothing was changed. {recovery_hint(node_id, name, directory)}"


def recovery_hint(node_id: str, name: str, directory: Path) -> str:
    """Return advice for an operator whose server has lost part of its data directory."""
    return (
        "Put back what is missing, never an older copy. Otherwise replace this server: run"
        f" `rostra operator raft remove-peer -id={shell_words(node_id)}` on another server, and empty {directory}"
        " completely. If `rostra init` set up this host, delete its rostra.hcl, create a token with"
        " `rostra join-token create -role=server`, and pass it to `rostra init -join=-`. With a shared secret, start"
        f" the server again, and admit it with `rostra operator raft add-peer {shell_words(name)}`. See"
        " docs/operate/nodes.md"
    )


def accept(directory: Path, place: Position) -> None:
    """Lower the journal position in both `lived.json` files to `place`, after an operator has accepted the data loss.

    Raises OSError.
    """
    for path in paths(directory):
        record = _read(path)[0]
        if record is not None and record.place > place:
            write_durably(path, _dump(replace(record, place=place)))


def noted_places(directory: Path) -> list[Position]:
    """Return the durable journal position that each readable copy of `lived.json` records."""
    notes = [_read(path)[0] for path in paths(directory)]
    return [record.place for record in notes if record is not None]


# -- the file --------------------------------------------------------------------------------------------------------


def _dump(record: IncarnationRecord) -> bytes:
    data = {
        "what": (
            "This directory belongs to a server. Do not remove, copy or restore this file alone:"
            " see docs/operate/nodes.md"
        ),
        "format": FORMAT,
        "cluster_id": record.cluster_id,
        "node_id": record.node_id,
        "name": record.name,
        "key_hash": record.key_hash,
        "starts": record.starts,
        "lineage": list(record.lineage),
        "segment": record.place[0],
        "offset": record.place[1],
    }
    # No `indent`: it creates a reference cycle on each call, and the server process rarely collects cycles.
    return json.dumps(data, separators=(",\n ", ": ")).encode() + b"\n"


def _read(path: Path) -> tuple[IncarnationRecord | None, str]:
    """Read one copy of `lived.json`, and return (record, "").

    If there is no usable record, return (None, "missing") or (None, "damaged"). Raises UnusableData if a newer
    version wrote the file.
    """
    try:
        record = damaged_files.read(path, partial(_parse, path))
    except damaged_files.Damaged:
        return None, "damaged"
    return record, "" if record else "missing"


def _parse(path: Path, content: bytes) -> IncarnationRecord:
    data = json.loads(content)
    if data["format"] > FORMAT:
        raise UnusableData(f"{path}: format {data['format']} of a newer Rostra; this one knows up to {FORMAT}")
    texts = {name: data[name] for name in ("cluster_id", "node_id", "name", "key_hash")}
    numbers = [data[name] for name in ("starts", "segment", "offset")]
    if not all(type(t) is str and t for t in texts.values()) or not all(type(n) is int and n >= 0 for n in numbers):
        raise ValueError
    lineage = tuple(str(process) for process in data["lineage"])
    return IncarnationRecord(**texts, starts=numbers[0], place=(numbers[1], numbers[2]), lineage=lineage)
