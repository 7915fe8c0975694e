"""Reasons of errors between nodes of the same and of different versions."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from rostra.agent.cluster.connection.fetch_codec import decode_answer
from rostra.wire.errors import Denied, from_wire
from rostra.wire.reasons import Reason
from rostra.wire.rpc import Served, check_hello, hello_error
from rostra.wire.transport.frames import unpack

REWORDED = Denied("no such token", Reason.UNKNOWN_TOKEN)


def test_reason_is_sent_with_an_error() -> None:
    sent: list[bytes] = []
    connection: Any = SimpleNamespace(send=sent.append)
    served = Served(connection, lambda *_: None, SimpleNamespace())
    served.fail(1, REWORDED)
    served.open_stream(1).fail(REWORDED)
    assert list(map(unpack, sent)) == [(1, "err", "denied", "no such token", "unknown_token")] * 2


def test_refused_hello_has_a_reason_beside_the_pair_that_older_nodes_read() -> None:
    assert unpack(hello_error(REWORDED))["error"] == ("denied", "no such token")
    with pytest.raises(Denied) as raised:
        check_hello(hello_error(REWORDED))
    assert raised.value.reason is Reason.UNKNOWN_TOKEN


@pytest.mark.parametrize("answer", ["ACL not found", {"message": "no such token", "reason": "unknown_token"}])
def test_denied_read_in_a_batch_has_a_reason(answer: object) -> None:
    error = decode_answer(answer)
    assert isinstance(error, Denied)
    assert error.reason is Reason.UNKNOWN_TOKEN


@pytest.mark.parametrize("sent", ["", "of_a_later_version", 7, {}])
def test_text_is_not_matched_if_the_peer_sends_reasons(sent: object) -> None:
    assert from_wire("denied", "ACL not found", sent).reason is Reason.NONE


@pytest.mark.parametrize(
    ("code", "message", "reason"),
    [
        ("denied", "ACL not found: there is no such auth method", Reason.UNKNOWN_TOKEN),
        ("denied", "Permission denied: key 'ACL not found'", Reason.NONE),
        ("denied", "its address is not in serf_lan_allowed_cidrs", Reason.ADDRESS_NOT_ALLOWED),
        ("bad_request", "ACL not found", Reason.NONE),
        ("bad_request", "unknown act 'link.create'", Reason.UNKNOWN_REQUEST),
        ("bad_request", "dc2 does not know the verb 'export': is it of an older version?", Reason.UNKNOWN_AT_SITE),
        ("conflict", "acl.set-policy needs level 4, this cluster is at 3", Reason.LEVEL_TOO_LOW),
        ("no_leader", "dc1 follows dc2, so it is not the primary", Reason.NOT_PRIMARY),
        ("no_leader", "No path to datacenter", Reason.NO_PATH),
        ("no_leader", "No cluster leader", Reason.NONE),
    ],
)
def test_reason_of_an_older_server_comes_from_its_text(code: str, message: str, reason: Reason) -> None:
    assert from_wire(code, message).reason is reason
