"""The stored leaf certificates of this host's proxies, with their private keys."""

from rostra.agent.cluster.contact import Phase
from rostra.agent.offline.outage import AgeLimit, Outage
from rostra.agent.offline.record import Record, RecordKey, hash_token
from rostra.agent.offline.state_file import StateFile
from rostra.agent.offline.tokens import StoredTokens
from rostra.agent.proxies.snapshots.leaf import Leaf, Leaves
from rostra.runtime.tls.validity import validity_of

LEAF_KIND = "leaf"
#: How long a record is kept after the last proxy has stopped using it, unless the agent is offline.
UNUSED_KEPT_S = 600.0
_FIELDS = [name for name in Leaf.__struct_fields__ if name != "validity"]


def _key(service: str, token: str) -> RecordKey:
    return RecordKey(LEAF_KIND, service.encode(), hash_token(token))


class StoredLeaves:
    """Implements `LeafStore`. A leaf is used only if the stored permissions of its token allow it."""

    def __init__(self, file: StateFile, tokens: StoredTokens, outage: Outage, limit: AgeLimit) -> None:
        self._file = file
        self._tokens = tokens
        self._outage = outage
        self._limit = limit

    def put(self, leaf: Leaf, token: str) -> None:
        now = self._outage.now()
        key = _key(leaf.service, token)
        row = {name: getattr(leaf, name) for name in _FIELDS}
        if key not in self._file.records or self._file.records[key].rows[""] != row:
            self._file.put(key, Record({"": row}, now, now))
            self._file.write_within(0.0)

    def recall(self, service: str, token: str) -> Leaf | None:
        record = self._file.records.get(_key(service, token))
        if record is None or self._outage.phase < Phase.CUT_OFF or self._outage.age_s(record) > self._limit.seconds:
            return None
        state = self._tokens.recall(token)
        if self._tokens.has_acls and (state is None or state.cannot_act_as(service)):
            return None
        row = record.rows[""]
        return Leaf(**row, validity=validity_of(row["cert_pem"]))

    def maintain(self, leaves: Leaves) -> None:
        """Update the records' times, and remove the keys that no proxy uses. Call this only with a leader."""
        records = self._file.records
        for leaf, token in leaves.of_proxies():
            self.put(leaf, token)
            records[_key(leaf.service, token)].confirmed_at = self._outage.now()
        for key, record in list(records.items()):
            if key.kind == LEAF_KIND and self._outage.age_s(record) > UNUSED_KEPT_S:
                self._file.remove(key)
