"""A client's use of a join token whose cluster CA is older than the one that it trusts."""

import json
from pathlib import Path
from typing import Any

import pytest

from rostra.agent import run
from rostra.agent.cluster.membership import first_join
from rostra.agent.settings.table import Config, Secret
from rostra.runtime.tls.join_token import SECRET_BYTES, JoinToken
from rostra.server.ca.issue import create_cluster_ca
from rostra.wire.errors import NoLeader


def test_only_a_newly_configured_token_of_an_older_ca_is_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    older, _ = create_cluster_ca(1_700_000_000_000)
    newer, _ = create_cluster_ca(1_710_000_000_000)
    (tmp_path / "tls").mkdir()
    (tmp_path / "tls/trust.json").write_text(json.dumps({"format": 1, "anchors_pem": [newer], "enrolment": False}))
    attempts = []

    async def join(config: Config, token: JoinToken, signals: Any) -> bool:
        attempts.append(token.secret[:1])
        if len(attempts) == 1:
            raise NoLeader("no server")
        return True

    monkeypatch.setattr(first_join, "join_unless_stopped", join)
    monkeypatch.setattr(run, "has_certificate", lambda directory: True)

    for secret in (b"a", b"a", b"b", b"b", b"b"):
        token = JoinToken(secret * SECRET_BYTES, older, (("127.0.0.1:1", "ab" * 32),))
        assert run._join(Config(data_dir=str(tmp_path), join_token=Secret(str(token))))

    assert attempts == [b"b", b"b"]  # the failed attempt is repeated, and does not stop the agent
