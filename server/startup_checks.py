"""The checks of its essential files that a server runs before it starts. They change nothing.

`rostra doctor` runs them too.
"""

from contextlib import closing
from pathlib import Path

from rostra.runtime.storage.damaged_files import UnusableData
from rostra.runtime.tls.identity import check_identity, read_node_id
from rostra.server.members.bootstrap_file import FILE_NAME, load
from rostra.server.members.divergence import check_not_diverged
from rostra.server.members.incarnation import Incarnation, read_incarnation, recovery_hint
from rostra.server.raft.persistence.disk import DirectoryDisk
from rostra.server.raft.persistence.journal import read_journal
from rostra.server.raft.persistence.journal_format import has_journal
from rostra.server.raft.persistence.snapshots import newest
from rostra.server.raft.snapshotting import require_snapshot
from rostra.server.recovery.disk import look, peers_files
from rostra.wire.errors import BadRequest, Conflict, RostraError
from rostra.wire.values.address import host_port
from rostra.wire.values.shell import shell_words


def check_server_data(directory: Path, node_id: str, node_name: str, *, stop_on_divergence: bool) -> Incarnation:
    """Return the record of this server's starts.

    Raises UnusableData if a file is missing or damaged, and Conflict if the configured node ID or name has changed.
    """
    for path in peers_files(directory):
        raise UnusableData(
            f"{path}: this file is not read at startup."
            f" `rostra recover apply -keep={shell_words(directory)} -peers={shell_words(path)}` applies and removes it"
            f" (`rostra recover plan {shell_words(directory)}` shows what that costs); or remove it yourself, and the"
            " server starts as before"
        )
    if stop_on_divergence:
        check_not_diverged(directory, node_name)
    has_log = has_journal(directory / "server" / "raft")
    try:
        stored = load(directory / "server" / FILE_NAME)
    except BadRequest as e:
        raise UnusableData(
            f"{e.message}. {recovery_hint(read_node_id(directory) or 'ID', node_name, directory)}"
        ) from None
    except Conflict as e:
        raise UnusableData(e.message) from None
    incarnation = read_incarnation(directory, stored, has_log=has_log)
    on_disk = read_node_id(directory)
    has_past = stored.committed or stored.prepared or has_log
    if node_id and on_disk and node_id.lower() != on_disk and has_past:
        raise Conflict(
            f"-node-id {node_id}: this server is {on_disk} in its cluster, which cannot change; remove -node-id,"
            " or start with an empty data directory"
        )
    if stored.committed is not None:
        me = next((m for m in stored.committed.members if m.node_id == on_disk), None)
        if me is not None and me.name != node_name:
            raise Conflict(
                f"node name {node_name!r}: this server is {me.name!r} in its cluster, which cannot change;"
                f" start it with -node={me.name}"
            )
    check_identity(directory, node_id)
    return incarnation


def stored_peers(directory: Path) -> list[str]:
    """Return the "host:port" of the other servers in the Raft log and snapshot, as far as those can be read."""
    try:
        found = look(directory, tries_locks=False)
    except OSError, RostraError:
        return []
    return [host_port(one.host, one.port) for one in found.members if one.id != found.node_id]


def check_raft_log(directory: Path, node_name: str, incarnation: Incarnation) -> None:
    """Read a stopped server's Raft log and snapshot as `RaftLog.start` does. Raises UnusableData."""
    raft = directory / "server" / "raft"
    cluster = load(directory / "server" / FILE_NAME).committed
    if cluster is None or not has_journal(raft):
        return
    node_id = read_node_id(directory)
    try:
        with closing(DirectoryDisk(raft, lock=False)) as disk:
            entries = read_journal(disk, cluster.cluster_id, node_id, incarnation.place).entries
            require_snapshot(disk, entries[0][1] if entries else 1, *newest(disk, cluster.cluster_id))
    except RostraError as e:
        raise UnusableData(f"{e.message}. {recovery_hint(node_id, node_name, directory)}") from None
