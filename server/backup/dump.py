"""Prepares a dump of the state for export, and validates an imported dump before it enters the Raft log.

A dump is the content of a saved snapshot: the concatenated chunks of `state/engine/snapshot.py`. An imported dump is
untrusted. Each row must have the right fields and types, may refer only to a node in the dump, and must have no index
above the dump's index, unless it can be a copy from a primary datacenter. The mesh CA's active root must come with its
signing key. Private keys in a dump are encrypted ("sealed", see `ca/sealing.py`), and only servers decrypt them.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any

import msgpack

from rostra.mesh.entries import INTENTIONS, checked
from rostra.runtime.tls.secret import Secret
from rostra.server.backup.recovery_data import RECOVERY, RecoveryData
from rostra.server.ca.settings import read_config
from rostra.server.state.access.acl import RULES_BYTES_MAX, TOKEN_KEY
from rostra.server.state.discovery.health_guard import SetGuard
from rostra.server.state.engine.normalize import service_fields
from rostra.server.state.engine.rows import CaRow, IntentionRow, RootRow, SessionRow
from rostra.server.state.engine.snapshot import CHUNK_ROWS, FORMAT, Dump, Loader
from rostra.server.state.federation.replication import REPLICATED, table_of
from rostra.server.state.history.restoring import row_problems
from rostra.server.state.history.versions import TABLE_PREFIX
from rostra.server.state.membership.operator import SetAutopilot
from rostra.server.state.mesh.authority import SECRETS, signing_key_name
from rostra.server.state.mesh.config_entry import source_of
from rostra.server.state.mesh.intention import SetIntention
from rostra.server.state.tables import Tables
from rostra.wire.bounds import ITEMS_MAX, TEXT_CHARS_MAX, check_arguments
from rostra.wire.codec import decode_fields
from rostra.wire.errors import BadRequest, RostraError
from rostra.wire.feature_level import width_at
from rostra.wire.transport.frames import RPC_FRAME_BYTES_MAX, pack

#: No real index reaches this, the largest integer that JSON numbers represent exactly.
INDEX_MAX = 1 << 53
#: How many writes a lost cluster may have made after a snapshot. Its watchers have seen those indexes.
LOST_WRITES_MAX = 10**9
#: Tables whose rows belong to a node, with the position of the node's name.
_OF_NODES = {"services": 0, "checks": 0, "sessions": 1, "losses": 0}
#: The types of the optional fields at the end of a session's row, see `SessionRow`.
_TAIL = (tuple, str, int)
#: Created once: tables form reference cycles, which the server process rarely collects.
_NO_STATE = Tables()
_EMPTY = _NO_STATE.all
#: Tables whose rows keep the indexes of the primary datacenter that wrote them, which may be above the dump's index.
_REPLICATED = frozenset(table_of(_NO_STATE, name).name for name in REPLICATED)
CA_TABLES = tuple(table.name for table in _EMPTY if table.part == "ca")


def sealed(dump: Dump, secrets: Sequence[Secret], *, with_ca: bool = True) -> Dump:
    """Return the dump with its private keys encrypted by the cluster secret (`encrypt`), for export.

    If `secrets` is empty, the keys cannot be protected. The result then omits the mesh CA, and has only the hashes of
    token secrets. `with_ca=False` also omits the mesh CA.
    """
    rows = dict(dump.rows)
    if not (secrets and with_ca):
        for name in CA_TABLES:
            rows.pop(name, None)
    if not (secrets and rows["token-keys"]):
        rows["token-keys"] = []
        rows["token-secrets"] = []
    for name, prefix in (("secrets", ""), ("token-keys", TOKEN_KEY)):
        if keys := rows.get(name):
            from rostra.server.ca.sealing import seal

            rows[name] = [(key_name, seal(secrets[0], prefix + key_name, key)) for key_name, key in keys]
    return Dump(dump.index, dump.history, rows)


class DumpReader:
    """Validates a dump as its bytes arrive.

    `feed` yields each chunk that is complete and valid. Call `finish` at the end. Both raise BadRequest or TooLarge.
    """

    def __init__(self, level: int, keep: Collection[str] = (), secrets: Sequence[Secret] | None = None) -> None:
        """Prepare to read a dump for a cluster at feature `level`.

        `keep` names the parts of the state, such as "ca", that the restore leaves unchanged; their rows are skipped.
        `secrets` are the cluster secrets that decrypt the private keys. If `secrets` is None, the keys stay encrypted
        and are not checked against their certificates.
        """
        self._unpacker = msgpack.Unpacker(
            use_list=False,
            strict_map_key=True,
            max_buffer_size=2 * RPC_FRAME_BYTES_MAX,
            max_array_len=ITEMS_MAX,
            max_map_len=ITEMS_MAX,
        )
        self._keep = keep
        self._open_with = secrets
        self.for_the_log: Callable[[str, str], str] = lambda name, key: key  # a server seals the key again
        self.has_lost_token_key = False  # the tokens are restored, but their secrets cannot be shown
        self._inactive: set[str] = set()  # the next root and previous ones
        self.index = 0  # the dump's index, once its header is read
        self._tables = {table.name: table for table in _EMPTY if table.stays is not True}  # may still follow
        self._widths = {table.name: width_at(table.make, level) for table in _EMPTY}
        self._nodes: set[str] = set()
        self._roots: list[RootRow] = []
        self._ca: CaRow | None = None
        self._keys: dict[str, str] = {}
        self._has_ended = False
        self._offset = 0  # of the chunk that is being read
        self.recovery: RecoveryData | None = None  # never goes into the log

    def feed(self, data: bytes) -> Iterator[bytes]:
        try:
            self._unpacker.feed(data)
            for chunk in self._unpacker:
                taken = self._checked(chunk)
                self._offset = self._unpacker.tell()
                if taken:
                    yield taken
        except RostraError:
            raise
        except Exception as e:  # the library raises a dozen types for bad input
            raise BadRequest(f"this is no dump of a state: {type(e).__name__}: {e}") from None

    def finish(self) -> None:
        if not self._has_ended:
            raise BadRequest("the dump of the state has no end: it is not whole")
        self._check_ca()

    def _checked(self, chunk: Any) -> bytes:
        name, *rest = chunk
        if self._has_ended:
            raise BadRequest("something follows the end of the dump")
        if not self.index:
            format_, self.index, _history = rest
            if name != "state" or format_ != FORMAT or type(self.index) is not int or not 0 < self.index < INDEX_MAX:
                raise BadRequest(f"this is no dump of a state in format {FORMAT}")
        elif name == "end":
            self._has_ended = True
        elif name == RECOVERY:
            self._take_recovery_data(*rest)
            return b""
        else:
            if name not in self._tables:
                raise BadRequest(f"table {str(name)[:64]!r} does not belong into a dump, or not there")
            while next(iter(self._tables)) != name:
                del self._tables[next(iter(self._tables))]
            (rows,) = rest
            if len(rows) > CHUNK_ROWS:
                raise BadRequest(f"a chunk of more than {CHUNK_ROWS} rows")
            if self._tables[name].part in self._keep:
                return b""
            if name == "secrets":
                return pack((name, [self._opened(*row) for row in rows]))
            for row in rows:
                self._check(name, row)
            if name == "token-keys" and self._open_with is not None:
                rows = [row for one in rows for row in self._token_key(*one)]
                return pack((name, rows)) if rows else b""
        return pack(chunk)

    def _take_recovery_data(self, rows: Iterable[tuple[object, object]]) -> None:
        self._tables.clear()  # it authenticates only what precedes it, so no table may follow
        for key_id, piece in rows:
            if type(key_id) is not str or type(piece) is not bytes:
                raise BadRequest("recovery: a row must be a key ID and bytes")
            self.recovery = self.recovery or RecoveryData(key_id[:64], self._offset)
            self.recovery.pieces.append(piece)

    def _check(self, table: str, row: Any) -> None:
        make = self._tables[table].make
        width = self._widths[table]
        if make is None:
            name, index = row
            fields: dict[str, Any] = {"name": name, "modify_index": index}
            if type(name) is not str or type(index) is not int:
                raise BadRequest(f"{table}: a row is a text and an index")
        else:
            kind: Any = make if isinstance(make, type) else SessionRow
            names = kind._fields[:width]  # those that all servers of the cluster know
            fields = dict(zip(names, row))
            decode_fields(kind, fields, table)
            if len(row) < len(kind._fields) - len(kind._field_defaults):
                raise BadRequest(f"{table}: a row lacks fields")
            tail = row[len(names) :]
            if tail and (table != "sessions" or tuple(map(type, tail)) != _TAIL):
                raise BadRequest(f"{table}: a row has more fields than all servers know: a newer version wrote it")
        chars_max = RULES_BYTES_MAX if table == "policies" else TEXT_CHARS_MAX
        check_arguments({"row": tuple([value for value in row if type(value) is not bytes])}, text_chars_max=chars_max)
        index_max = INDEX_MAX if table in _REPLICATED else self.index
        if not all(0 <= fields.get(name, 0) <= index_max for name in ("create_index", "modify_index")):
            raise BadRequest(f"{table}: a row is newer than the dump")
        problems: list[str] = []
        if table == "intentions":  # one with another action would keep all of them from the proxies
            problems = SetIntention(*row[:3]).problems() + _of_requests(IntentionRow(*row))
        elif table == "config-entries":
            sources = _ANY_SOURCES if row[0].get("Kind") == INTENTIONS else {}
            problems = _of_entry(row[0] | sources)
        elif table == "peer-intentions":
            is_of_peers = row[0].get("Kind") == INTENTIONS and all("Peer" in one for one in row[0]["Sources"])
            problems = _of_entry(row[0]) if is_of_peers else ["a source has no Peer"]
        elif table.startswith(TABLE_PREFIX):
            problems = row_problems(kind(*row), self.index)
        elif table == "autopilot":
            problems = SetAutopilot(*row[:6]).problems()
        elif table == "guard":
            problems = SetGuard(*row[:3]).problems()
        elif table == "roots":
            self._roots.append(RootRow(*row))
        elif table == "ca":
            self._ca = CaRow(*row)
            problems = _of_ca_config(self._ca.config)
        elif table in ("rotation", "former-roots"):
            self._inactive.update(filter(None, row[:1]))
            problems = _of_ca_config(fields.get("config", {}))
        for problem in problems:
            raise BadRequest(f"{table}: {problem}")
        if table == "services":
            service_fields(row[0], fields)
        if table == "nodes":
            self._nodes.add(row[0])
        elif table in _OF_NODES and row[_OF_NODES[table]] not in self._nodes:
            raise BadRequest(
                f"{table}: a row is of node {str(row[_OF_NODES[table]])[:64]!r}, which the dump does not have"
            )

    def _opened(self, name: object, key: object) -> tuple[str, str]:
        if type(name) is not str or type(key) is not str:
            raise BadRequest("secrets: a row is two texts")
        if not name.startswith(SECRETS):
            raise BadRequest(f"secrets: {name[:64]!r} is no key of a root of the mesh, and does not belong into a dump")
        if self._open_with is not None:
            from rostra.server.ca.sealing import unseal

            key = unseal(self._open_with, name, key)
        self._keys[name] = key
        return name, self.for_the_log(name, key)

    def _token_key(self, key_id: str, sealed: str) -> list[tuple[str, str]]:
        """Decrypt one of the dump's token keys (the keys that encrypt ACL token secrets).

        Return a list that holds the key's row, ready for the Raft log. The list is empty if the key cannot be
        decrypted, because it was encrypted with another cluster's secret.
        """
        from rostra.server.ca.sealing import unseal

        try:
            key = unseal(self._open_with or (), TOKEN_KEY + key_id, sealed)
        except BadRequest:
            self.has_lost_token_key = True
            return []
        return [(key_id, self.for_the_log(TOKEN_KEY + key_id, key))]

    def _check_ca(self) -> None:
        """Raise BadRequest unless the dump's mesh CA is consistent and has its signing key.

        Restoring a CA that cannot sign would break the mesh once the current leaf certificates expire.
        """
        if self._ca is None and not self._roots and not self._keys and not self._inactive:
            return
        from rostra.server.ca.issue import is_key_of, signer_of

        active = [(root.id, root.trust_domain) for root in self._roots if root.active]
        if self._ca is None or active != [(self._ca.active_root_id, self._ca.trust_domain)]:
            raise BadRequest("roots: exactly one is the active one, and `ca` says which")
        if not self._inactive <= {root.id for root in self._roots if not root.active}:
            raise BadRequest("roots: the next one or a former one is not among them")
        for root in self._roots:
            key = self._keys.get(signing_key_name(root), "")
            if (self._open_with is not None and not is_key_of(key, signer_of(root))) if key else root.active:
                raise BadRequest(f"roots: the private key of root {root.id} is not there")


#: Completes the row of a service-intentions entry, which has no sources, for validation.
_ANY_SOURCES = {"Sources": ({"Name": "*", "Action": "deny"},)}


def _of_ca_config(config: dict[str, object]) -> list[str]:
    return [] if read_config(config) == (config, {}) else ["the configuration is not as a server would have written it"]


def _of_entry(entry: dict[str, object]) -> list[str]:
    """Return the validation errors of a config entry in the dump.

    An entry that is not in normalized form is an error, because the code that reads stored entries assumes that form.
    """
    return [] if checked(entry) == entry else ["an entry is not as a server would have written it"]


def _of_requests(row: IntentionRow) -> list[str]:
    if not (row.permissions or row.jwt or row.drain_ms):
        return []
    # The older API allows names that an entry does not, and each part has its own size limit.
    source = source_of(row._replace(source="-", description=""))
    entry: dict[str, object] = {"Kind": INTENTIONS, "Name": "-", "Sources": (source,)}
    return _of_entry(entry) + (_of_entry(entry | _ANY_SOURCES | {"JWT": row.jwt}) if row.jwt else [])


def load_dump(pieces: Iterable[bytes], reader: DumpReader) -> Tables:
    """Load a dump into empty tables and return them. `reader` validates the dump, and can be inspected afterwards."""
    loader = Loader(Tables())
    for piece in pieces:
        for chunk in reader.feed(piece):
            try:
                loader.feed(chunk)
            except (ValueError, TypeError, LookupError) as e:
                raise BadRequest(f"the state cannot be read: {e}") from None
    reader.finish()
    return loader.tables
