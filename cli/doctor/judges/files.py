"""The tests of the configuration, the data directory and its disk."""

import math
import re
import stat
from collections.abc import Sequence

from rostra.cli.doctor.facts import (
    Facts,
    File,
    User,
)
from rostra.cli.doctor.judges.verdict import NAMED_MAX, NO_CONFIG, NotRun, Problem, Verdict, not_applicable
from rostra.wire.values.shell import shell_words
from rostra.wire.values.text import some_of

SPACE_MIN_BYTES = 200 << 20
FILES_MIN = 1000
#: Each write waits until a majority has synced. Server disks take one to ten milliseconds.
SYNC_MAX_S = 0.05
_NO_DATA = not_applicable("there is no data directory")


def configuration(facts: Facts) -> Verdict:
    if facts.config is not None and not facts.config_files and facts.config.dev:
        return not_applicable("no configuration file was found or given, so the defaults of -dev are assumed")
    return [Problem(problem) for problem in facts.config_problems]


def settings(facts: Facts) -> Verdict:
    return NO_CONFIG if facts.config is None else [Problem(exposure) for exposure in facts.config.exposures]


_TOKEN_SECRETS = {
    "hashed": (
        'acl.token_secrets is "hashed": a token that is read back shows <hidden> as its secret. If Terraform'
        " (consul_acl_token_secret_id), Ansible (consul_token) or a script needs that secret,"
        ' set "sealed" on all servers'
    ),
    "sealed": (
        'acl.token_secrets is "sealed": acl:write, a server\'s data directory, or a snapshot together with `encrypt`'
        ' reveals the secrets of tokens. If no program reads them back, "hashed" on all servers is safer'
    ),
}


def settings_notes(facts: Facts) -> Sequence[str]:
    config = facts.config
    if config is None:
        return ()
    notes = [concern for concern in config.concerns if concern not in config.exposures]
    if config.server and config.acl_enabled:
        notes.append(_TOKEN_SECRETS[config.acl_token_secrets])
    if config.max_feature_level and not config.server:  # a server reports its own as a condition
        notes.append(
            f"{config.hold} holds only this client's files, not the"
            " cluster's feature level. To finish the upgrade, remove the setting and restart the agent"
        )
    return notes


def config_access(facts: Facts) -> Verdict:
    user = facts.user
    if user is None:
        return _NO_DATA
    hidden = [file.path for file in facts.config_files if not _may_read(user, file)]
    return [Problem(f"the agent's user {user.name} cannot read {some_of(hidden, NAMED_MAX)}")] if hidden else []


def _may_read(user: User, file: File) -> bool:
    wanted = 0o5 if stat.S_ISDIR(file.mode) else 0o4
    if user.uid == file.uid:
        shift = 6
    elif file.gid in user.gids:
        shift = 3
    else:
        shift = 0
    return user.uid == 0 or file.mode >> shift & wanted == wanted


def secrets(facts: Facts) -> Verdict:
    faults = []
    for file in (*facts.config_files, *facts.data_files):
        if file.is_key:
            others = 0o077
        elif file.is_secret:
            others = 0o004
        else:
            others = 0
        if file.mode & others:
            closed = "0600" if file.is_key else "o-rwx"
            message = f"{file.path} contains a secret and is readable by other users"
            faults.append(Problem(message, f"chmod {closed} {shell_words(file.path)}"))
    return faults


def data_owner(facts: Facts) -> Verdict:
    user = facts.user
    if user is None or facts.config is None:
        return _NO_DATA
    foreign = [file.path for file in facts.data_files if file.uid != user.uid and "/lost+found" not in file.path]
    fix = (
        f"chown -R {shell_words(user.name)} {shell_words(facts.config.data_dir)}, and start the agent only as"
        f" {user.name}"
    )
    return (
        [Problem(f"{some_of(foreign, NAMED_MAX)}: not owned by the agent's user {user.name}", fix)] if foreign else []
    )


def startup_error(message: str | None) -> Verdict:
    """Split the error of a startup check into the problem and the remedy."""
    if message is None:
        return _NO_DATA
    return [Problem(*re.split(r"(?<=Nothing was changed)[.;] |; ", message, maxsplit=1))] if message else []


def is_writable(facts: Facts) -> Verdict:
    if facts.disk is None or facts.config is None:
        return _NO_DATA
    return [Problem(f"{facts.config.data_dir} is on a read-only file system")] if facts.disk.is_read_only else []


def disk_space(facts: Facts) -> Verdict:
    if facts.disk is None or facts.config is None:
        return _NO_DATA
    free = facts.disk.free_bytes
    message = f"{facts.config.data_dir} has {free >> 20} MB free (minimum {SPACE_MIN_BYTES >> 20} MB)"
    return [Problem(message)] if free < SPACE_MIN_BYTES else []


def disk_files(facts: Facts) -> Verdict:
    if facts.disk is None or facts.config is None:
        return _NO_DATA
    if facts.disk.free_files is None:
        return not_applicable("this file system has no inode limit")
    free = facts.disk.free_files
    message = f"{facts.config.data_dir} has {free} free inodes (minimum {FILES_MIN})"
    return [Problem(message)] if free < FILES_MIN else []


def disk_sync(facts: Facts) -> Verdict:
    if facts.disk is None:
        return _NO_DATA
    if facts.disk.sync_s is None:
        return NotRun("a test file could not be written to the data directory")
    if facts.disk.sync_s == math.inf:
        return [Problem("a sync failed or did not finish", "look for disk errors in `dmesg`, and replace the disk")]
    took = facts.disk.sync_s * 1000
    most = SYNC_MAX_S * 1000
    return [Problem(f"the fastest sync took {took:.0f} ms (limit {most:.0f} ms)")] if took > most else []
