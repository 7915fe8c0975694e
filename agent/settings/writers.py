"""Find out which user besides root can change a configuration file, and act with that user's permissions.

A configuration names files to read and programs to run. When `rostra doctor` runs as root, a user who can edit the
configuration must not be able to make it read or run anything that this user could not.
"""

import os
import pwd
import stat
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

LINKS_MAX = 40
_NOBODY = 65534


class Writer(NamedTuple):
    uid: int
    gid: int


#: Stands for several writers, and has only the permissions that they all have.
ANYBODY = Writer(_NOBODY, _NOBODY)


def writer_of(path: str) -> Writer | None:
    """Return the user who can write the file, or can replace it through a directory or link on its path.

    Return None if only root can.
    """
    users = set()
    groups = set()
    try:
        for about in _along(Path(path).absolute(), LINKS_MAX):
            users.add(about.st_uid)
            is_sticky = stat.S_ISDIR(about.st_mode) and about.st_mode & stat.S_ISVTX
            if stat.S_ISLNK(about.st_mode) or is_sticky:
                continue
            if about.st_mode & stat.S_IWOTH:
                return ANYBODY
            if about.st_mode & stat.S_IWGRP:
                groups.add(about.st_gid)
    except OSError:
        return ANYBODY
    owners = [Writer(uid, _group_of(uid)) for uid in users - {0}]
    others = groups - {0} - {owner.gid for owner in owners}
    return common([*owners, *(Writer(_NOBODY, gid) for gid in others)])


def common(writers: Iterable[Writer | None]) -> Writer | None:
    """Return the only non-root user among `writers`, ANYBODY if there are several, or None if there is none."""
    distinct = set(filter(None, writers))
    return ANYBODY if len(distinct) > 1 else next(iter(distinct), None)


@contextmanager
def acting_as(writer: Writer | None) -> Iterator[None]:
    """Switch a root process to the user and groups of `writer` for the `with` block. Do nothing if `writer` is None.

    The switch affects all threads of the process.
    """
    if writer is None:
        yield
        return
    gid = os.getegid()
    groups = os.getgroups()
    try:
        os.setgroups(_groups_of(writer))
        os.setegid(writer.gid)
        os.seteuid(writer.uid)
        yield
    finally:
        os.seteuid(0)
        os.setegid(gid)
        os.setgroups(groups)


def _along(path: Path, links_left: int) -> Iterator[os.stat_result]:
    for part in (*reversed(path.parents), path):
        yield (about := part.lstat())
        if stat.S_ISLNK(about.st_mode):
            if not links_left:
                raise OSError("too many links")
            yield from _along(part.parent.resolve() / part.readlink(), links_left - 1)


def _group_of(uid: int) -> int:
    try:
        return pwd.getpwuid(uid).pw_gid
    except KeyError:
        return _NOBODY


def _groups_of(writer: Writer) -> list[int]:
    try:
        return os.getgrouplist(pwd.getpwuid(writer.uid).pw_name, writer.gid)
    except KeyError:
        return []
