"""The archives in `archives/`: what the release of each feature level stored, and what it made of that data.

    manifest.json             the release, the time, the tokens and the release's HTTP responses
    journals.msgpack          short Raft logs that exercise the replay rules, each with the release's state
    saved.snap                a saved snapshot of the scene `killed`
    sealed.snap               a saved snapshot of the scene `upgraded`, with keys that `encrypt` seals
    audit.jsonl               an export of the audit log of the scene `compacted`
    consul-agent.json         the file of a host that is attached to Consul
    SCENE/NODE/config, data   a node's directories; servers were killed
    SCENE/NODE/state.msgpack  a server's state when it was killed

| Scene | Nodes | Contents |
| --- | --- | --- |
| killed | s1 | A server with only a journal: ACLs, sealed secrets and one of each kind of object |
| compacted | s1, c1 | The same server later, with a Raft snapshot and an audit log; its client agent |
| secondary | s2 | A secondary of that server |
| tail | t1, t2, t3 | Three servers with different snapshots; the leader has an uncommitted entry |
| upgraded | u1 | An independent site that has run under every release up to this one |

Every key and token in them was generated for these tests.
"""

import json
import os
import tarfile
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path
from typing import Any

import msgpack

from tests.support.processes import ROSTRA, Agent, Ports, Processes

ARCHIVES = Path(__file__).with_name("archives")
LEVELS = sorted(int(path.name.removesuffix(".tar.xz").removeprefix("level-")) for path in ARCHIVES.glob("*.tar.xz"))

#: The nodes run in a network namespace of their own, so they always get these addresses and the default ports.
HOSTS = {name: f"127.0.1.{n}" for n, name in enumerate(("s1", "c1", "s2", "t1", "t2", "t3", "u1"), 1)}
PORTS = Ports(http=8500, dns=8600, server=8300, serf=8301)
THREE = ("t1", "t2", "t3")

#: The first feature level with each feature that the archives use.
ACL_LEVEL = 3
SEALED_LEVEL = 4
LINK_LEVEL = 5
ATTACHMENT_LEVEL = 6
OFFLINE_LEVEL = 7
OFFLINE_HTTP_LEVEL = 8
EXPECTED_STATUSES_LEVEL = 12
ROUTE_DEFAULTS_LEVEL = 12

#: A stored check that passes only because it expects status 404.
EXPECTING_CHECK = "expects-404"

#: The tar header with a file's size before its trailing zeros were cut. Journals are mostly zeros.
_SIZE = "comment"


@dataclass(frozen=True)
class Node:
    """The stored directories of one node."""

    directory: Path

    @property
    def name(self) -> str:
        return self.directory.name

    @property
    def config(self) -> Path:
        return self.directory / "config"

    @property
    def data(self) -> Path:
        return self.directory / "data"

    @property
    def state_file(self) -> Path:
        return self.directory / "state.msgpack"

    @property
    def flags(self) -> list[str]:
        return [f"-config-dir={self.config}", f"-data-dir={self.data}"]

    def start(self, processes: Processes, env: dict[str, str] | None = None) -> Agent:
        """Start the node's agent, and wait until it listens. `env` selects another release."""
        argv = ["agent", *self.flags]
        process = processes.start([*ROSTRA, *argv], env=env)
        agent = Agent(self.name, HOSTS[self.name], PORTS, process, argv, self.data, processes.env | (env or {}))
        agent.wait_until_started()
        return agent


@dataclass(frozen=True)
class Archive:
    """An unpacked archive."""

    level: int
    directory: Path

    @property
    def manifest(self) -> dict[str, Any]:
        return json.loads((self.directory / "manifest.json").read_text())

    @property
    def journals(self) -> dict[str, Any]:
        return read_packed(self.directory / "journals.msgpack")

    def node(self, scene: str, name: str) -> Node:
        return Node(self.directory / scene / name)

    def servers_with_state(self) -> list[Node]:
        return [Node(path.parent) for path in sorted(self.directory.glob("*/*/state.msgpack"))]


def read_packed(path: Path) -> Any:
    return msgpack.unpackb(path.read_bytes(), use_list=False, strict_map_key=False)


def unpack(level: int, into: Path) -> Archive:
    into.mkdir(parents=True, exist_ok=True)
    with tarfile.open(_path(level)) as packed:
        for member in packed:
            path = into / member.name
            if member.isdir():
                path.mkdir(parents=True, exist_ok=True)
            else:
                path.write_bytes(packed.extractfile(member).read())
                os.truncate(path, int(member.pax_headers[_SIZE]))
            path.chmod(member.mode)
            os.utime(path, (member.mtime, member.mtime))
    return Archive(level, into)


def pack(archive: Archive, forbidden: list[str]) -> Path:
    """Write the archive, without owners or sockets. Raises ValueError if a file contains a `forbidden` text."""
    whole = BytesIO()
    with tarfile.open(fileobj=whole, mode="w:xz", format=tarfile.PAX_FORMAT) as packed:
        for path in sorted(archive.directory.rglob("*")):
            status = path.stat()
            member = tarfile.TarInfo(str(path.relative_to(archive.directory)))
            member.mode = status.st_mode & 0o777
            member.mtime = int(status.st_mtime)
            if path.is_dir():
                member.type = tarfile.DIRTYPE
                packed.addfile(member)
            elif path.is_file():
                content = path.read_bytes().rstrip(b"\0")
                if found := [text for text in forbidden if text.encode() in content]:
                    raise ValueError(f"{member.name} contains {found}, which describes this machine")
                member.size = len(content)
                member.pax_headers = {_SIZE: str(status.st_size)}
                packed.addfile(member, BytesIO(content))
    _path(archive.level).write_bytes(whole.getvalue())
    return _path(archive.level)


def _path(level: int) -> Path:
    return ARCHIVES / f"level-{level:02}.tar.xz"
