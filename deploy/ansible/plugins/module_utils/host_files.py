"""Bring a host's files to a wanted state, and record each change. In a dry run, only record."""

from __future__ import annotations

import grp
import os
import pwd
import stat
import tempfile
from pathlib import Path
from typing import NamedTuple

from ansible.module_utils.basic import AnsibleModule


class Access(NamedTuple):
    mode: int
    owner: str = "root"
    group: str = "root"

    def ids(self) -> tuple[int, int]:
        """Raises KeyError if the owner or the group does not exist."""
        return pwd.getpwnam(self.owner).pw_uid, grp.getgrnam(self.group).gr_gid

    def is_of(self, path: Path) -> bool:
        try:
            found = path.stat()
            return (stat.S_IMODE(found.st_mode), found.st_uid, found.st_gid) == (self.mode, *self.ids())
        except (FileNotFoundError, KeyError):
            return False


PUBLIC_FILE = Access(0o644)
PUBLIC_DIRECTORY = Access(0o755)


def read_text(path: Path) -> str | None:
    """Return a file's text, or None if it does not exist."""
    try:
        return path.read_text(encoding="utf-8", errors="replace")
    except FileNotFoundError:
        return None


def link_target(path: Path) -> str | None:
    return os.readlink(path) if path.is_symlink() else None


class HostFiles:
    """The methods raise OSError."""

    def __init__(self, module: AnsibleModule, *, dry_run: bool) -> None:
        self._module = module
        self.dry_run = dry_run
        #: In the format of a module's result `diff`.
        self.diffs: list[dict[str, str]] = []

    def should(self, change: str) -> bool:
        """Record a change, and return whether to make it."""
        self.diffs.append({"prepared": change})
        return not self.dry_run

    def directory(self, path: Path, access: Access = PUBLIC_DIRECTORY) -> None:
        if not access.is_of(path) and self.should(f"directory {path}: {_describe(access)}"):
            self._make_directories(path)
            os.chown(path, *access.ids())
            path.chmod(access.mode)

    def file(self, path: Path, text: str, access: Access = PUBLIC_FILE, *, summary: str = "") -> None:
        """Replace a file atomically. The diff shows `summary` instead of the text, if there is one."""
        before = read_text(path)
        if before == text and access.is_of(path):
            return
        if summary or before == text:
            self.should(f"file {path}: {_describe(access)}\n{summary}".rstrip())
        else:
            headers = {"before_header": str(path), "after_header": str(path)}
            self.diffs.append({"before": before or "", "after": text, **headers})
        if self.dry_run:
            return
        self._make_directories(path.parent)
        with tempfile.NamedTemporaryFile(dir=path.parent, prefix=".", suffix=".partial", delete=False) as partial:
            try:
                partial.write(text.encode())
                partial.flush()
                os.fchown(partial.fileno(), *access.ids())
                os.fchmod(partial.fileno(), access.mode)
                os.fsync(partial.fileno())
                os.replace(partial.name, path)
            finally:
                Path(partial.name).unlink(missing_ok=True)
        self._module.set_default_selinux_context(str(path), False)

    def link(self, path: Path, target: str) -> None:
        if link_target(path) != target and self.should(f"link {path} -> {target}"):
            self._make_directories(path.parent)
            partial = path.with_name(f".{path.name}.partial")
            partial.unlink(missing_ok=True)
            partial.symlink_to(target)
            partial.replace(path)

    def remove(self, path: Path) -> None:
        if os.path.lexists(path) and self.should(f"remove {path}"):
            path.unlink()

    def _make_directories(self, path: Path) -> None:
        for directory in (*reversed(path.parents), path):
            if not directory.exists():
                directory.mkdir()
                directory.chmod(PUBLIC_DIRECTORY.mode)  # whatever the umask
                self._module.set_default_selinux_context(str(directory), False)


def _describe(access: Access) -> str:
    return f"{access.owner}:{access.group}, mode {access.mode:04o}"
