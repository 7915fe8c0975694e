"""The node that an agent runs as: its configuration, role and identity."""

import asyncio
import os
import ssl
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from rostra.agent.cluster.connection.server_process import ServerProcess
from rostra.agent.cluster.membership.node_settings import secrets
from rostra.agent.config import Config
from rostra.agent.wiring.auto_encrypt import AutoEncrypt
from rostra.agent.wiring.lifetime import Lifetime
from rostra.runtime.clocks.wall_clock import WallClock
from rostra.runtime.tls.identity import NodeIdentity


class OwnNode:
    """This agent's node. A reload replaces `config`. `identity` is None until it has been loaded."""

    def __init__(self, config: Config, server_process: ServerProcess | None, lifetime: Lifetime) -> None:
        self.config = config
        self.server_process = server_process
        self.is_server = server_process is not None
        self._lifetime = lifetime
        self.process_id = os.urandom(8).hex()  # tells this agent from its clones
        self.wall = WallClock()
        self.auto_encrypt = (
            AutoEncrypt(config, self.wall)
            if config.auto_encrypt and server_process is None and not config.dev
            else None
        )
        self.identity: NodeIdentity | None = None

    async def open(self) -> str:
        """Return the node ID.

        A client agent loads its identity (node ID and key) here. A server agent waits for its server process, takes the
        ID from that process, and loads the key later.
        """
        if self.server_process is not None:
            await self.server_process.ready()
            self._lifetime.stop_steps.append(("server process", self.server_process.stop))
            return self.server_process.node_id
        return (await self.load_identity()).node_id

    async def load_identity(self) -> NodeIdentity:
        if self.identity is None:
            self.identity = await asyncio.to_thread(self._read_identity)
        return self.identity

    def _read_identity(self) -> NodeIdentity:
        config = self.config
        node_id = config.node_id if self.server_process is None else ""  # the server process owns a server's node ID
        directory = config.data_dir
        if config.dev:
            temporary = TemporaryDirectory(prefix="rostra-")
            self._lifetime.stop_steps.append(("identity", partial(asyncio.to_thread, temporary.cleanup)))
            directory = temporary.name
        return NodeIdentity.open(Path(directory), config.node_name, secrets(config), node_id=node_id)

    def client_context(self) -> ssl.SSLContext:
        assert self.identity is not None
        return self.identity.client_context()

    async def ca_proof(self) -> dict[str, object]:
        """Return the fields of a hello that a node needs in order to enrol at servers with `verify_incoming_rpc`."""
        if self.identity is None or self.identity.is_enrolled:
            return {}
        return await self.identity.ca_proof(self.config.check_cert_file, self.config.check_key_file)

    def certificate_expires_in_s(self) -> float | None:
        """Return the seconds until the node certificate expires, or None if there is none."""
        if self.identity is None:
            return None
        return self.identity.expires_at - self.wall.now()
