"""The reader of users' files and secrets."""

import json
import os
import sys
from itertools import repeat

import pytest

from rostra.runtime.parsing import hcl, inputs
from rostra.runtime.parsing.inputs import InputError
from rostra.runtime.parsing.pem import read_pem
from rostra.server.node.policies import grants_in
from rostra.wire.values.durations import parse_duration
from tests.support.saved_files import SAVED_AS, stdin_of

TEXT = 'name = "Köln \U0001f600"\n\nport = 1\n'


@pytest.fixture
def file(tmp_path):
    def write(data):
        (tmp_path / "f").write_bytes(data)
        return str(tmp_path / "f")

    return write


def error_of(read, *arguments):
    with pytest.raises(InputError) as raised:
        read(*arguments)
    return str(raised.value)


@pytest.mark.parametrize("form", SAVED_AS)
def test_every_encoding_and_line_end_reads_like_clean_utf8(file, form):
    name = file(SAVED_AS[form](TEXT))
    assert inputs.read_text(name, len(TEXT)) == TEXT
    assert list(inputs.read_lines(name)) == TEXT.splitlines()
    assert inputs.read_bytes(name, 1000) == SAVED_AS[form](TEXT)


@pytest.mark.parametrize("form", SAVED_AS)
def test_text_that_arrives_byte_by_byte_is_decoded_the_same(monkeypatch, form):
    monkeypatch.setattr(sys, "stdin", stdin_of(bytes([byte]) for byte in SAVED_AS[form](TEXT)))
    assert inputs.read_text("-") == TEXT


@pytest.mark.parametrize(
    ("data", "message"),
    [
        ("a\nKöln".encode("cp1252"), ":2: not UTF-8 text: it has the byte 0xf6; save it as UTF-8"),
        (b"a\n" * 50_000 + b"\xc3", ":50001: not UTF-8 text: it has the byte 0xc3; save it as UTF-8"),
        ("ab".encode("utf-16")[:-1], ":1: not UTF-8 text, and not valid UTF-16 or UTF-32 either; save it as UTF-8"),
        (b"ELF\0\0", ":1: it is not text: it has a NUL byte"),
    ],
    ids=["cp1252", "late", "truncated", "binary"],
)
def test_invalid_text_is_refused_with_its_file_and_line(file, data, message):
    name = file(data)
    assert error_of(inputs.read_text, name) == name + message


def test_missing_files_and_directories_are_named(tmp_path):
    assert error_of(inputs.read_text, str(tmp_path)) == f"{tmp_path}: Is a directory"
    assert error_of(read_pem, f"{tmp_path}/no") == f"{tmp_path}/no: No such file or directory"


@pytest.mark.parametrize(
    ("read", "message"),
    [
        (lambda: inputs.read_bytes("-", 10), "stdin: it has more than 10 bytes"),
        (lambda: inputs.read_text("-", 10), "stdin: it has more than 10 characters"),
        (lambda: list(inputs.read_lines("-", 10)), "stdin:1: the line has more than 10 characters"),
        (lambda: inputs.read_secret("-"), "stdin:1: the line has more than 65536 characters"),
        (lambda: read_pem("-"), "stdin: it has more than 4194304 bytes"),
    ],
)
def test_endless_input_stops_at_the_limit(monkeypatch, read, message):
    monkeypatch.setattr(sys, "stdin", stdin_of(repeat(b"y" * 4096)))
    assert error_of(read) == message


def test_a_secret_on_stdin_is_taken_as_soon_as_its_line_ends(monkeypatch):
    ours, theirs = os.pipe()
    with open(ours) as stdin, open(theirs, "wb", buffering=0) as terminal:
        monkeypatch.setattr(sys, "stdin", stdin)
        terminal.write(b" s3cret\n")
        assert inputs.read_secret("-") == "s3cret"


@pytest.mark.parametrize("text", ["s3cret\nother", "s3c\x1bret", "s3cret\u200b", "s3cret\udcff", "s3cret" * 20_000])
def test_an_invalid_secret_is_refused_without_being_repeated(text):
    message = error_of(inputs.clean_secret, text, "-token")
    assert message.startswith("-token: ")
    assert "s3c" not in message


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        ("9" * 9000, "a number has 9000 characters; the limit is 100"),
        ("1e999", "the number '1e999' is too large"),
        ('"\\ud800"', hcl.LONE_SURROGATE),
        ('"\\uDC00\\ud800"', hcl.LONE_SURROGATE),
    ],
    ids=["long", "infinite", "surrogate", "reversed"],
)
def test_json_and_hcl_refuse_the_same_values_in_the_same_words(value, reason):
    assert error_of(inputs.parse_json, f'{{"a": {value}}}', "f") == f"f: {reason}"
    for text in (f'{{"a": {value}}}', f"a = {value}"):
        with pytest.raises(hcl.SyntaxProblem) as raised:
            hcl.parse_hcl(text, "f")
        assert raised.value.message == reason


@pytest.mark.parametrize("word", ["NaN", "Infinity", "-Infinity"])
def test_json_has_only_finite_numbers(word):
    assert error_of(inputs.parse_json, f"[{word}]", "f") == f"f: {word} is not a number that JSON allows"


def test_deep_nesting_is_refused():
    assert inputs.parse_json("[" * 100 + "]" * 100)
    for text in ("[" * 101 + "]" * 101, "[" * 1_000_000):
        assert error_of(inputs.parse_json, text, "f") == "f: nested more than 100 levels deep"
    with pytest.raises(hcl.SyntaxProblem, match="nested more than 100 levels deep"):
        hcl.parse_hcl("a = " + "[" * 9000, "f")


def test_invalid_byte_in_a_late_line_is_reported_with_its_line(file):
    name = file(b"a\n" * 50_000 + b"\xf6\n")
    assert error_of(lambda: list(inputs.read_lines(name))).startswith(f"{name}:50001: not UTF-8 text")


def test_the_limits_of_json_do_not_apply_inside_strings():
    value = ["NaN", "[" * 200, "9" * 200, "\\ud800", '"', "\U0001f600", 2**64 - 1, -1.5e300]
    assert inputs.parse_json(json.dumps(value)) == value


def test_stored_rules_keep_their_denies_although_new_ones_would_be_refused():
    deny = 'key "a" { policy = "deny" }'
    assert grants_in(deny)
    assert grants_in(f'{deny} x = 1e999 y = {"9" * 200} z = "\\ud800"') == grants_in(deny)


def test_comments_of_a_pem_file_may_be_in_any_encoding(file):
    assert read_pem(file("Köln\r\n-----BEGIN X-----\r\n".encode("cp1252"))) == "Kln\n-----BEGIN X-----\n"


def test_a_duration_of_thousands_of_digits_is_an_invalid_duration():
    assert parse_duration("0" * 5000 + "1s") == 10**9
    with pytest.raises(ValueError, match="invalid duration"):
        parse_duration("9" * 5000 + "ns")
