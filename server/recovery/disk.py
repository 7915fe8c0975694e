"""File access for recovery from quorum loss: inspect data directories, and write a new member list into one of them.

`look` reads what a server would find at startup. It locks and changes nothing, so it also works on copies and read-only
directories. Only `write` changes files. It takes the same locks as a running server, and first backs up the files that
it changes. It writes through the server's own `Journal` class, so the result is a normal Raft log. `plan.py` decides
what to write.
"""

import fcntl
import os
import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from msgspec import Struct

from rostra.runtime.storage.data_directory import DataDirectory
from rostra.runtime.storage.data_files import RECOVERED
from rostra.runtime.storage.files import sync, write_durably
from rostra.runtime.tls.identity import read_node_id
from rostra.server.members.bootstrap_file import FILE_NAME, Membership, load
from rostra.server.members.incarnation import accept, noted_places
from rostra.server.raft.configuration import encode_members
from rostra.server.raft.persistence.disk import DirectoryDisk
from rostra.server.raft.persistence.journal import Journal
from rostra.server.raft.persistence.journal_replay import inspect_journal
from rostra.server.raft.persistence.snapshots import newest
from rostra.server.recovery.plan import Change, Found, SnapshotFound, effective
from rostra.wire.errors import BadRequest, Conflict, Internal, RostraError

#: Where an operator may have put Consul's peers.json. A server refuses to start while one exists.
PEERS_FILES = ("server/raft/peers.json", "raft/peers.json")


class DataPaths(Struct, frozen=True):
    """The paths of a server's data directory (`data`) and of the Raft directory within it (`raft`)."""

    data: Path
    raft: Path


def find(directory: Path) -> DataPaths:
    """Locate a server's data directory and its Raft directory. Raises BadRequest if they cannot be found.

    `directory` may be the data directory itself, or its subdirectory `server/` or `server/raft/`.
    """
    directory = Path(os.path.abspath(directory))
    if not directory.is_dir():
        raise BadRequest(f"{directory}: {'not a directory' if directory.exists() else 'no such directory'}")
    if (directory / "server" / "raft").is_dir() or (directory / "node-id").exists():
        return DataPaths(directory, directory / "server" / "raft")
    if (directory / "raft").is_dir():
        return DataPaths(directory.parent, directory / "raft")
    if any(directory.glob("journal-*")) or any(directory.glob("snapshot-*")):
        inside = directory.name == "raft" and directory.parent.name == "server"
        return DataPaths(directory.parents[1] if inside else directory, directory)
    raise BadRequest(f"{directory} is no data directory of a server: there is no server/raft in it")


def look(directory: Path, *, tries_locks: bool = True) -> Found:
    """Inspect a data directory, including any damage. Raises BadRequest if it is missing or unreadable.

    Without `tries_locks`, `in_use` stays empty. Trying a lock can make a server fail that starts at the same moment.
    """
    place = find(directory)
    try:
        return _look(place, tries_locks)
    except PermissionError as e:
        raise BadRequest(f"{e.filename or place.data}: {e.strerror}") from None


def _look(place: DataPaths, tries_locks: bool) -> Found:
    node_id = read_node_id(place.data)
    if not place.raft.is_dir():
        return Found(str(place.data), node_id, "")
    disk = DirectoryDisk(place.raft, lock=False)
    log = inspect_journal(disk)
    problems: list[str] = [log.damage] if log.damage else []
    notes: list[str] = []
    snapshot = None
    try:
        whole, notes = newest(disk, log.cluster_id or None)
        if whole is not None:
            snapshot = SnapshotFound(whole.index, whole.term, whole.size, whole.members, whole.members_index)
    except RostraError as e:
        problems.append(e.message)
    if not log.segments and not log.damage and snapshot is not None:
        problems.append(f"{place.raft}: the log is gone, and without it this server must never vote again")
    if (noted := max(noted_places(place.data), default=log.position)) > log.position:
        notes.append(
            f"{place.raft} is an older copy of the log, or has lost its end: it had reached byte {noted[1]} of segment"
            f" {noted[0]} once. What this server has acknowledged since is not in it, and without a recovery it does"
            " not start on it"
        )
    founded = None
    if log.segments or snapshot is not None:
        founded, wrong = _identity(place, log.cluster_id, log.node_id)
        problems += wrong
    logged = (log.members_index, log.members) if log.members is not None else None
    fields = effective(log.entries, log.commit_index, snapshot, logged, founded.as_members() if founded else ())
    fields["problems"] += tuple(problems)
    return Found(
        path=str(place.data),
        node_id=log.node_id or node_id,
        cluster_id=log.cluster_id or (founded.cluster_id if founded else ""),
        term=log.term,
        torn_bytes=log.torn_bytes,
        notes=tuple(notes),
        in_use=_in_use(place) if tries_locks else "",
        **fields,
    )


def _identity(place: DataPaths, cluster_id: str, node_id: str) -> tuple[Membership | None, list[str]]:
    """Return the membership in bootstrap.json or None, and a message for each problem with the server's identity.

    A problem is a bootstrap.json, node-id or node key that is missing or does not match the Raft log.
    """
    wrong = []
    path = place.data / "server" / FILE_NAME
    founded = None
    try:
        founded = load(path).committed
        if founded is None:
            wrong.append(f"{path} is missing: restore it, or copy that of another server of the cluster")
        elif cluster_id and founded.cluster_id != cluster_id:
            wrong.append(f"{path} is of cluster {founded.cluster_id}, and the log of {cluster_id}")
    except RostraError as e:
        wrong.append(e.message)
    if node_id and (on_disk := read_node_id(place.data)) != node_id:
        wrong.append(f"{place.data / 'node-id'} has {on_disk or 'nothing'}, and the log is of node {node_id}")
    if not (place.data / "tls" / "node.key").exists():
        wrong.append(f"{place.data / 'tls' / 'node.key'} is missing: without its key nobody knows this server")
    return founded, wrong


def _in_use(place: DataPaths) -> str:
    """Describe the process that holds the lock file of the agent, the server process or the journal, or return ""."""
    for path in (place.data / "agent.lock", place.data / "server" / "lock", place.raft / "lock"):
        try:
            fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except OSError:
            continue  # there is none, or none that we could ask
        try:
            fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            pid = os.pread(fd, 32, 0).decode("ascii", "replace").strip()
            return f"in use by process {pid or 'unknown'}"
        except OSError:  # a file system without locks: a copy
            continue
        finally:
            os.close(fd)
    return ""


def peers_files(data: Path) -> Iterator[Path]:
    """Return the peers.json files in a data directory."""
    return (path for name in PEERS_FILES if (path := data / name).exists())


# -- writing ---------------------------------------------------------------------------------------------------------


def write(change: Change) -> Path:
    """Back up the data directory that recovery keeps, and append the new member list to its Raft log.

    Return the path of the backup. Raises Conflict if the directory is in use or has changed since it was inspected. May
    also raise BadRequest or Internal. After an exception the directory is unchanged, unless the error message says
    otherwise.
    """
    keep = change.keep
    place = find(Path(keep.path))
    owner = place.raft.stat().st_uid
    if owner != os.geteuid():
        raise Conflict(
            f"{place.raft} belongs to user {owner}: run this as that user, or the server cannot open what is written"
        )
    with ExitStack() as held:
        # Take the same locks as at startup, so that neither the agent nor the server process can start meanwhile.
        if (place.data / "agent.lock").exists():  # this file tells the server that the host has an agent
            held.enter_context(DataDirectory.lock(place.data, "agent.lock"))
        held.enter_context(DataDirectory.lock(place.data / "server"))
        disk = DirectoryDisk(place.raft, inline=True)
        held.callback(disk.close)
        _check_unchanged(keep, inspect_journal(disk).entries, place)
        try:
            backup = _backup(place)
        except OSError as e:
            raise Internal(f"{place.data}: no copy could be made: {e}. Nothing was changed") from None
        try:
            write_durably(place.data / RECOVERED, b"")
            accept(place.data, _append(disk, change))
            for path in peers_files(place.data):
                path.unlink()
                sync(path.parent)
        except (RostraError, OSError) as e:
            what = e.message if isinstance(e, RostraError) else str(e)
            raise Internal(
                f"{what}. {place.raft} may be changed in part: put back what is in {backup} before anything else"
            ) from None
        _check_written(change, disk, backup)
    return backup


def _check_unchanged(keep: Found, entries: list[tuple[bytes, int, int]], place: DataPaths) -> None:
    now = (entries[-1][1:] if entries else None, len(entries))
    then = effective(entries, keep.commit_index, keep.snapshot, None, ())["entries"]
    if tuple(then) != tuple(keep.entries):
        raise Conflict(f"{place.raft} has changed since it was looked at: it ends with {now} now. Start over")


def _append(disk: DirectoryDisk, change: Change) -> tuple[int, int]:
    """Append the new member list to the journal, and return the journal's new position.

    This takes a single write. So a crash leaves either the old log, or a log with the new list, which the server
    commits after it starts.
    """
    keep = change.keep
    failures = list[str]()
    with closing(Journal.open(disk, cluster_id=keep.cluster_id, node_id=keep.node_id)) as journal:
        journal.on_failed = failures.append
        snapshot = keep.snapshot
        if snapshot is not None and (not len(journal) or journal.term_at(snapshot.index) != snapshot.term):
            journal.reset_to(snapshot.index, snapshot.term)  # as a server does at its start
        if journal.last_index + 1 != change.index:
            raise Internal(f"{disk.path}: the log ends with entry {journal.last_index}, not with {change.index - 1}")
        journal.setCurrentTerm(change.term, None)
        journal.add(encode_members(change.members), change.index, change.term)
        journal.setRaftCommitIndex(change.index)
        journal.start_sync()
        if failures or not journal.is_durable:
            raise Internal(failures[0] if failures else f"{disk.path}: not written")
    return journal.position


def _check_written(change: Change, disk: DirectoryDisk, backup: Path) -> None:
    log = inspect_journal(disk)
    read = (log.damage, log.term, log.last_index, log.last_term, log.commit_index, log.members)
    if read != ("", change.term, change.index, change.term, change.index, change.members):
        raise Internal(f"{disk.path} does not read back as it was written. Put back what is in {backup}")


def _backup(place: DataPaths) -> Path:
    """Back up the Raft log, snapshots, bootstrap.json and peers.json, and return the backup directory.

    Recovery changes these files, or the server later removes them. Snapshots are hard-linked if possible.
    """
    server = place.data / "server"
    backup = server / time.strftime("before-recovery-%Y%m%dT%H%M%SZ", time.gmtime())
    for number in range(2, 1000):
        if not backup.exists():
            break
        backup = backup.with_name(f"{backup.name.partition('.')[0]}.{number}")
    try:
        (backup / "raft").mkdir(parents=True, mode=0o700)
        log = [*sorted(place.raft.glob("journal-*")), *sorted(place.raft.glob("snapshot-*"))]
        for path in [*log, server / FILE_NAME, *peers_files(place.data)]:
            to = backup / path.name if path.parent == server else backup / "raft" / path.name
            if path.name.startswith("snapshot-"):
                with suppress(OSError):
                    os.link(path, to)  # never written again, only removed
                    continue
            shutil.copy2(path, to)
            with open(to, "rb") as copied:
                os.fsync(copied.fileno())
        for each in (backup / "raft", backup, server):
            sync(each)
    except BaseException:
        shutil.rmtree(backup, ignore_errors=True)
        raise
    return backup
