"""Stores ACL token secrets encrypted ("sealed") so that they can be shown again, for `acl.token_secrets = "sealed"`.

A *token key* encrypts the secrets. The token key is in the replicated state, encrypted like the mesh CA's keys
(`ca/seal_keys.py`), so the Raft log alone reveals no secret. Tokens are always authenticated by their hashes, so losing
the key only means that secrets cannot be shown.

New secrets are sealed as long as the cluster has a token key, whatever the current leader's setting is. The leader
creates the key if it and all servers that it can reach are set to "sealed". It erases the keys and the sealed secrets
only when every server is set to "hashed". So while the servers' settings differ, nothing changes.
"""

import asyncio
import secrets
from contextlib import suppress

from rostra.runtime.clocks.ticks import next_tick
from rostra.runtime.concurrency.slices import each_in_slices
from rostra.runtime.observability.log import RateLimited, get
from rostra.runtime.tls.secret import Secret
from rostra.server.ca.seal_keys import SealKeys
from rostra.server.ca.sealing import seal, unseal
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import acl_read, acl_write, handle, method_table
from rostra.server.state.access.acl import SECRETS_AT_ONCE_MAX, TOKEN_KEY, AddTokenKey, EraseTokenSecrets, TokenKeyRow
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, NoLeader, RostraError
from rostra.wire.methods import NoArguments
from rostra.wire.methods.acl import ACL_SEALS_SECRETS, ACL_SECRETS, Accessors

log = get("acl")

LOOK_S = 1.0
WARN_AGAIN_S = 3600.0


class TokenSecrets:
    """Encrypts and reveals token secrets, and manages the key for that.

    `wants_sealed` is true if this server's `acl.token_secrets` is "sealed".
    """

    def __init__(self, node: ServerNode, keys: SealKeys, wants_sealed: bool) -> None:
        self._node = node
        self._keys = keys
        self._wants_sealed = wants_sealed
        self._opened: dict[TokenKeyRow, Secret] = {}
        self._is_outvoted = False  # when last asked, another server's setting was "hashed"
        self._settling = asyncio.Lock()
        self._warnings = RateLimited(log, WARN_AGAIN_S)
        self.table = method_table(
            handle(ACL_SECRETS, self._reveal, acl_write),
            handle(ACL_SEALS_SECRETS, self._setting, acl_read),
        )

    @property
    def _is_sealing_wanted(self) -> bool:
        """A live migration needs the secrets of new tokens, to copy them to Consul."""
        return self._wants_sealed or bool(self._node.tables.migration.rows)

    def seal(self, accessor: str, secret: str) -> str:
        """Return a token's secret in encrypted form, for the leader to append to the Raft log beside the secret's hash.

        Return "" if the cluster stores only hashes. Raises NoLeader while the encryption key is yet to be created or
        decrypted, so that the write is retried.
        """
        rows = self._node.tables.token_keys.rows
        if not rows and (self._is_outvoted or not self._is_sealing_wanted):
            return ""
        for row in rows.values():
            if row in self._opened:
                return f"{row.id}:{seal(self._opened[row], accessor, secret)}"
        raise NoLeader("the leader does not have the key that seals token secrets yet; if that lasts, see its log")

    async def keep(self) -> None:
        """Keep this server's keys for encrypting token secrets up to date, by calling `settle` periodically until
        cancelled.
        """
        while True:
            await next_tick(LOOK_S)
            await self.settle()

    async def settle(self) -> None:
        """Decrypt the keys that encrypt ACL token secrets (token keys), so that this server can use them.

        If this server lacks the key that protects a token key, it fetches that key from the other servers. The leader
        also creates or erases the token key as `acl.token_secrets` requires. Errors are logged, not raised.
        """
        try:
            await self._settle()
        except RostraError as error:
            self._warnings.warn("cannot apply acl.token_secrets; retrying", error=error.message)

    async def _settle(self) -> None:
        async with self._settling:
            await self._open_keys()
            node = self._node
            tables = self._node.tables
            if not node.is_leader or not tables.acl.rows:
                return
            has_sealed = bool(tables.token_keys.rows or tables.token_secrets.rows)
            if has_sealed and not self._is_sealing_wanted and await self._others_agree(needs_all=True):
                await node.own_write(EraseTokenSecrets(), hold_s=2)
                log.info('acl.token_secrets is "hashed" on all servers: erased the sealed secrets')
            elif not self._opened and (tables.token_keys.rows or self._is_sealing_wanted):
                await self._create_key()

    async def _create_key(self) -> None:
        node = self._node
        await node.barrier("default")  # the previous leader may have created one
        await self._open_keys()
        if self._opened:
            return
        if node.tables.token_keys.rows:
            log.warn("no server that can be reached has the key of the sealed token secrets; they cannot be shown")
        else:
            self._is_outvoted = not await self._others_agree(needs_all=False)
            if self._is_outvoted:
                return
        key_id = secrets.token_hex(4)
        sealed = (await self._keys.sealer())(TOKEN_KEY + key_id, secrets.token_hex(32))
        await node.own_write(AddTokenKey(key_id, sealed), hold_s=2)
        await self._open_keys()
        log.info("the secrets of new tokens are sealed, and shown to acl:write")

    async def _others_agree(self, *, needs_all: bool) -> bool:
        """Return whether the other servers have the same `acl.token_secrets` setting as this one.

        A server that does not respond is ignored, or counts as disagreeing if `needs_all` is true.
        """
        members = self._node.raft.members if self._node.raft else ()
        settings = await self._keys.ask_others(ACL_SEALS_SECRETS, {})
        others = [one for one in members if one.id != self._node.node_id and (needs_all or one.id in settings)]
        if names := [one.name for one in others if settings.get(one.id) != self._is_sealing_wanted]:
            self._warnings.warn(
                "servers have another acl.token_secrets than the leader, or do not respond; set the same on all",
                servers=" ".join(names),
                in_effect="hashed" if self._is_sealing_wanted else "sealed",
            )
        return not names

    async def _open_keys(self) -> None:
        rows = list(self._node.tables.token_keys.rows.values())
        found = await self._keys.opened((TOKEN_KEY + row.id, row.sealed) for row in rows if row not in self._opened)
        self._opened = {row: self._opened[row] for row in rows if row in self._opened} | {
            row: Secret(key.encode()) for row in rows if (key := found.get(TOKEN_KEY + row.id))
        }

    async def _setting(self, peer: Peer, args: NoArguments, caller: Caller | None) -> bool:
        return self._is_sealing_wanted

    async def _reveal(self, peer: Peer, args: Accessors, caller: Caller | None) -> dict[str, str] | None:
        accessors = args["accessors"]
        node = self._node
        if len(accessors) > SECRETS_AT_ONCE_MAX:
            raise BadRequest(f"at most {SECRETS_AT_ONCE_MAX} secrets can be read at once")
        await node.barrier("default")  # a follower may not have a new token yet
        if not node.tables.token_keys.rows:
            return None
        await self._open_keys()
        keys = {row.id: key for row, key in self._opened.items()}
        found = {}
        async for accessor in each_in_slices(accessors):
            if (row := node.tables.token_secrets.get(accessor)) is not None:
                key_id, _, sealed = row.sealed.partition(":")
                with suppress(KeyError, BadRequest):  # its key is lost
                    found[accessor] = unseal([keys[key_id]], accessor, sealed)
        return found
