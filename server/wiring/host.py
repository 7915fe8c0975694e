"""A server's resources on its host: the locked data directory, its identity and its RPC port."""

import os
import shutil
import socket
import stat
import tempfile
import time
from pathlib import Path

from rostra.runtime.storage.data_directory import DataDirectory, UnusableData, set_aside_unusable
from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.secret import parse_secrets
from rostra.server.members.bootstrap import Bootstrap
from rostra.server.members.bootstrap_file import ServerInfo
from rostra.server.raft.configuration import LEARNER, REPLICA
from rostra.server.raft.persistence.journal_format import has_journal
from rostra.server.rpc.listeners import listen
from rostra.server.settings import ServerSettings
from rostra.server.startup_checks import check_server_data
from rostra.wire.errors import RostraError

#: The prefix of a development server's directory. One younger than STALE_S may not be locked yet.
DEV_PREFIX = "rostra-dev-"
STALE_S = 60.0


class Host:
    """Opens the data directory and binds the RPC port. If either fails, nothing stays open."""

    def __init__(self, settings: ServerSettings) -> None:
        s = self.settings = settings
        self.is_temporary = not s.data_dir
        directory = self.directory = Path(s.data_dir or tempfile.mkdtemp(prefix=DEV_PREFIX))
        self._lock = DataDirectory.lock(directory / "server")
        listener: socket.socket | None = None
        try:
            self.incarnation = check_server_data(
                directory, s.node_id, s.node_name, stop_on_divergence=s.stop_on_divergence
            )
            set_aside_unusable(directory, of_server=True)
            self.identity = NodeIdentity.open(directory, s.node_name, parse_secrets(s.secrets), node_id=s.node_id)
            listener = listen(s.bind, s.rpc_port)
            self.rpc_port = listener.getsockname()[1]
            self.bootstrap = self._open_bootstrap(directory)
        except BaseException:
            if listener is not None:
                listener.close()
            self.release()
            raise
        self.listener = listener

    def release(self) -> None:
        self._lock.release()
        if self.is_temporary:
            shutil.rmtree(self.directory, ignore_errors=True)

    def _open_bootstrap(self, directory: Path) -> Bootstrap:
        s = self.settings
        me = ServerInfo(
            node_id=self.identity.node_id,
            name=s.node_name,
            address=s.advertise,
            rpc_port=self.rpc_port,
            key_hash=self.identity.key_hash,
            datacenter=s.datacenter,
        )
        raft = directory / "server" / "raft"
        has_log = not s.dev and has_journal(raft)
        try:
            return Bootstrap(
                directory / "server",
                me,
                expect=s.bootstrap_expect,
                has_data=has_log or any(raft.glob("snapshot-*")),
                has_log=has_log,
                suffrage=REPLICA if s.non_voting_server else LEARNER,
                version=s.version,
            )
        except RostraError as e:
            raise UnusableData(e.message) from None


def remove_stale(where: Path) -> None:
    """Remove the directories that this user's killed development servers left behind."""
    for directory in where.glob(f"{DEV_PREFIX}*"):
        try:
            about = directory.lstat()
            if (
                not stat.S_ISDIR(about.st_mode)
                or about.st_uid != os.geteuid()
                or time.time() - about.st_mtime < STALE_S
            ):
                continue
            if (directory / "server").exists():
                DataDirectory.lock(directory / "server").release()  # raises if its server is still running
            shutil.rmtree(directory, ignore_errors=True)
        except OSError, RostraError:
            continue
