"""Install a host's account, directories, version of Rostra, and the links to that version."""

from __future__ import annotations

import fcntl
import grp
import json
import os
import pwd
import shutil
from pathlib import Path
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.rostra.rostra.plugins.module_utils.host_files import Access, HostFiles, link_target

CONSUL_COMMAND = Path("/usr/local/bin/consul")
_NEEDRESTART = Path("/etc/needrestart/conf.d/rostra.conf")
_SHELL = "/usr/sbin/nologin"
ADDONS = ("envoy", "aws", "azure", "gce")
_PACKAGED = Path("/usr/lib/rostra")


class Installation:
    """`wanted` is the `installation` of the inventory's model. The methods raise OSError."""

    def __init__(self, module: AnsibleModule, wanted: dict[str, Any]) -> None:
        self._module = module
        self._wanted = wanted
        self.directory = Path(wanted["install_dir"])
        #: A bundle, the virtual environment of 0.7.0, or the file of a Debian package.
        self.version = self.directory / str(wanted["version"])

    def has_version(self) -> bool:
        if self._wanted["is_packaged"]:
            return self.version.is_file()
        return (self.version / "complete").exists() and (self.version / "bin/python").exists()

    def needs_file(self) -> bool:
        """Return whether the host needs the archive or the package from the controller."""
        return not self.has_version() or bool(self._missing_addons())

    def needs_cloud_packages(self) -> bool:
        """Return whether the wanted Debian package is active, but lacks a wanted SDK."""
        if not self._wanted["is_packaged"] or link_target(self.directory / "current") != self.version.name:
            return False
        return not set(self._wanted["addons"]) <= set(self.active_addons())

    def bundle(self) -> dict[str, Any]:
        """Return the `version`, `revision` and `id` of the bundle in the wanted version's directory, or nothing."""
        if self._wanted["is_packaged"] or not self.has_version() or not (self.version / "runtime.json").exists():
            return {}
        manifest = json.loads((self.version / "runtime.json").read_text())
        return {name: manifest[name] for name in ("version", "revision", "id")}

    def active_addons(self) -> list[str]:
        if self._wanted["is_packaged"]:
            return [addon for addon in ADDONS if (_PACKAGED / "addons" / addon).is_dir()]
        return [addon for addon in ADDONS if (self.directory / f"current/complete-{addon}").exists()]

    def has_foreign_consul_command(self) -> bool:
        return os.path.lexists(CONSUL_COMMAND) and link_target(CONSUL_COMMAND) != self._wanted["program"]

    def ensure(self, files: HostFiles, archive: str = "") -> None:
        """Install what is missing. If `needs_file`, `archive` is the name of a file in `wheels/`."""
        wanted = self._wanted
        self._ensure_account(files)
        files.directory(Path(wanted["data_dir"]), Access(0o700, wanted["user"], wanted["group"]))
        if wanted["is_packaged"]:
            files.directory(self.directory)
        else:
            missing = [*([] if self.has_version() else ["Rostra"]), *self._missing_addons()]
            if missing and files.should(f"install {', '.join(missing)} into {self.version}"):
                self._install(self.directory / "wheels" / archive)
            files.file(_NEEDRESTART, wanted["needrestart"])
            files.link(Path("/usr/local/bin/rostra"), wanted["program"])
            if "/usr/local/bin" not in os.get_exec_path():  # as with sudo on RHEL
                files.link(Path("/usr/bin/rostra"), wanted["program"])
        if not os.path.lexists(self.directory / "current"):  # on other hosts, only an upgrade changes the version
            files.link(self.directory / "proven", self.version.name)
            if not wanted["is_packaged"]:
                files.link(self.directory / "current", self.version.name)
        if wanted["consul_command"] and not self.has_foreign_consul_command():
            files.link(CONSUL_COMMAND, wanted["program"])
        elif wanted["consul_command"] is False and not self.has_foreign_consul_command():
            files.remove(CONSUL_COMMAND)

    def _missing_addons(self) -> list[str]:
        wanted = self._wanted["addons"]
        if not self.has_version():
            return wanted
        if self._wanted["is_packaged"]:
            return [addon for addon in wanted if not (self.directory / f"{addon}-{self.version.name}").is_file()]
        return [addon for addon in wanted if not (self.version / f"complete-{addon}").exists()]

    def _ensure_account(self, files: HostFiles) -> None:
        user = self._wanted["user"]
        group = self._wanted["group"]
        home = self._wanted["data_dir"]
        account = _account(user)
        if account == [group, home, _SHELL] or not files.should(f"user {user}: group {group}, home {home}"):
            return
        try:
            grp.getgrnam(group)
        except KeyError:
            self._run("groupadd", "--system", group)
        command = ["usermod"] if account else ["useradd", "--system", "--no-create-home"]
        self._run(*command, "-g", group, "-d", home, "-s", _SHELL, user)

    def _install(self, archive: Path) -> None:
        """Unpack the archive beside itself, and move the missing parts into place, so that no process sees half of one.

        A part counts as installed only when it has its marker file.
        """
        lock = os.open(self.directory, os.O_RDONLY)
        umask = os.umask(0o022)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX)  # the module of an interrupted play may still be running
            if self.needs_file():
                self._unpack(archive, archive.with_name("unpacked"))
        finally:
            shutil.rmtree(archive.parent, ignore_errors=True)
            os.umask(umask)  # with Mitogen, later tasks run in this process
            os.close(lock)

    def _unpack(self, archive: Path, unpacked: Path) -> None:
        addons = self._missing_addons()
        shutil.rmtree(unpacked, ignore_errors=True)
        root = unpacked / "root"
        (root / "addons").mkdir(parents=True)
        unwanted = [f"--exclude=./addons/{addon}" for addon in ADDONS if addon not in addons]
        self._run("tar", "--no-same-owner", "--no-same-permissions", *unwanted, "-C", str(root), "-xzf", str(archive))
        (root / "addons").rename(unpacked / "addons")
        if not self.has_version():
            # A running process finds a later add-on only if its directory existed at the start.
            for addon in ADDONS:
                (root / "addons" / addon).mkdir(parents=True)
            # With this first line, the process is named `rostra`, and no shell changes its environment.
            launcher = root / "bin/rostra"
            launcher.write_text(f"#!{self.version}/bin/python\n" + launcher.read_text().partition("\n")[2])
            _replace(self.version, root)
            self._mark("complete")
        for addon in addons:
            _replace(self.version / "addons" / addon, unpacked / "addons" / addon)
            self._mark(f"complete-{addon}")

    def _mark(self, marker: str) -> None:
        self._run("sync", "-f", str(self.version))
        (self.version / marker).touch()

    def _run(self, program: str, *arguments: str) -> None:
        command = [self._module.get_bin_path(program, required=True), *arguments]
        status, _output, errors = self._module.run_command(command, expand_user_and_vars=False)
        if status:
            raise OSError(f"{program} failed: {' '.join(errors.splitlines()[:3])}")


def _replace(directory: Path, new: Path) -> None:
    """Move a directory into the place of one that an interrupted installation may have left."""
    if directory.is_dir() and any(directory.iterdir()):
        shutil.rmtree(directory)
    new.rename(directory)


def _account(name: str) -> list[str]:
    """Return a user's group, home and shell, or nothing if there is no such user."""
    try:
        user = pwd.getpwnam(name)
        return [grp.getgrgid(user.pw_gid).gr_name, user.pw_dir, user.pw_shell]
    except KeyError:
        return []
