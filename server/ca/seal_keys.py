"""Seal keys, which encrypt secrets in the Raft log and in Raft snapshots, and are themselves stored outside both.

They protect the mesh CA's secrets and the keys that encrypt ACL token secrets. To seal (encrypt) a secret, a server
generates a new key and has a quorum store it on disk. Only then does it propose the Raft entry, so the key is as
durable as the entry. A server that lacks a key fetches it from the other servers. Only Raft members receive keys.
"""

import asyncio
import hashlib
import os
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from rostra.runtime.storage.background_writer import DISK_GRACE_S, NO_RESPONSE
from rostra.runtime.storage.damaged_files import write_expendable
from rostra.runtime.storage.files import sync
from rostra.runtime.tls.secret import Secret
from rostra.server.ca.sealing import seal, unseal
from rostra.server.node.server_node import ServerNode
from rostra.server.raft.configuration import voters
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.fanout import call_servers
from rostra.server.rpc.method import by_node_key, handle, method_table
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Denied, Internal, NoLeader
from rostra.wire.methods import Done, Method, RequestOf
from rostra.wire.methods.ca import SEAL_KEY_FETCH, SEAL_KEY_STORE, SealKey, SealKeyName

DIRECTORY = "seal-keys"
ASK_S = 2.0
_KEY_BYTES = 32
_SEALED = re.compile(r"sealed:([0-9a-f]{32}):(.*)")

#: (a secret's name, the secret) -> the sealed text for the Raft log
Sealer = Callable[[str, str], str]


def is_sealed(stored: str) -> bool:
    return bool(_SEALED.match(stored))


def first_sealer(data_dir: Path) -> Sealer:
    """Create a seal key in the data directory of a cluster's only server, and return a function that encrypts with it.

    The server must not be running. Raises OSError.
    """
    key = os.urandom(_KEY_BYTES)
    _write(data_dir / DIRECTORY, key)
    return _sealer(key)


class SealKeys:
    """One server's store of the keys that encrypt secrets in the Raft log, with RPC handlers that share them among
    servers.
    """

    def __init__(self, node: ServerNode, data_dir: Path) -> None:
        self._node = node
        self._directory = data_dir / DIRECTORY
        self._keys: dict[str, bytes] = {}
        self._fetching = asyncio.Lock()
        self.table = method_table(
            handle(SEAL_KEY_FETCH, self._give, by_node_key),
            handle(SEAL_KEY_STORE, self._take, by_node_key),
        )

    async def sealer(self) -> Sealer:
        """Generate an encryption key and store it on a quorum of servers. Return a function that encrypts secrets with
        the key.

        Raises NoLeader if too few servers have stored the key.
        """
        key = os.urandom(_KEY_BYTES)
        raft = self._node.raft
        voting = voters(raft.members) if raft is not None else frozenset()
        others = set(await self.ask_others(SEAL_KEY_STORE, {"key": key}))
        _require_quorum(others | {self._node.node_id}, voting)
        if not await self._keep(key):
            _require_quorum(others, voting)
        return _sealer(key)

    async def opened(self, secrets: Iterable[tuple[str, str]]) -> dict[str, str]:
        """Decrypt secrets, given as (name, stored text) pairs, and return the plain secrets by name.

        A secret is omitted if no reachable server has its key. A secret that version 0.1 stored in plain text is
        returned unchanged.
        """
        found = {}
        lost = set()
        for name, stored in secrets:
            if not (sealed := _SEALED.match(stored)):
                found[name] = stored
            elif sealed[1] not in lost and (key := self._keys.get(sealed[1]) or await self._fetch(sealed[1])):
                found[name] = unseal([Secret(key)], name, sealed[2])
            else:
                lost.add(sealed[1])
        return found

    async def _fetch(self, name: str) -> bytes | None:
        async with self._fetching:
            if await self._own(name) is None:
                given = (await self.ask_others(SEAL_KEY_FETCH, {"name": name})).values()
                if key := next((one for one in given if type(one) is bytes and _name_of(one) == name), None):
                    await self._keep(key)
        return self._keys.get(name)

    async def _own(self, name: str) -> bytes | None:
        if name not in self._keys:
            with suppress(OSError):
                key = await asyncio.to_thread((self._directory / name).read_bytes)
                if _name_of(key) == name:  # otherwise it is damaged, and is fetched again
                    self._keys[name] = key
        return self._keys.get(name)

    async def _keep(self, key: bytes) -> bool:
        """Start to use a key, and return whether the disk has stored it in time.

        Without a limit, a restore or a rotation would take effect when a hung disk recovers, long after its request.
        """
        is_stored = True
        try:
            async with asyncio.timeout(DISK_GRACE_S):
                await asyncio.to_thread(_write, self._directory, key)
        except TimeoutError:  # the thread still finishes the write
            is_stored = False
        except OSError as error:
            raise Internal(f"server {self._node.name} cannot write {self._directory}: {error.strerror}") from None
        self._keys[_name_of(key)] = key
        return is_stored

    async def ask_others[Request, Reply](
        self, method: Method[Request, Reply], args: RequestOf[Request]
    ) -> dict[str, Reply]:
        """Call a method on all other Raft members. Return the replies that arrive within `ASK_S` seconds, by
        server ID.
        """
        node = self._node
        ids = [one.id for one in (node.raft.members if node.raft else ()) if one.id != node.node_id]
        others = [(server_id, client) for server_id in ids if (client := node.peer(server_id)) is not None]
        return dict(await call_servers(others, method, args, timeout_s=ASK_S))

    async def _give(self, peer: Peer, args: SealKeyName, caller: Caller | None) -> bytes | None:
        self._require_raft_member(peer)
        return await self._own(bytes.fromhex(args["name"]).hex())

    async def _take(self, peer: Peer, args: SealKey, caller: Caller | None) -> Done:
        self._require_raft_member(peer)
        if type(args["key"]) is not bytes or len(args["key"]) != _KEY_BYTES:
            raise BadRequest(f"a key has {_KEY_BYTES} bytes")
        if not await self._keep(args["key"]):
            raise Internal(f"server {self._node.name} cannot write {self._directory}: {NO_RESPONSE}")
        return ()

    def _require_raft_member(self, peer: Peer) -> None:
        members = self._node.raft.members if self._node.raft else ()
        if peer.role != "server" or not any(one.key_hash == peer.key_hash for one in members):
            raise Denied("only servers of this cluster have the keys that seal its CA")


def _require_quorum(stored_by: set[str], voting: frozenset[str]) -> None:
    if 2 * len(stored_by & voting) <= len(voting):
        raise NoLeader("too few servers have stored the key that seals the CA: see `rostra operator autopilot state`")


def _sealer(key: bytes) -> Sealer:
    return lambda name, secret: f"sealed:{_name_of(key)}:{seal(Secret(key), name, secret)}"


def _write(directory: Path, key: bytes) -> None:
    def refuse(other: bytes) -> None:
        raise ValueError("a file is named after its key, so any other content is damage")

    directory.mkdir(mode=0o700, exist_ok=True)
    write_expendable(directory / _name_of(key), key, refuse)
    sync(directory.parent)


def _name_of(key: bytes) -> str:
    return hashlib.sha256(key).hexdigest()[:32]
