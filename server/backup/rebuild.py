"""Rebuilds a lost cluster: writes the data directory of its first server from a snapshot and the recovery key.

`rostra recover rebuild` does this before any server starts. Clients therefore never reach an empty cluster, which would
refuse their tokens and close their proxies. The cluster keeps its ID, its CAs and its client nodes. The lost servers
are removed, and their keys are revoked. `Rebuild` works in memory; only `Rebuild.write` touches the data directory.
"""

import secrets
import shutil
import time
import uuid
from pathlib import Path

from rostra.runtime.storage.data_directory import DataDirectory
from rostra.runtime.storage.data_files import RECOVERED
from rostra.runtime.storage.files import sync, write_durably
from rostra.runtime.tls.enrolment_ca import JOIN_NAME, join_authority, pem
from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.join_token import SECRET_BYTES, JoinToken
from rostra.runtime.tls.secret import Secret, generate_secret
from rostra.server.backup.dump import LOST_WRITES_MAX
from rostra.server.backup.verify import Saved
from rostra.server.ca.issue import sign_node
from rostra.server.ca.seal_keys import first_sealer
from rostra.server.ca.sealing import seal
from rostra.server.members import bootstrap_file
from rostra.server.node.authorizers import stored_hash
from rostra.server.raft.persistence.disk import DirectoryDisk
from rostra.server.raft.persistence.snapshots import SnapshotWriter
from rostra.server.state.access.acl import MANAGEMENT, TOKEN_KEY, DeleteTokens, SetToken
from rostra.server.state.access.workload_tokens import agent_node
from rostra.server.state.discovery.catalog import Deregister
from rostra.server.state.engine.dedup import Result
from rostra.server.state.engine.entry import FORMAT, pack_entry
from rostra.server.state.engine.protocols import Command
from rostra.server.state.engine.rows import MemberRow
from rostra.server.state.engine.snapshot import Loader
from rostra.server.state.federation.lineage import lineage_of, new_span
from rostra.server.state.federation.link import PENDING, DeleteLink
from rostra.server.state.federation.primary import followed
from rostra.server.state.federation.primary_owned import is_own_token
from rostra.server.state.history.restoring import add_gaps
from rostra.server.state.membership.cluster import CLUSTER_CA_KEY, BindNode, ForgetNode, RaiseLevel, SetVoter
from rostra.server.state.membership.cluster_ca import trust_of
from rostra.server.state.membership.join_token import SetJoinToken
from rostra.server.state.membership.revoked import RevokeKey
from rostra.server.state.store import Store
from rostra.server.state.tables import Tables
from rostra.wire.codec import encode_value
from rostra.wire.errors import Conflict, Internal
from rostra.wire.feature_level import OLDEST_LEVEL, Hold
from rostra.wire.values.address import host_port

#: Names the snapshot that a data directory was rebuilt from, so that an interrupted play can resume.
MARKER = "rebuilt-from"
JOIN_TTL_MS = 3_600_000
#: Indexes also grow with the clock, so that a second rebuild starts above the first one, even from another snapshot.
WRITES_PER_MS_MAX = 100
_EPOCH_MS = 1_767_225_600_000  # 2026-01-01, which precedes every snapshot that has recovery data
#: More elections than the lost cluster can have held since: none of its logs can win against the rebuilt one.
LOST_TERMS_MAX = 1_000_000


def lost_servers(tables: Tables) -> list[MemberRow]:
    """Return the servers that the cluster had when the snapshot was saved."""
    return [row for _, row in sorted(tables.members.rows.items()) if row.role == "server" and row.status != "left"]


def join_addresses(servers: list[MemberRow]) -> list[str]:
    return [host_port(server.address, server.serf_port) for server in servers]


def check_empty(directory: Path) -> None:
    """Raise Conflict unless the data directory is empty. The message names the directory's cluster, if any."""
    if not directory.exists() or not any(entry.name != "lost+found" for entry in directory.iterdir()):
        return
    stored = bootstrap_file.load(directory / "server" / bootstrap_file.FILE_NAME).committed
    content = f"belongs to a server of cluster {stored.cluster_id}" if stored else "is not empty"
    raise Conflict(
        f"the data directory {directory} {content}. If a server's data survived, use `rostra recover plan` instead."
        " Otherwise stop the agent and move the directory's contents away"
    )


def certified_identity(
    tables: Tables, directory: Path, name: str, node_id: str = "", address: str = ""
) -> NodeIdentity:
    """Create a node key in `directory`, with a server's certificate from the recovered cluster CA."""
    identity = NodeIdentity.open(directory, name, [generate_secret()], node_id=node_id)  # the secret is never used
    trust = trust_of(tables)
    certificate = sign_node(
        trust.ca_pem,
        tables.secrets.rows[CLUSTER_CA_KEY],
        identity.public_key,
        node_id=identity.node_id,
        name=name,
        role="server",
        now_ms=int(time.time() * 1000),
        serial=secrets.randbits(120) | 1,
        address=address,
    )
    identity.install_certificate(certificate, "".join(trust.anchors), trust_enrolment=trust.trusts_secret)
    return NodeIdentity.open(directory, name)


class Rebuild:
    """The state of the rebuilt cluster, in memory.

    `saved` must come from `open_with_key`, and its tables are modified in place. Methods raise Conflict if the state
    machine refuses a change.
    """

    def __init__(self, saved: Saved, hold: Hold | None = None) -> None:
        if hold:
            _check_hold(saved, hold)
        self._origin = saved.origin
        self._now_ms = int(time.time() * 1000)
        self.tables = tables = saved.tables
        self.lost = lost_servers(tables)
        self._new_accessors: set[str] = set()
        age_ms = max(0, self._now_ms - saved.origin.saved_at_ms)
        loaded = Loader(tables)
        # Clients have seen indexes that the snapshot lacks. Every response must be newer than those.
        loaded.index = max(
            saved.origin.at_index + LOST_WRITES_MAX + age_ms * WRITES_PER_MS_MAX,
            (self._now_ms - _EPOCH_MS) * WRITES_PER_MS_MAX,
        )
        at_snapshot = lineage_of(tables, saved.origin.at_index)
        add_gaps(tables, saved.origin.at_index, loaded.index, self._now_ms)
        tables.replaced.put("", loaded.index)
        self._store = Store()
        self._store.adopt(loaded)
        # The server would raise the feature level at its start, but the new span needs it now.
        self._apply(RaiseLevel(OLDEST_LEVEL))
        if not followed(tables):
            lineage = new_span(at_snapshot.spans, loaded.index, at_snapshot.terms)
            tables.lineage.put("", lineage._replace(position=at_snapshot.position))
        for server in self.lost:
            self._apply(SetVoter(server.name, voter=False))
            self._apply(RevokeKey(server.name, server.key_hash))
            self._apply(ForgetNode(server.name))
            self._apply(Deregister(node=server.name))
        for name in [name for name, link in sorted(tables.links.rows.items()) if link.state == PENDING]:
            self._apply(DeleteLink(name))  # recovery data has no link tokens

    @property
    def index(self) -> int:
        return self._store.index

    def check_name(self, name: str) -> None:
        """Raise Conflict if `name`, the new server's node name, already belongs to a client node."""
        if any(
            row.name.lower() == name.lower() for row in self.tables.members_like(name, "", "") if row.status != "left"
        ):
            raise Conflict(f"the cluster has a client named {name}: give the server another node name")

    def add_management_token(self, secret: str) -> None:
        """Create a management token with this secret, unless that token already exists.

        Raises Conflict if the secret belongs to a token that is not a management token.
        """
        known = self.tables.tokens.get(self.tables.accessors.get(stored_hash(self.tables, secret), ""))
        if known is None:
            self._add_token(secret, {"description": "Management token from a rebuild", "policies": (MANAGEMENT,)})
        elif MANAGEMENT not in known.policies:
            raise Conflict(f"the given token ({known.accessor}) exists in the snapshot, but is not a management token")

    def add_agent_token(self, name: str) -> str:
        """Create an ACL token for the agent of server `name`, and return its secret.

        If the snapshot has earlier tokens of that agent, the new token also gets the permissions of the newest one.
        """
        own = ("node", name.lower(), (self._origin.datacenter,))
        token: dict[str, tuple[object, ...]] = {"identities": (own, ("builtin/dns", "", ()))}
        previous = [
            row
            for row in self.tables.tokens.rows.values()
            if row.description.split(",")[0] == f"agent of {name}"
            or agent_node(row, self._origin.datacenter) == name.lower()
        ]
        if last := max(previous, key=lambda row: row.created_ms, default=None):
            token["identities"] = tuple(dict.fromkeys((*last.identities, *token["identities"])))
            token["policies"] = tuple(one for one in last.policies if one in self.tables.policies.rows)
            token["roles"] = tuple(one for one in last.roles if one in self.tables.roles.rows)
        secret = str(uuid.uuid4())
        self._add_token(secret, {"description": f"agent of {name}, from a rebuild", **token})
        return secret

    def delete_lost_agent_tokens(self) -> list[str]:
        """Delete the tokens that a join, `rostra init`, a rebuild or Ansible created for the lost servers' agents.

        Their secrets were on the lost disks. An operator's own tokens stay, because a configuration may still use them.
        Return the AccessorIDs of all tokens that still have such an agent's identities, including those that only the
        primary can delete. Call `add_agent_token` first, which copies their permissions.
        """
        descriptions = {server.name.lower(): f"agent of {server.name}" for server in self.lost}
        lost = {
            row: descriptions[node]
            for row in self.tables.tokens.rows.values()
            if (node := agent_node(row, self._origin.datacenter)) in descriptions
            and row.accessor not in self._new_accessors
        }
        generated = [row for row, description in lost.items() if row.description.partition(",")[0] == description]
        if own := tuple(row.accessor for row in generated if is_own_token(self.tables, row)):
            self._apply(DeleteTokens(own))
        return sorted(row.accessor for row in lost if row.accessor not in own)

    def add_join_token(self, uses: int) -> bytes:
        """Create a join token that admits up to `uses` servers, and return the token's raw secret.

        The function `join_token` turns that secret into the token's text form.
        """
        secret = secrets.token_bytes(SECRET_BYTES)
        certificate, _ = join_authority(secret)
        token = {"ca_pem": pem(certificate), "expires_ms": self._now_ms + JOIN_TTL_MS, "role": "server", "uses": uses}
        self._apply(SetJoinToken(certificate.subject.rfc4514_string().removeprefix(f"CN={JOIN_NAME}"), token))
        return secret

    def join_token(self, secret: bytes, server: bootstrap_file.ServerInfo) -> str:
        servers = ((host_port(server.address, server.rpc_port), server.key_hash),)
        return str(JoinToken(secret, trust_of(self.tables).ca_pem, servers))

    def write(
        self, directory: Path, name: str, *, node_id: str, address: str, rpc_port: int, files: dict[str, bytes]
    ) -> bootstrap_file.ServerInfo:
        """Write the rebuilt state, the server's identity and the extra `files` to the empty data directory.

        Return the new server's description. On failure the directory is emptied again. Raises Conflict or OSError.
        """
        check_empty(directory)
        with DataDirectory.lock(directory, "agent.lock"):
            try:
                identity = certified_identity(self.tables, directory, name, node_id, address)
                datacenter = self._origin.datacenter
                server = bootstrap_file.ServerInfo(
                    identity.node_id, name, address, rpc_port, identity.key_hash, datacenter
                )
                self._apply(BindNode(name, server.key_hash, "server", address, server.node_id, rpc_port=rpc_port))
                self._apply(SetVoter(name, voter=True))
                self._seal_secrets(directory)
                cluster = bootstrap_file.Membership(self._origin.cluster_id, datacenter, (server,))
                self._write_raft_snapshot(directory / "server", cluster)
                for file, content in files.items():
                    write_durably(directory / file, content)
                write_durably(directory / RECOVERED, b"")
                # A server refuses to start on a Raft snapshot without this file, so a crash leaves nothing half done.
                stored = bootstrap_file.dump(bootstrap_file.Stored(committed=cluster))
                write_durably(directory / "server" / bootstrap_file.FILE_NAME, stored)
                write_durably(directory / MARKER, f"{self._origin.id}\n".encode())
                sync(directory.parent)
            except BaseException:
                for entry in directory.iterdir():
                    if entry.name != "lost+found":
                        shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
                raise
        return server

    def _add_token(self, secret: str, token: dict[str, object]) -> None:
        accessor = str(uuid.uuid4())
        self._new_accessors.add(accessor)
        sealed = ""
        if (key := next(iter(self.tables.token_keys.rows.values()), None)) is not None:
            sealed = f"{key.id}:{seal(Secret(key.sealed.encode()), accessor, secret)}"  # the key is still in the clear
        if followed(self.tables):  # replication would delete a global token that the primary does not have
            token = {**token, "is_local": True}
        self._apply(SetToken(accessor, {**token, "hash": stored_hash(self.tables, secret)}, sealed=sealed))

    def _apply(self, command: Command[object]) -> None:
        entry = (FORMAT, self._origin.cluster_id, ("", 0, 0), self._now_ms, "rebuild", "", *encode_value(command))
        results: list[Result] = []
        while not results:  # a large change is applied in parts
            results, _, _ = self._store.apply_all([pack_entry(entry)])
        if results[0][0] != "ok":
            raise Conflict(f"the snapshot's state refuses {command.kind}: {results[0][2]}")

    def _seal_secrets(self, directory: Path) -> None:
        """Encrypt the mesh CA's secrets and the keys that protect ACL token secrets, using a new key stored in
        `directory`.

        Raft's files must never hold these secrets in plain text.
        """
        sealer = first_sealer(directory)
        tables = self.tables
        for name, secret in list(tables.secrets.of_users().items()):
            tables.secrets.put(name, sealer(name, secret))
        for row in list(tables.token_keys.rows.values()):
            tables.token_keys.put(row.id, row._replace(sealed=sealer(TOKEN_KEY + row.id, row.sealed)))

    def _write_raft_snapshot(self, directory: Path, cluster: bootstrap_file.Membership) -> None:
        directory.mkdir(mode=0o700)
        disk = DirectoryDisk(directory / "raft", inline=True)
        errors = list[Exception | None]()
        try:
            writer = SnapshotWriter(
                disk,
                cluster_id=cluster.cluster_id,
                node_id=cluster.members[0].node_id,
                index=self._store.index,
                term=self._origin.term + LOST_TERMS_MAX,
                members=cluster.as_members(),
                members_index=self._store.index,
            )
            for chunk in filter(None, self._store.capture()):
                writer.add(chunk)
            writer.finish(lambda _, error: errors.append(error))
        finally:
            disk.close()
        if errors != [None]:
            raise Internal(f"cannot write to {disk.path}: {errors[0]}")


def _check_hold(saved: Saved, hold: Hold) -> None:
    """Raise Conflict if the rebuilt state would need a higher feature level than the server's configuration allows."""
    if saved.origin.level > hold.level:
        raise Conflict(
            f"the snapshot needs level {saved.origin.level}, and this server has {hold}: remove the setting, or use an"
            " older snapshot"
        )
