"""Validation, ordering and storage of the batches that a secondary receives."""

import random
from collections.abc import Iterator
from typing import Any

import msgpack
import pytest

from rostra.mesh.entries import CHARS_MAX
from rostra.server.federation.replication.plan import Plan, plan
from rostra.server.federation.replication.protocol import Buckets, Stopped, chunks
from rostra.server.federation.replication.receiver import Receiver
from rostra.server.federation.replication.validation import validated
from rostra.server.node.authorizers import AclSettings, TokenAuthorizers
from rostra.server.state.access.acl import PERMISSIONS_KEY, BeginAcls, PolicyRow, SetToken, TokenRow
from rostra.server.state.access.auth_method import DeleteMethod, MethodRow
from rostra.server.state.engine.rows import IntentionRow
from rostra.server.state.federation.primary import SetPrimary
from rostra.server.state.federation.primary_owned import is_for_primary
from rostra.server.state.federation.replication import ApplyReplicated, ClaimStream, StageReplicated, pack_change
from rostra.server.state.membership.cluster import RaiseLevel, ReapTombstones
from rostra.server.state.mesh.config_entry import ChangeEntries
from rostra.server.state.tables import Tables
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Conflict
from rostra.wire.feature_level import LEVEL
from tests.support.entries import encode_entry
from tests.support.state.log import CLUSTER, FOUNDING, Log, loaded
from tests.support.state.restore import dump, replace

HASH = "ab" * 32
WEB = {"Kind": "service-defaults", "Name": "web"}


@pytest.fixture
def log() -> Log:
    """A secondary of dc9, with the stream "s"."""
    log = Log()
    for command in (FOUNDING, RaiseLevel(LEVEL), BeginAcls(HASH), SetPrimary("dc9", "f", 2), ClaimStream("s", "dc9")):
        log.do(command)
    return log


def applying(*changes: Any, **fields: Any) -> ApplyReplicated:
    given = {"stream": "s", "federation_id": "f", "epoch": 2} | fields
    return ApplyReplicated(changes=b"".join(pack_change(*change) for change in changes), **given)


def policy(policy_id: str, name: str = "", rules: str = "") -> tuple[str, str, PolicyRow]:
    return "policies", policy_id, PolicyRow(policy_id, name or policy_id, rules=rules)


def token(number: int, *policies: str, **fields: Any) -> tuple[str, str, TokenRow]:
    return "tokens", f"t{number}", TokenRow(f"t{number}", f"{number:064x}", policies=policies, **fields)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (("kv", "a", {"key": "a"}), "not replicated"),
        (("members", "s1", None), "not replicated"),
        (("tokens", "t", {"accessor": "t", "hash": HASH, "is_local": True}), "never replicated"),
        (("entries", ("inline-certificate", "a"), None), "never replicated"),
        (("entries", ("exported-services", "default"), None), "never replicated"),
        (("tokens", "t", {"accessor": "other", "hash": HASH}), "another key"),
        (("tokens", "t", {"accessor": "t"}), "hash is malformed"),
        (("tokens", "t", {"accessor": "t", "hash": HASH, "future": 1}), "unknown field"),
        (("tokens", "t", {"accessor": "t", "hash": HASH, "expires_ms": 1 << 62}), "out of range"),
        (("roles", "r", {"id": "r", "name": "r", "identities": [["builtin/future", "", []]]}), "templated policy"),
        (("entries", ("future", "a"), {"entry": {"Kind": "future", "Name": "a"}}), "future"),
        (("entries", ("service-defaults", "web"), {"entry": WEB | {"Meta": {"a": b"1"}}}), "bytes"),
        (("intentions", ("a", "b"), {"source": "a", "destination": "b", "action": "future"}), "Action"),
        (("intentions", "a", None), "key is malformed"),
        (("hash_keys", "zz", {"key": "zz"}), "not a key"),
        (7, "cannot apply"),
    ],
)
def test_invalid_or_unknown_row_stops_the_stream(change: object, reason: str) -> None:
    with pytest.raises(Stopped, match=reason):
        validated(msgpack.packb(change), LEVEL, LEVEL)


def test_truncated_message_stops_the_stream() -> None:
    with pytest.raises(Stopped, match="incomplete"):
        validated(pack_change(*policy("a")) + pack_change(*policy("b"))[:-1], LEVEL, LEVEL)


@pytest.mark.parametrize("rules", ['future_prefix "" { policy = "deny" }', 'KEY "a" { policy = "future" }', "key {"])
def test_stored_rules_are_refused_only_if_the_primary_may_read_them_differently(rules: str) -> None:
    change = policy("p", "legacy", rules)
    assert validated(pack_change(*change), LEVEL - 1, LEVEL) == [change]
    assert validated(pack_change(*change), LEVEL, LEVEL) == [change]
    with pytest.raises(Stopped, match=f"the policy 'legacy'.*upgrade this datacenter to feature level {LEVEL + 1}"):
        validated(pack_change(*change), LEVEL, LEVEL + 1)


def test_rows_that_a_new_write_could_not_create_are_replicated() -> None:
    permission = {"Action": "allow", "HTTP": {"PathExact": "/" + "a" * (CHARS_MAX // 64 - 40)}}
    claim = {"Path": ("sub",), "Value": "a" * 1900}
    count = 64  # each part fits into an entry, but not both
    jwt = {"Providers": ({"Name": "p", "VerifyClaims": (claim,)},)}
    large = IntentionRow("a", "b", "deny", precedence=9, permissions=(permission,) * count, jwt=jwt)
    for change in (
        policy("p", rules='key = "deny"'),
        ("tokens", "no-uuid", TokenRow("no-uuid", HASH, policies=("deleted",))),
        ("intentions", ("peer:a/b", "c d"), IntentionRow("peer:a/b", "c d", "deny", precedence=9)),
        ("intentions", ("a", "b"), large),
    ):
        assert validated(pack_change(*change), LEVEL, LEVEL) == [change]


class Sent:
    def __init__(self, *frames: object) -> None:
        self._frames = iter(frames)

    async def next(self) -> object:
        return next(self._frames, None)


LINEAGE = ("dc9", {"spans": ((("dc9", "f", 1), 0, 1, None),)})
HELLO = msgpack.packb(("hello", "f", 1, LEVEL, b"\0", *LINEAGE))


@pytest.mark.parametrize(
    "frames",
    [
        [b"\xc1"],
        ["text"],
        [msgpack.packb(("hello", "f", 1, LEVEL, b"\0\0", *LINEAGE))],
        [msgpack.packb(("hello", "", 1, LEVEL, b"\0", *LINEAGE))],
        [msgpack.packb(("hello", "f", 1, LEVEL, b"\0"))],
        [HELLO, msgpack.packb(("future", 1))],
        [HELLO, b"\x92\xa4rows\xc6\x10\0\0\0", *[bytes(1 << 16)] * 32],
        [HELLO, msgpack.packb(("end", 5, 0, 1)), msgpack.packb(("end", 4, 0, 1))],
    ],
)
async def test_malformed_stream_stops(frames: list[object]) -> None:
    receiver = Receiver("dc9", Sent(*frames), Tables)

    async def read() -> None:
        await receiver.first_batch(Buckets(1))
        await receiver.next_batch()

    with pytest.raises(Stopped, match="malformed"):
        await read()


@pytest.mark.parametrize(
    ("before", "fields"),
    [
        (SetPrimary("dc1", "f", 3), {}),  # a promotion
        (SetPrimary("dc8", "f", 3), {"epoch": 3}),
        (ClaimStream("of the next leader", "dc9"), {}),
        (RaiseLevel(LEVEL), {"epoch": 1}),
        (RaiseLevel(LEVEL), {"federation_id": "other"}),
        (StageReplicated("s", 0, b""), {}),
    ],
)
def test_stale_stream_cannot_write(log: Log, before: object, fields: dict[str, Any]) -> None:
    log.do(before)
    with pytest.raises(Conflict):
        log.do(applying(policy("p"), **fields))
    assert "p" not in log.store.tables.policies.rows


async def test_primary_cannot_change_local_tokens(log: Log) -> None:
    log.do(SetToken("t1", {"hash": f"{1:064x}", "is_local": True}))
    local = log.store.tables.tokens.rows["t1"]
    for row in (token(1)[2], token(1)[2]._replace(accessor="same secret")):
        with pytest.raises(Stopped, match="local token t1"):
            plan(log.store.tables, {("tokens", row.accessor): row})
    log.do(applying(token(1), ("tokens", "t1", None), token(2, is_local=True)))
    assert log.store.tables.tokens.get("t1") == local
    assert log.store.tables.tokens.get("t2") is None


def test_deleting_an_auth_method_spares_the_tokens_of_the_primary(log: Log) -> None:
    log.store.tables.methods.put("sso", MethodRow("sso", "jwt"))
    log.do(applying(token(1, method="sso")))
    log.do(SetToken("local", {"hash": HASH, "is_local": True, "method": "sso"}))
    log.do(DeleteMethod("sso"))
    assert log.store.tables.tokens_of_method == {"sso": {"t1": None}}


def test_private_keys_are_written_at_their_own_site(log: Log) -> None:
    certificate = {"Kind": "inline-certificate", "Name": "a"}
    assert not is_for_primary(ChangeEntries((certificate,)), log.store.tables)
    with pytest.raises(BadRequest, match="separate requests"):
        is_for_primary(ChangeEntries((certificate, WEB)), log.store.tables)


async def test_policies_may_swap_names_but_not_share_one(log: Log) -> None:
    log.do(applying(policy("1", "a"), policy("2", "b")))
    log.do(applying(policy("1", "b"), policy("2", "a")))
    assert {name: log.store.tables.policy_ids[name] for name in "ab"} == {"a": "2", "b": "1"}
    with pytest.raises(Stopped, match="same name"):
        plan(log.store.tables, {("policies", "3"): policy("3", "a")[2]})


def test_only_changes_of_existing_permissions_invalidate_cached_results(log: Log) -> None:
    log.do(applying(policy("p"), token(1, "p")))
    assert log.invalidated() == {"table:acl"}
    log.do(applying(policy("p", rules='acl = "read"')))
    assert PERMISSIONS_KEY in log.invalidated()


def test_staged_transaction_survives_a_snapshot_and_hides_its_parts(log: Log) -> None:
    log.do(StageReplicated("s", 0, pack_change(*policy("p"))))
    store = loaded(log.store.capture())
    authorizers = TokenAuthorizers(lambda: store, AclSettings(), "dc1")
    entry = encode_entry(applying(policy("q"), staged=1, index=9), cluster_id=CLUSTER)
    assert "p" not in store.tables.policies.rows

    assert store.apply_all([entry])[0] == []
    assert authorizers(Caller()).key_read("a")
    assert "p" not in store.tables.policies.rows
    assert store.apply_all([entry])[0] == [("ok", None)]

    assert authorizers(Caller()).key_read("a")
    assert store.tables.policies.rows.keys() >= {"p", "q"}
    assert not store.tables.replication_staged.rows


def transactions(log: Log, steps: Plan) -> Iterator[None]:
    """Apply a plan, and yield after each transaction."""
    together = [b"".join(chunks(steps.together))]
    for chunk in (*chunks(steps.first), *together, *chunks(steps.last)):
        log.do(ApplyReplicated("s", "f", 2, chunk))
        yield


@pytest.mark.parametrize("seed", range(4))
async def test_token_has_its_old_or_its_new_permissions_throughout_a_large_batch(log: Log, seed: int) -> None:
    tables = log.store.tables
    chance = random.Random(seed)
    names = [f"p{number}" for number in range(6)]

    def state() -> dict[Any, Any]:
        levels = ("read", "write", "deny") if seed else ("read",)
        rows = [policy(name, rules=f'key "{name}" {{ policy = "{chance.choice(levels)}" }}') for name in names]
        rows += [token(number, *chance.sample(names, 2)) for number in chance.sample(range(500), 350)]
        return {("tokens", f"t{number}"): None for number in range(500)} | {row[:2]: row[2] for row in rows}

    def permissions() -> dict[str, object]:
        tokens = TokenAuthorizers(lambda: log.store, AclSettings(), "dc1")
        return {key: tokens.authorizer(tables, row).grants for key, row in tables.tokens.rows.items()}

    list(transactions(log, plan(tables, state())))
    old = permissions()
    seen = [permissions() for _ in transactions(log, plan(tables, state()))]

    assert len(seen) >= 3
    for between in seen:
        assert all(grants in (old.get(key), seen[-1].get(key)) for key, grants in between.items())
        assert between.keys() >= old.keys() & seen[-1].keys()


@pytest.mark.parametrize("is_deleted", [True, False])
def test_transaction_in_parts_leaves_a_tombstone_only_for_a_deleted_destination(log, is_deleted):
    def source(name: str, exists: bool) -> tuple[str, tuple[str, str], IntentionRow | None]:
        return "intentions", (name, "db"), IntentionRow(name, "db", "allow") if exists else None

    log.do(applying(source("a", True), source("b", is_deleted)))
    log.do(StageReplicated("s", 0, pack_change(*source("a", False))))
    log.do(applying(source("b", not is_deleted), staged=1))

    assert log.do(ReapTombstones("intentions", log.store.index + 1)) == is_deleted
    assert ("intention:db" in log.store.tables.watch_keys.rows) != is_deleted


def test_restore_at_a_secondary_has_the_tombstones_of_the_intentions_that_it_keeps(log):
    def allowed(destination: str, exists: bool) -> tuple[str, tuple[str, str], IntentionRow | None]:
        return "intentions", ("web", destination), IntentionRow("web", destination, "allow") if exists else None

    log.do(applying(allowed("deleted", True), allowed("created", True), index=5))
    log.do(applying(allowed("created", False)))
    chunks = dump(log.store)
    log.do(applying(allowed("deleted", False), allowed("created", True)))
    replace(log, chunks)

    assert log.do(ReapTombstones("intentions", log.store.index)) == 1
    assert "intention:created" in log.store.tables.watch_keys.rows
