"""Runs the copier of `rostra migrate cluster` as a child process of the leader, to copy objects in either direction.

The copier reads both clusters through their HTTP APIs, and blocks while it does so. It reaches Rostra at the socket of
this host's agent, with a token that lasts for one leader's term. Jobs and results are lines of JSON.

`server/migration/__init__.py` defines the terms.
"""

import asyncio
import subprocess
import sys
import uuid
from contextlib import suppress

from rostra.runtime import fast_json
from rostra.server.node.server_node import ServerNode
from rostra.server.state.access.acl import MANAGEMENT, DeleteTokens, SetToken
from rostra.wire.errors import Conflict, NoLeader
from rostra.wire.methods.migration import COPIER_ACCESSOR, ConsulAccess, CopyJob, CopyResult

_RESULT_BYTES_MAX = 16 << 20


class Copier:
    """With `token`, the copier uses that token of Rostra instead of creating one."""

    def __init__(self, node: ServerNode, socket: str, access: ConsulAccess, token: str | None = None) -> None:
        self._node = node
        self._socket = socket
        self._access = access
        self._token = token
        self._process: asyncio.subprocess.Process | None = None
        self._unanswered = 0
        self._is_stopped = False

    async def run(self, job: CopyJob) -> CopyResult:
        """Run one pass, after any whose caller was cancelled. Raises RostraError."""
        if self._is_stopped:
            raise NoLeader
        tables = self._node.tables
        if self._token is None and tables.acl.rows and COPIER_ACCESSOR not in tables.tokens.rows:
            await self._kill()
        process = self._process or await self._start()
        assert process.stdin is not None
        assert process.stdout is not None
        line = b""
        with suppress(OSError, RuntimeError, ValueError):  # the process has exited, or the line is too long
            process.stdin.write(fast_json.dumps(job) + b"\n")
            self._unanswered += 1
            while self._unanswered and (line := await process.stdout.readline()):
                self._unanswered -= 1
        if self._unanswered or not line.endswith(b"\n"):
            await self._kill()
            raise Conflict(f"the copier has stopped: see the process log of server {self._node.name}")
        result: CopyResult = fast_json.loads(line)
        if result["error"]:
            raise Conflict(f"server {self._node.name} {result['error']}")
        return result

    async def _start(self) -> asyncio.subprocess.Process:
        token = await self._create_token() if self._token is None else self._token
        try:
            process = self._process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-P", "-m", "rostra.cli.migration.worker"),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                limit=_RESULT_BYTES_MAX,
            )
        except OSError as error:
            raise Conflict(f"server {self._node.name} cannot start the copier: {error.strerror}") from None
        assert process.stdin is not None
        process.stdin.write(fast_json.dumps({"consul": self._access, "socket": self._socket, "token": token}) + b"\n")
        self._unanswered = 0
        return process

    async def _create_token(self) -> str:
        node = self._node
        secret = node.copier_secret = str(uuid.uuid4())
        if node.tables.acl.rows:
            await delete_token(node)
            token = {"description": "Copies from Consul during the migration", "policies": (MANAGEMENT,)}
            await node.own_write(SetToken(COPIER_ACCESSOR, token | {"is_local": True}, secret=secret))
        return secret

    async def stop(self) -> None:
        self._is_stopped = True
        await self._kill()

    async def _kill(self) -> None:
        process = self._process
        self._process = None
        if process is not None:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()


async def delete_token(node: ServerNode) -> None:
    if COPIER_ACCESSOR in node.tables.tokens.rows:
        await node.own_write(DeleteTokens((COPIER_ACCESSOR,)))
