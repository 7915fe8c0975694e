"""Filter expressions. What they mean was asked of Consul 1.8.7; test_against_consul.py asks it again."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rostra.runtime.parsing.filter import (
    DEPTH_MAX,
    EXPRESSION_CHARS_MAX,
    ByName,
    Each,
    Fields,
    Kind,
    compiled,
)
from rostra.wire.errors import BadRequest

FIELDS = Fields(
    Name=Kind.TEXT,
    Kind=Kind.TEXT,
    Port=Kind.WHOLE,
    Native=Kind.SWITCH,
    Tags=Kind.TEXTS,
    Meta=ByName(Kind.TEXT),
    Addresses=ByName(Fields(Port=Kind.WHOLE)),
    Checks=Each(Fields(Status=Kind.TEXT)),
)
ROWS: dict[str, dict[str, Any]] = {
    "web": {"Name": "web", "Port": 80, "Tags": ["a", "b"], "Meta": {"v": "1", "e": ""},
            "Addresses": {"lan": {"Port": 8}}, "Checks": [{"Status": "passing"}]},
    "db": {"Name": "db", "Port": 81, "Native": True, "Tags": ["b"], "Meta": {"v": "2"},
           "Checks": [{"Status": "passing"}, {"Status": "warning"}]},
    "bare": {"Name": "bare", "Port": 0, "Tags": None, "Meta": None},
}  # fmt: skip


def meant(expression: str) -> str:
    test = compiled(expression, FIELDS)
    return " ".join(name for name, row in ROWS.items() if test(row))


@pytest.mark.parametrize(
    ("expression", "names"),
    [
        ("Name == web", "web"),
        ('Name=="web"', "web"),
        ("Name != web", "db bare"),
        ("Name == `web`", "web"),
        ('Name == "w\\u0065b"', "web"),
        ("Name contains b", "web db bare"),
        ("eb in Name", "web"),
        ("Name matches `^.b$`", "db"),
        ("Name not matches `b$`", "bare"),
        ('Name matches "(?i)WEB"', "web"),
        ('Kind == ""', "web db bare"),
        ("Port == 80", "web"),
        ('Port == "0x50"', "web"),
        ("Port != 80", "db bare"),
        ("Native == true", "db"),
        ("Native != T", "web bare"),
        ("Tags contains a", "web"),
        ("a not in Tags", "db bare"),
        ("Tags is empty", "bare"),
        ("Tags is  not  empty", "web db"),
        ("Meta.v == 1", "web"),
        ('Meta["v"] == 1', "web"),
        ('Meta.e == ""', "web"),
        ("Meta.v != 1", "db bare"),
        ("e in Meta", "web"),
        ("Meta is empty", "bare"),
        ("Meta.missing matches `.*`", ""),
        ("Addresses.lan.Port == 8", "web"),
        ("Addresses.lan.Port != 8", "db bare"),
        ("Checks.Status == passing", "web db"),
        ("Checks.Status != passing", "db"),
        ("not Checks.Status == passing", "bare"),
        ("Checks is empty", "bare"),
        ("Name == web and Port == 80 or Port == 81", "web db"),
        ("Port == 81 or Name == web and Port == 99", "db"),
        ("(Port == 81 or Name == web) and not Port == 81", "web"),
        ("not not Name == web", "web"),
        ("not Name == web and Port == 81", "db"),
        ("((( Name == web )))", "web"),
        ("Name == and", ""),
        ('"/Port" == 80', "web"),
        ('"/Addresses/lan/Port" == 8 and a in "/Tags"', "web"),
        ('Name == "/Name"', ""),
        ("Tags.0 == b", "db"),
        ('"/Checks/1/Status" != warning', "web bare"),
        ('any Tags as t { t == "a" }', "web"),
        ("all Tags as t {t == b}", "db bare"),
        ("any Tags as i, t { t == b and i == 1}", "web"),
        ("any Meta as k { k == e }", "web"),
        ("any Meta as _, v { v == 2 } or Port == 0", "db bare"),
        ("any Addresses as k, a { a.Port == 8 }", "web"),
        ("not all Checks as c { c.Status == passing }", "db"),
        ('any "/Checks" as c { any Tags as t { t == b and c.Status == warning and Port == 81 } }', "db"),
        ("any in Tags or all not in Tags", "web db bare"),
        ("Name == any or Name == all", ""),
        ("Name == not or Name == or", ""),
    ],
)  # fmt: skip
def test_an_expression_means_these_rows(expression: str, names: str) -> None:
    assert meant(expression) == names


@pytest.mark.parametrize(
    ("expression", "why"),
    [
        ("Nme == web", 'Selector "Nme" is not valid: did you mean Name?'),
        ("name == web", 'Selector "name" is not valid: did you mean Name?'),
        ("Addresses.lan.Prt == 1", 'Selector "Addresses.lan.Prt" is not valid: did you mean Addresses.lan.Port?'),
        ("any Name as n { n == a }", "Name is not a list or a map"),
        ("any Tgs as t { t == a }", 'Selector "Tgs" is not valid: did you mean Tags?'),
        ("any Tags as t { u == a }", 'Selector "u" is not valid'),
        ("any Tags as t, t { t == a }", "cannot name both"),
        ("any Tags as t { t == a } and t == a", 'Selector "t" is not valid'),
        ('"/Prt" == 1', 'Selector "Prt" is not valid'),
        ("Name.x == 1", 'Selector "Name.x" is not valid'),
        ("Port == ab", 'Failed to coerce value "ab" for selector "Port": strconv.ParseInt: parsing "ab": invalid'),
        ("Native == 2", 'Failed to coerce value "2" for selector "Native": strconv.ParseBool: parsing "2": invalid'),
        ("Port is empty", 'Invalid match operator "Is Empty" for selector "Port"'),
        ("Name is not empty", 'Invalid match operator "Is Not Empty" for selector "Name"'),
        ("Tags == a", 'Invalid match operator "Equal" for selector "Tags"'),
        ("Meta not matches a", 'Invalid match operator "Not Matches" for selector "Meta"'),
        ("Checks contains a", 'Invalid match operator "In" for selector "Checks"'),
        ("Name matches `(`", 'Failed to compile regular expression "(": error parsing regexp: missing )'),
        ("Name ==", "1:8 (7): no match found at the end, expected: a name, a number, a text"),
        ("Name = web", "1:6 (5): no match found at '= web', expected: "),
        ("Name == web and", "1:16 (15): no match found at the end, expected: "),
        ("Name == web\n and Port = 1", "2:11 (22): no match found at '= 1', expected: "),
        (" ", "1:2 (1): no match found at the end"),
        ("Port == 10.0.0.1", "no match found at '10.0.0.1'"),
        ('"web" == Name', "'web' is a value, but a selector is expected on this side"),
        ('Name == "\\x"', "has an invalid escape sequence"),
        ("not " * (DEPTH_MAX + 1) + "Port == 1", "nested deeper than"),
        ("(" * 1000 + "Port == 1" + ")" * 1000, "nested deeper than"),
        ("Name == " + "a" * EXPRESSION_CHARS_MAX, "longer than"),
    ],
)  # fmt: skip
def test_invalid_filter_is_refused_with_position_and_reason(expression: str, why: str) -> None:
    with pytest.raises(BadRequest) as refused:
        compiled(expression, FIELDS)
    assert why in refused.value.message
    assert "\n" not in refused.value.message


def test_nested_loops_are_limited_in_time() -> None:
    test = compiled("all Tags as t {" * 30 + "Port == 80" + "}" * 30, FIELDS)
    with pytest.raises(BadRequest, match="takes too long"):
        test(ROWS["web"])


@pytest.mark.parametrize("expression", ["all Tags as t { t == a }", "not any Tags as t { t == x }"])
def test_loop_over_an_unknown_field_never_matches(expression: str) -> None:
    assert not compiled(expression, FIELDS, frozenset({("Tags",)}))(ROWS["bare"])


_WORDS = """any all as { } , _ .0 "/Tags"
    Name Port Tags Meta Checks .v .Status == != in not is empty matches contains and or ( ) a 80
    "b" `(` ' [ ] \\ -"""


@given(st.lists(st.sampled_from(_WORDS.split()), max_size=12).map(" ".join) | st.text(max_size=30))
def test_random_input_compiles_or_is_refused(expression: str) -> None:
    try:
        test = compiled(expression, FIELDS)
    except BadRequest:
        return
    assert all(test(row) in (True, False) for row in ROWS.values())


def test_an_object_that_was_made_for_a_pattern_is_given_up_soon() -> None:
    slow = '"(a|aa|aaa|a?b){1,40}x"'
    expression = " and ".join(f"Checks.Status not matches {slow}" for _ in range(20))
    row = {"Checks": [{"Status": "a" * 1500}] * 2000}
    with pytest.raises(BadRequest, match="takes too long"):
        compiled(expression, FIELDS)(row)


@pytest.mark.parametrize(
    ("expression", "matches"),
    [
        ("Meta.lost == a", False),
        ("Meta.lost != a", False),
        ("not Meta.lost == a", False),
        ("not (not Meta.lost != a)", False),
        ("lost not in Meta", False),
        ("Meta is empty", False),
        ("Meta.absent != a", True),
        ("Meta.lost == a or Name == web", True),
        ("Meta.lost != a and Name == web", False),
        ("not (Meta.lost == a and Name == db)", True),
        ("not (Meta.lost == a or Name == db)", False),
    ],
)
def test_expression_matches_only_if_an_unknown_field_cannot_change_the_result(expression, matches):
    assert compiled(expression, FIELDS, frozenset({("Meta", "lost")}))({"Name": "web"}) is matches
