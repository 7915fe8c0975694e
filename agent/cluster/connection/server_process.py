"""Starts or finds the server process: the separate process that runs Raft and the state store on a server node.

If a server process already runs on the data directory, as its own systemd unit, the agent attaches to it, and it keeps
running when the agent restarts. Otherwise the agent spawns it as a child, which exits with the agent. A child that
exits or fails to start is restarted with backoff, unless its data is damaged (exit status 78). The file `<data
dir>/server/socket` holds the path of the server process's local socket.
"""

import asyncio
import os
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rostra.runtime.concurrency.tasks import TaskExited
from rostra.runtime.observability import conditions
from rostra.runtime.observability import log as logging
from rostra.runtime.process.lifeline import Child, LifelineClosed, spawn
from rostra.runtime.storage import damaged_files
from rostra.runtime.storage.data_directory import parse_socket_path
from rostra.runtime.tls.identity import read_node_id
from rostra.wire.errors import Conflict, Internal, RostraError, from_wire
from rostra.wire.methods.status import LOG_CONFIGURE

if TYPE_CHECKING:
    from rostra.agent.cluster.interface import Servers

log = logging.get("core")

EXIT_DAMAGED = 78
READY_S = 60.0
COMMAND = (sys.executable, "-P", "-m", "rostra.server")


class ServerProcess:
    """This host's server process and its local socket."""

    def __init__(self, settings: dict[str, Any]) -> None:
        self._settings = settings
        self._child: Child | None = None
        #: Whether the child process is listening. An attached process counts as up while the agent is connected to it.
        self.is_up = False
        self._path = ""
        self.pid = 0
        self.node_id = ""
        self.exit_status = 0  # of a server process that could not start
        self.attached = False
        #: Returns whether the agent is connected to this process.
        self.is_connected: Callable[[], bool] = lambda: False

    @property
    def is_running(self) -> bool:
        return self.is_connected() if self.attached else self.is_up

    @property
    def socket_path(self) -> str:
        """The path of the server process's local socket, or "" before `ready` has returned.

        If the server process is not a child of the agent, the path may change when that process restarts.
        """
        return (self.attached and last_socket_path(self._settings["data_dir"])) or self._path

    def begin(self, attach_to: str = "") -> None:
        """Attach to a running server process, or spawn one.

        Call this before importing the rest of the agent, so that both processes start up in parallel. `attach_to` is
        the socket of a server process that has its own unit, and may be restarting.
        """
        path = attach_to or socket_of_running_server(self._settings["data_dir"])
        if path:
            self.node_id = read_node_id(self._settings["data_dir"])
            if not self.node_id:
                raise Conflict(
                    f"{self._settings['data_dir']}/node-id is missing while a server process uses this directory: stop"
                    " that process; its next start reports what else is missing"
                )
            self._path = path
            self.attached = True
            log.info("attached to the running server process", socket=path)
        else:
            try:
                self._child = spawn(COMMAND)
            except OSError as e:
                raise Internal(f"cannot start the server process ({COMMAND[0]}): {e.strerror}") from None

    async def ready(self) -> None:
        """Wait until the server process listens. If it fails to start, stop it and raise its error."""
        child = self._child
        if child is None:
            return
        try:
            await self._hear(child)
        except BaseException:
            self._child = None
            self.exit_status = await child.stop(grace_s=1.0)
            raise
        self.is_up = True

    async def _hear(self, child: Child) -> None:
        try:
            await child.send(self._settings)
            async with asyncio.timeout(READY_S):
                message = await child.receive()
        except LifelineClosed:
            raise Internal(f"the server process exited at startup (status {await child.wait()}); see its log") from None
        except TimeoutError:
            raise Internal(f"the server process did not become ready in {READY_S:.0f} s") from None
        if "error" in message:
            await child.wait()
            raise from_wire(*message["error"])
        about = message["ready"]
        self._path = about["socket"]
        self.pid = about["pid"]
        self.node_id = about["node_id"]

    async def live(self) -> None:
        """Start the server process if needed, and raise TaskExited when it exits, so that `Tasks.supervise` restarts
        it.

        Wait forever instead if the process must not be restarted: it is not a child of this agent, or its data is
        damaged.
        """
        if self.attached:
            await asyncio.Event().wait()
        if self._child is None:
            self._child = spawn(COMMAND)
            try:
                await self.ready()
            except RostraError:
                await self._not_again_if_damaged(self.exit_status)
                raise
            log.info("the server process was restarted", pid=self.pid)
        child = self._child
        status = await child.wait()
        self._child = None
        self.is_up = False
        child.close()
        await self._not_again_if_damaged(status)
        raise TaskExited(f"exit status {status}")

    async def _not_again_if_damaged(self, status: int) -> None:
        if status == EXIT_DAMAGED:
            log.err(
                "the server process cannot use its data and is not restarted",
                status=status,
            )
            remedy = "Follow the last message of the server process in the log, and restart the agent."
            conditions.record("server process", "it cannot use its data, and has stopped", remedy, is_critical=True)
            await asyncio.Event().wait()

    async def log_as(self, level: str, as_json: bool, servers: Servers) -> None:
        """Change the server process's log settings, now and for its next start."""
        self._settings |= {"log_level": level, "log_json": as_json}
        try:
            await servers.call(LOG_CONFIGURE, {"level": level, "as_json": as_json})
        except RostraError as e:
            log.warn("the server process keeps its log settings until it is restarted", reason=e.message)

    async def stop(self) -> None:
        if self._child is not None:
            await self._child.stop(grace_s=3.0)  # a leader transfers leadership first


def socket_of_running_server(data_dir: str) -> str:
    """Return the socket of a running server process on `data_dir`, or "" if there is none."""
    path = last_socket_path(data_dir)
    if not path:
        return ""
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
            probe.settimeout(1.0)
            probe.connect(path)
        return path
    except OSError:
        return ""


def last_socket_path(data_dir: str) -> str:
    """Return the socket path that the last server process on `data_dir` recorded, or ""."""
    if not data_dir:
        return ""
    directory = Path(data_dir) / "server"
    with suppress(OSError, damaged_files.Damaged):
        if noted := damaged_files.read(directory / "socket", parse_socket_path):
            return noted
    usual = directory / "core.sock"  # only the server process can rebuild the file
    return str(usual) if os.path.exists(usual) else ""
