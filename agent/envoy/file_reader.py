"""Read a file that a config entry names, with no more permissions than Envoy has.

A root agent runs this module as a script, which becomes Envoy's user before it opens the file. So the module imports
only the standard library.
"""

import os
import stat
import sys

BYTES_MAX = 4 << 20
_EXIT_UNREADABLE = 3


class Unreadable(Exception):
    """The file is missing or forbidden to the agent. Envoy may have other mounts or groups, and still read it."""


class Unsafe(Exception):
    """Reading the file could block Envoy or exhaust its memory."""


def read(path: str) -> bytes:
    """Return a regular file's content. Raises Unreadable or Unsafe, and blocks if the file system hangs."""
    try:
        if not stat.S_ISREG(os.stat(path).st_mode):  # opening a device can have side effects
            raise Unsafe(f"{path} is not a regular file")
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY), "rb") as file:
            data = file.read(BYTES_MAX + 1) or b""
    except (OSError, ValueError) as error:
        raise Unreadable(f"uid {os.geteuid()} cannot read {path}: {getattr(error, 'strerror', error)}") from None
    if len(data) > BYTES_MAX:
        raise Unsafe(f"{path} is larger than {BYTES_MAX >> 20} MiB")
    return data


def read_as(user: int, group: int, path: str) -> bytes:
    """Call `read` with these IDs."""
    import subprocess  # imported late: it would double the script's run time

    if user == os.geteuid():
        return read(path)
    command = [sys.executable, "-I", "-S", __file__, str(user), str(group), path]
    try:
        child = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, cwd="/")
    except (OSError, ValueError) as error:
        raise Unreadable(f"cannot start a process to read {path}: {error}") from None
    if child.returncode:
        reason = child.stderr.decode(errors="replace").strip() or f"the process that reads {path} was killed"
        raise Unreadable(reason) if child.returncode == _EXIT_UNREADABLE else Unsafe(reason)
    return child.stdout


def _main(user: str, group: str, path: str) -> None:
    try:
        os.setgroups([])
        os.setgid(int(group))
        os.setuid(int(user))
        sys.stdout.buffer.write(read(path))
    except Unsafe as error:
        sys.exit(str(error))
    except (Unreadable, OSError) as error:
        print(error, file=sys.stderr)
        sys.exit(_EXIT_UNREADABLE)


if __name__ == "__main__":
    _main(*sys.argv[1:])
