"""The wire form of a request's caller."""

from typing import Any

import pytest

from rostra.wire.caller import ANONYMOUS, Caller, read_caller
from rostra.wire.errors import BadRequest
from rostra.wire.transport.frames import pack, unpack


@pytest.mark.parametrize(
    "caller", [ANONYMOUS, Caller("a"), Caller("", "t"), Caller("a", "t"), Caller("a", address="10.0.0.9")]
)
def test_a_caller_crosses_the_wire_unchanged(caller: Caller) -> None:
    assert read_caller(unpack(pack(caller.packed()))) == caller


@pytest.mark.parametrize("value", [None, "", {}, {"token": ""}])
def test_empty_caller_is_anonymous(value: Any) -> None:
    assert read_caller(value) == ANONYMOUS


def test_plain_string_is_a_token() -> None:
    assert read_caller("secret") == Caller("secret")


def test_unknown_keys_are_ignored() -> None:
    assert read_caller({"token": "a", "datacenter": "dc2", "deadline": 17}) == Caller("a")


@pytest.mark.parametrize(
    "value",
    [
        1,
        b"secret",
        ("token", "a"),
        {"token": 1},
        {"token": "x" * 256},
        {"trace": "x" * 129},
        {"address": "a\nb"},
        {"address": "x" * 65},
        {"trace": None},
        {str(n): n for n in range(33)},
    ],
)
def test_invalid_caller_is_refused(value: Any) -> None:
    with pytest.raises(BadRequest):
        read_caller(value)


def test_repr_hides_the_token() -> None:
    assert "secret" not in f"{Caller('secret')!r} {Caller('secret')}"
