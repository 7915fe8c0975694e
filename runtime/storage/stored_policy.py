"""The servers' access policy as a node has last heard it, for a start without servers.

Each protection is an empty file, so no damage can open a host, and a full disk can still record it.
"""

import os
from pathlib import Path

from rostra.runtime.storage.files import sync
from rostra.wire.conventions.access_policy import AccessPolicy

PREFIX = "access-policy"
#: In the order of the fields of `AccessPolicy`.
_NAMES = (f"{PREFIX}.acls", f"{PREFIX}.deny-requests", f"{PREFIX}.deny-intentions")


def read_policy(data_dir: str | Path) -> AccessPolicy:
    """Return the stored policy. A directory that is missing or cannot be read has no protections."""
    return AccessPolicy(*(os.path.lexists(Path(data_dir, name)) for name in _NAMES))


def write_policy(data_dir: Path, policy: AccessPolicy) -> None:
    """Store `policy` durably. An interruption leaves the protections of the old or the new one. Raises OSError."""
    stored = read_policy(data_dir)
    if stored == policy:
        return
    changes = list(zip(_NAMES, stored, policy, strict=True))
    for name, was_on, is_on in changes:
        if is_on and not was_on:
            (data_dir / name).touch(mode=0o600)
    sync(data_dir)
    for name, _, is_on in reversed(changes):
        if not is_on:
            (data_dir / name).unlink(missing_ok=True)
    sync(data_dir)
