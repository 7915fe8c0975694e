"""Test which nodes may start with an expired certificate."""

import time

import pytest

from rostra.agent.cluster.membership.node_settings import secrets
from rostra.agent.config import load
from rostra.agent.startup_checks import check_trust, lapse_message
from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.secret import generate_secret
from rostra.server.ca.issue import create_cluster_ca, sign_node
from rostra.wire.errors import BadRequest

DAY_S = 86_400


def expired_node(directory, days_ago, *flags):
    identity = NodeIdentity.open(directory, "n1", [generate_secret()])
    now_ms = int(time.time() * 1000)
    ca_pem, key_pem = create_cluster_ca(now_ms)
    about = {"node_id": identity.node_id, "name": "n1", "role": "client", "serial": 7, "ttl_s": 60}
    identity.install_certificate(sign_node(ca_pem, key_pem, identity.public_key, now_ms=now_ms, **about), ca_pem)
    expired = sign_node(ca_pem, key_pem, identity.public_key, now_ms=now_ms - days_ago * DAY_S * 1000, **about)
    (directory / "tls" / "issued.pem").write_text(expired)
    return load([f"-data-dir={directory}", "-node=n1", "-bind=192.0.2.1", *flags])


def test_client_starts_with_a_recently_expired_certificate(tmp_path):
    config = expired_node(tmp_path, 29)
    check_trust(config)
    assert NodeIdentity.open(tmp_path, "n1", secrets(config)).is_enrolled


@pytest.mark.parametrize(("flags", "step"), [((), "create -node=n1"), (("-server",), "create -role=server -node=n1")])
def test_lapsed_node_without_a_raft_log_is_told_to_rejoin(tmp_path, flags, step):
    config = expired_node(tmp_path, 31, *flags)
    with pytest.raises(BadRequest, match=rf"expired at \d{{4}}-.*{step}"):
        check_trust(config)


def test_lapsed_client_starts_with_the_cluster_secret(tmp_path):
    check_trust(expired_node(tmp_path, 31, f"-encrypt={generate_secret()}"))


def test_lapsed_server_needs_no_join_token_or_secret(tmp_path):
    config = expired_node(tmp_path, 31, "-server")
    (tmp_path / "server" / "raft").mkdir(parents=True)
    assert not lapse_message(config)
    assert NodeIdentity.open(tmp_path, "n1", secrets(config)).is_enrolled
