"""The grammar of command lines, as Go's flag package has it: all of Consul's users write their units for it."""

import pytest

from rostra.runtime.parsing.flags import take_flags

KNOWN = {"dev": True, "node": False}


def taken(*argv: str) -> tuple[list[tuple[str, str | None]], list[str]]:
    words = list(argv)
    return list(take_flags(words, KNOWN.get)), words


@pytest.mark.parametrize("argv", [["-node=a"], ["--node=a"], ["-node", "a"], ["--node", "a"]], ids=" ".join)
def test_a_text_follows_its_flag_in_either_form(argv: list[str]) -> None:
    assert taken(*argv, "-dev") == ([("node", "a"), ("dev", "true")], [])


def test_a_switch_takes_no_word_after_it() -> None:
    assert taken("-dev", "false") == ([("dev", "true")], ["false"])
    assert taken("-dev=false") == ([("dev", "false")], [])


def test_a_text_may_look_like_a_flag_or_be_empty() -> None:
    assert taken("-node", "-dev") == ([("node", "-dev")], [])
    assert taken("-node=") == ([("node", "")], [])
    assert taken("-node=a=b") == ([("node", "a=b")], [])


def test_flags_end_at_the_first_argument_and_behind_two_dashes() -> None:
    assert taken("-dev", "a", "-node") == ([("dev", "true")], ["a", "-node"])
    assert taken("-dev", "-", "-node") == ([("dev", "true")], ["-", "-node"])
    assert taken("-dev", "--", "-node") == ([("dev", "true")], ["-node"])


def test_a_text_that_is_missing_is_none() -> None:
    assert taken("-node") == ([("node", None)], [])


def test_an_unknown_flag_takes_the_word_after_it_but_no_flag() -> None:
    assert taken("-nodo", "a", "-dev") == ([("nodo", "a"), ("dev", "true")], [])
    assert taken("-nodo", "-dev") == ([("nodo", None), ("dev", "true")], [])
