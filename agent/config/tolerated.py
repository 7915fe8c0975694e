"""The rule that a configuration is refused for a missing protection only if that mistake is new.

An upgrade must not stop a node. So its first start under this release records the mistakes that its files have, and it
keeps starting with those, while `rostra doctor` fails. Any other is an error, as on a new node.
"""

import os
from contextlib import suppress
from pathlib import Path

from rostra.agent.config.problems import LoadState
from rostra.runtime.storage.files import write_durably
from rostra.wire.feature_level import LEVEL

#: One key or file name per line. A later release refuses other mistakes, and so begins its own file.
FILE_NAME = f"tolerated.{LEVEL}"


def refuse_if_new(found: LoadState, where: str, key: str, message: str) -> None:
    """Report an error that earlier releases accepted, or an exposure if this node already had it under one."""
    name = key or os.path.basename(where)
    if not found.values["dev"] and found.values["data_dir"] and _is_tolerated(Path(found.values["data_dir"]), name):
        found.tolerated.append(name)
        found.exposure(where, key, f"{message}. Only a node that had this before its upgrade starts with it")
    else:
        found.problem(where, key, message)


def record_tolerated(data_dir: str, names: tuple[str, ...]) -> None:
    """Record the mistakes with which the node starts, unless that is impossible: the next start then tries again."""
    path = Path(data_dir, FILE_NAME)
    content = b"".join(os.fsencode(name) + b"\n" for name in sorted(set(names)))
    with suppress(OSError):
        if not path.is_file() or path.read_bytes() != content:
            write_durably(path, content)


def is_from_earlier_release(data_dir: str) -> bool:
    """Return whether the node has data, but has never started under this release. False if that cannot be read."""
    return os.path.exists(Path(data_dir, "format")) and not os.path.lexists(Path(data_dir, FILE_NAME))


def _is_tolerated(data_dir: Path, name: str) -> bool:
    try:
        return os.fsencode(name) in (data_dir / FILE_NAME).read_bytes().splitlines()
    except FileNotFoundError:
        return (data_dir / "format").exists()
    except OSError, ValueError:  # usually, this user may not read the data directory
        return True
