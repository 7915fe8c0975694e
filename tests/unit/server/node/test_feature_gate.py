"""The feature levels that servers announce decide which commands may enter the Raft log."""

from types import SimpleNamespace
from typing import Any

import pytest

from rostra import __version__
from rostra.runtime.observability import conditions
from rostra.server.node.feature_gate import ClusterLevel
from rostra.server.state.federation.link import SetLink
from rostra.server.state.membership.cluster import Bootstrap, RaiseLevel
from rostra.server.state.store import Store
from rostra.wire.codec import encode_value
from rostra.wire.errors import Conflict
from rostra.wire.feature_level import FIRST_LEVEL, LEVEL, OLDEST_LEVEL, Hold, hold_in, level_in
from rostra.wire.rpc import check_hello, hello
from tests.support.entries import apply, encode_entry


class Server:
    """A leader called s1, and the others' announcements: name -> (version, feature level), or None if it is down."""

    def __init__(self, hold: Hold | None = None, **others: tuple[str, int] | None) -> None:
        self.node_id = "s1"
        self.store = Store()
        self.others = others
        self.raft = SimpleNamespace(members=[SimpleNamespace(id=name, name=name) for name in ("s1", *others)])
        self.level = ClusterLevel(self, hold)
        self.hello: dict[str, object] = {}
        self.apply(Bootstrap("c", (), "dc1", "", ""))

    def apply(self, command: Any) -> None:
        apply(self.store, encode_entry(command, cluster_id="c"))

    def peer(self, server_id: str) -> Any:
        said = self.others.get(server_id)
        return None if said is None else SimpleNamespace(open=True, version=said[0], level=said[1], hello=self.hello)

    async def own_write(self, command: Any, *, hold_s: float) -> None:
        self.level.check(*encode_value(command))
        self.apply(command)


async def test_feature_level_rises_to_the_common_level() -> None:
    server = Server(s2=("0.9", LEVEL + 1))
    await server.level.raise_it()
    assert server.level.in_force == LEVEL


@pytest.mark.parametrize(
    ("s3", "why"),
    [
        (("0.7.0", OLDEST_LEVEL), "s3 runs 0.7.0, which supports feature level 11: upgrade it"),
        (None, "s3 cannot be reached: start it with a supported release, or remove it from the cluster"),
    ],
)
async def test_old_or_unreachable_server_blocks_the_raise_and_is_named(s3: Any, why: str) -> None:
    server = Server(s2=("0.9", LEVEL), s3=s3)
    await server.level.raise_it()
    assert server.level.in_force == OLDEST_LEVEL
    with pytest.raises(Conflict, match=f"^cluster.raise-level needs level 12, this cluster is at 11: {why}$"):
        server.level.check(*encode_value(RaiseLevel(12)))
    shown = server.level.describe()
    assert shown["level"] == OLDEST_LEVEL
    assert shown["wanted"] == LEVEL
    assert {"name": "lock.take-all", "level": 12, "in_force": False, "reason": why} in shown["features"]
    assert all(feature["level"] > OLDEST_LEVEL for feature in shown["features"])


async def test_server_below_the_feature_level_is_refused_with_advice() -> None:
    server = Server()
    assert server.level.refusal("s2", "0.7.0", OLDEST_LEVEL) == ""
    await server.level.raise_it()
    assert server.level.refusal("s2", "0.9", LEVEL) == ""
    assert server.level.refusal("s2", "0.7.0", OLDEST_LEVEL) == (
        f"s2 runs 0.7.0, which supports feature level 11, and this cluster is at {LEVEL}:"
        f" install {__version__} or a newer version"
        " on it"
    )


def test_replicated_feature_waits_for_the_secondaries() -> None:
    server = Server()
    server.apply(RaiseLevel(LEVEL))
    server.apply(SetLink("dc2", {"cluster_id": "other", "primary": "dc1", "level": LEVEL - 1}))
    with pytest.raises(Conflict, match=f"the secondary datacenter dc2 is at {LEVEL - 1}"):
        server.level.check_replicated("a field", LEVEL)
    server.apply(SetLink("dc2", {"level": LEVEL}))
    server.level.check_replicated("a field", LEVEL)


HOLD = Hold(LEVEL - 1, "hold.hcl:1:1")
SETTING = f"max_feature_level = {LEVEL - 1} (hold.hcl:1:1)"


@pytest.mark.parametrize("held", ["s1", "s2"])
async def test_one_held_server_holds_the_cluster_and_refusals_name_its_setting(held: str) -> None:
    server = Server(HOLD if held == "s1" else None, s2=("0.9", LEVEL))
    if held == "s2":
        server.hello = HOLD.hello_fields(FIRST_LEVEL)
    await server.level.raise_it()
    assert server.level.in_force == HOLD.level
    with pytest.raises(Conflict) as refused:
        server.level.check(*encode_value(RaiseLevel(LEVEL)))
    assert refused.value.message.endswith(f": {held} has {SETTING}: remove the setting and restart it")


def test_held_server_looks_older_only_to_releases_without_the_setting() -> None:
    message = check_hello(hello("peer", **Server(HOLD).level.hello_fields()))
    assert message["level"] == HOLD.level
    assert level_in(message) == LEVEL
    assert hold_in(message) == HOLD


def test_hold_is_a_warning_that_names_the_servers_without_it() -> None:
    Server(HOLD, s2=("0.9", LEVEL), s3=("0.3", HOLD.level)).level.report_hold()
    (condition,) = conditions.current()
    assert f"{SETTING}, but not on s2:" in condition.problem
    assert not condition.is_critical


def test_hold_below_the_level_in_force_is_critical_and_refuses_only_new_servers() -> None:
    server = Server(HOLD)
    server.apply(RaiseLevel(LEVEL))
    server.level.report_hold()
    (condition,) = conditions.current()
    assert condition.is_critical
    assert server.level.hello_fields()["level"] == LEVEL
    assert f"s2 has {SETTING}" in server.level.refusal("s2", "0.9", LEVEL, HOLD)
