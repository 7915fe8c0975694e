"""An unknown server is accepted only if it proves that it is a server of this cluster."""

from typing import Any

import pytest

from rostra.server.members.bootstrap_file import Membership, ServerInfo
from rostra.server.members.introduction import introduce, introduced
from rostra.wire.errors import BadRequest

KEY = "the key of the CA"
CLUSTER = "c1"
LIST = Membership(CLUSTER, "dc1", tuple(ServerInfo(n, n, n, 8300, f"key-{n}", "dc1") for n in ("b", "c", "d")))


def heard(said: Any, key_hash: str = "key-d", *, me: str = "key-b", ca_key_pem: str = KEY, **more: str) -> Any:
    return introduced(said, key_hash, me=me, cluster_id=more.get("cluster_id", CLUSTER), ca_key_pem=ca_key_pem)


def test_valid_introduction_is_accepted() -> None:
    assert heard(introduce(LIST, "key-d", KEY)) == LIST


def test_proof_is_bound_to_key_cluster_and_ca() -> None:
    said = introduce(LIST, "key-d", KEY)
    assert heard(said, "key-c") is None
    assert heard(said, cluster_id="c2") is None
    assert heard(introduce(LIST, "key-d", "a guess")) is None
    for proof in (None, 7, "", b"x", "é", "0" * 64):
        assert heard({**said, "proof": proof}) is None
    assert heard({"membership": said["membership"]}) is None


def test_membership_must_list_sender_and_receiver() -> None:
    assert heard(introduce(LIST, "key-d", KEY), me="key-a") is None
    assert heard(introduce(LIST, "key-x", KEY), "key-x") is None


def test_malformed_membership_is_refused() -> None:
    with pytest.raises(BadRequest):
        heard({**introduce(LIST, "key-d", KEY), "membership": 7})
