"""Reasons of errors between nodes."""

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


def test_refused_hello_has_a_reason() -> None:
    assert unpack(hello_error(REWORDED))["error"] == ("denied", "no such token")
    with pytest.raises(Denied) as raised:
        check_hello(hello_error(REWORDED))
    assert raised.value.reason is Reason.UNKNOWN_TOKEN


def test_denied_read_in_a_batch_has_a_reason() -> None:
    error = decode_answer({"message": "no such token", "reason": "unknown_token"})
    assert isinstance(error, Denied)
    assert error.reason is Reason.UNKNOWN_TOKEN


@pytest.mark.parametrize("sent", ["", "of_a_later_version", 7, {}])
def test_reason_never_comes_from_the_text(sent: object) -> None:
    assert from_wire("denied", "ACL not found", sent).reason is Reason.NONE
