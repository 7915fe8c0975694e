"""Compiles `?filter=` expressions, which select API objects in Consul's filter language.

    Service.Port == 80 and ("v2" in Service.Tags or not Node.Meta.rack is empty)
    "/Service/Port" == 80 and all Checks as check { check.Status == passing }

`compiled` turns an expression into a predicate, and `Fields` describes what it may select. Expressions are untrusted,
so length and depth are limited, and regular expressions take linear time (RE2). The language is that of
https://developer.hashicorp.com/consul/api-docs/features/filtering; docs/reference/differences.md has the differences.
"""

import difflib
import functools
import time
from collections.abc import Callable, Container, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, NamedTuple

from rostra.runtime.caches.sized_cache import sized_cache
from rostra.runtime.parsing.flags import BOOLEANS
from rostra.wire.errors import BadRequest
from rostra.wire.values.pattern import pattern

if TYPE_CHECKING:
    import lark

#: Parsing an expression of this length takes 4 ms.
EXPRESSION_CHARS_MAX = 2048
#: The memory of a compiled expression, for each character of its text.
BYTES_PER_CHAR = 100
#: Maximum nesting of parentheses and `not`.
DEPTH_MAX = 32
#: Time limit per object. An instance may have a thousand checks, with outputs crafted to be slow to match.
OBJECT_S = 0.03

Test = Callable[[Any], bool]
#: Fields, each as the names that lead to it: `("Meta", "rack")`.
Paths = frozenset[tuple[str, ...]]


class Kind(Enum):
    """The type of a field's value."""

    TEXT = auto()
    WHOLE = auto()
    SWITCH = auto()
    TEXTS = auto()


class Fields:
    """The fields of an object that a filter may select, by their names in the API.

    Each field is described by a `Kind` (a plain value), `Fields` (a nested object), `Each` (a list of objects) or
    `ByName` (a map).
    """

    def __init__(self, **fields: Kind | Fields | Each | ByName) -> None:
        self.of = fields

    def __or__(self, other: Fields) -> Fields:
        return Fields(**(self.of | other.of))


@dataclass(frozen=True, eq=False)
class Each:
    """A field that holds a list of objects. A comparison matches if it matches any object in the list."""

    fields: Fields


@dataclass(frozen=True, eq=False)
class ByName:
    """A map with arbitrary keys."""

    value: Kind | Fields


@sized_cache(8 << 20, bytes_per_char=BYTES_PER_CHAR)
def compiled(expression: str, fields: Fields, unknown: Paths = frozenset()) -> Test:
    """Compile a filter expression into a predicate on objects. The objects may omit empty fields. Raises BadRequest.

    A comparison of a field that is listed in `unknown` is neither true nor false, like SQL's NULL. An object then
    matches only if the expression would be true for either result of that comparison.
    """
    tests = tuple(test for _, test in conditions(expression, fields, unknown))
    return tests[0] if len(tests) == 1 else lambda row: all(test(row) for test in tests)


class _Clock:
    """The time limit for filtering one object. It counts only this thread's CPU time, so other load cannot
    exhaust it.
    """

    until = 0.0

    def starts_with(self, first: Test) -> Test:
        def test(row: object) -> bool:
            self.until = time.thread_time() + OBJECT_S
            return first(row)

        return test

    def check(self) -> None:
        """Raise BadRequest if the time limit is exceeded."""
        if time.thread_time() > self.until:
            raise BadRequest(
                "the filter takes too long: use regular expressions with fewer repetitions, or fewer nested loops"
            )


def conditions(expression: str, fields: Fields, unknown: Paths = frozenset()) -> list[tuple[str, Test]]:
    """Split an expression at its top-level `and`s, into the text and predicate of each part. Raises BadRequest.

    For each object, call the first predicate before the others, because it starts the object's time limit.
    """
    if len(expression) > EXPRESSION_CHARS_MAX:
        raise BadRequest(f"the expression is longer than {EXPRESSION_CHARS_MAX} characters")
    import lark

    try:
        tree: Any = _parser().parse(expression)
    except lark.UnexpectedInput as e:
        raise BadRequest(_syntax_error(e, expression)) from None
    parts, depth = (tree.children, 1) if tree.data == "both" else ([tree], 0)
    clock = _Clock()
    tests = [_test(part, fields, depth, clock, unknown) for part in parts]
    tests[0] = clock.starts_with(tests[0])
    return [
        (expression[part.meta.start_pos : part.meta.end_pos], test) for part, test in zip(parts, tests, strict=True)
    ]


# -- the language ------------------------------------------------------------------------------------------------------

_GRAMMAR = r"""
    ?start: either
    ?either: both ("or" both)*
    ?both: inverted ("and" inverted)*
    ?inverted: "not" inverted -> no | "(" either ")" -> group | match | loop
    loop: QUANTIFIER operand "as" variable ("," variable)? "{" either "}"
    ?variable: NAME | BLANK
    match: operand "==" operand          -> equal
         | operand "!=" operand          -> not_equal
         | operand "contains" operand    -> contains
         | operand "not" "contains" operand -> not_contains
         | operand "in" operand          -> is_in
         | operand "not" "in" operand    -> not_in
         | operand "matches" operand     -> matches
         | operand "not" "matches" operand -> not_matches
         | operand "is" "empty"          -> is_empty
         | operand "is" "not" "empty"    -> is_not_empty
    ?operand: NAME part* -> selector | TEXT | RAW | NUMBER
    ?part: "." (NAME | INDEX) | "[" (TEXT | RAW) "]"
    // No keywords: in `any in Tags`, the first word is a value.
    QUANTIFIER.2: /(any|all)(?=\s+(?!(in|not)\s)[a-zA-Z"])/
    BLANK: "_"
    INDEX: /[0-9]+/
    NAME: /[a-zA-Z][a-zA-Z0-9_\/]*/
    TEXT: /"(\\.|[^"\\\n])*"/
    RAW: /`[^`]*`/
    NUMBER: /-?(0|[1-9][0-9]*)(\.[0-9]+)?(?=[\s)}]|$)/
    %ignore /[ \t\r\n]+/
"""


@functools.cache
def _parser() -> lark.Lark:
    """Build the parser on first use, because importing lark would take longer than the rest of a typical
    agent's start.
    """
    import lark

    return lark.Lark(_GRAMMAR, parser="lalr", maybe_placeholders=False, propagate_positions=True)


_SHOWN_AS = {"TEXT": "a text", "RAW": "a text", "NUMBER": "a number", "NAME": "a name", "$END": "the end"}
_SHOWN_AS |= {"QUANTIFIER": '"any", "all"', "INDEX": "a number"}


def _syntax_error(error: lark.UnexpectedInput, expression: str) -> str:
    import lark

    if isinstance(error, lark.UnexpectedCharacters):
        names = error.allowed or set()
        at = error.pos_in_stream
    else:
        names = error.accepts or error.expected if isinstance(error, lark.UnexpectedToken) else set()
        at = getattr(error, "pos_in_stream", None)
    at = len(expression) if at is None or at < 0 or getattr(error, "token", None) in ("", "$END") else at
    line = expression.count("\n", 0, at) + 1
    column = at - expression.rfind("\n", 0, at)
    terminals = {terminal.name: terminal for terminal in _parser().terminals}
    expected = sorted(
        {_SHOWN_AS.get(n) or f'"{terminals[n].pattern.value}"' for n in names if n in terminals or n in _SHOWN_AS}
    )
    found = f"{expression[at : at + 16]!r}" if at < len(expression) else "the end"
    return f"{line}:{column} ({at}): no match found at {found}, expected: {', '.join(expected) or 'something else'}"


# -- from the tree to a test -------------------------------------------------------------------------------------------


class _Match(NamedTuple):
    operator: str  # as errors call it, without "Not"
    is_inverted: bool
    selector_first: bool


_MATCHES = {
    "equal": _Match("Equal", False, True),
    "not_equal": _Match("Equal", True, True),
    "contains": _Match("In", False, True),
    "not_contains": _Match("In", True, True),
    "is_in": _Match("In", False, False),
    "not_in": _Match("In", True, False),
    "matches": _Match("Matches", False, True),
    "not_matches": _Match("Matches", True, True),
    "is_empty": _Match("Is Empty", False, True),
    "is_not_empty": _Match("Is Empty", True, True),
}


def _test(tree: Any, fields: Fields, depth: int, clock: _Clock, unknown: Paths, is_negated: bool = False) -> Test:
    if depth > DEPTH_MAX:
        raise BadRequest(f"the expression is nested deeper than {DEPTH_MAX}")
    if tree.data in _MATCHES:
        path, comparison = _match(_MATCHES[tree.data], tree.children, fields, clock)
        if any(one[: len(path)] == path for one in unknown):
            return lambda row: is_negated  # false after the `not`s around it
        return comparison
    if tree.data == "loop":
        return _loop(tree, fields, depth, clock, unknown, is_negated)
    is_negated ^= tree.data == "no"
    tests = tuple(_test(child, fields, depth + 1, clock, unknown, is_negated) for child in tree.children)
    if tree.data == "either":
        return lambda row: any(test(row) for test in tests)
    if tree.data == "both":
        return lambda row: all(test(row) for test in tests)
    (one,) = tests
    return one if tree.data == "group" else lambda row: not one(row)


def _loop(tree: Any, fields: Fields, depth: int, clock: _Clock, unknown: Paths, is_negated: bool) -> Test:
    """Compile an `any` or `all` expression, `any SELECTOR as KEY, VALUE { … }`, into a predicate.

    If only one variable is named, it is bound to the keys of a map, or to the items of a list. The body also sees the
    fields of the whole object.
    """
    quantifier, selector, *variables, body = tree.children
    path = tuple(_names(selector))
    collection, place = _collection(path, fields)
    is_map = isinstance(place, ByName)
    names = [str(name) for name in variables]
    if len(names) == 1:
        names = [names[0], "_"] if is_map else ["_", names[0]]
    key, value = names
    if key == value != "_":
        raise BadRequest(f'"{key}" cannot name both the index and the value')
    bound = {
        key: Kind.TEXT if is_map else Kind.WHOLE,
        value: place.value if isinstance(place, ByName) else _item_of(place),
    }
    scope = Fields()
    scope.of = fields.of | {name: kind for name, kind in bound.items() if name != "_"}
    inner = _test(body, scope, depth + 1, clock, unknown, is_negated)
    if any(one[: len(path)] == path for one in unknown):
        return lambda row: is_negated

    def results(row: Mapping[str, object]) -> Iterator[bool]:
        items = collection(row) or {}
        for at, item in items.items() if is_map else enumerate(items):
            clock.check()
            yield inner({**row, key: at, value: item})

    combine = any if quantifier == "any" else all
    return lambda row: combine(results(row))


def _collection(
    path: tuple[str, ...], fields: Fields
) -> tuple[Callable[[Mapping[str, object]], Any], Kind | Each | ByName]:
    """Return a function that finds the list or map at `path` in an object, and the description of that field."""
    place: Kind | Fields | Each | ByName = fields
    for at, name in enumerate(path):
        if isinstance(place, ByName):
            place = place.value
        elif isinstance(place, Fields) and name in place.of:
            place = place.of[name]
        else:
            raise _invalid_selector(path, at, place)
    if not (isinstance(place, Each | ByName) or place is Kind.TEXTS):
        raise BadRequest(f"{'.'.join(path)} is not a list or a map")
    return lambda row: functools.reduce(lambda holder, name: holder.get(name) if holder else None, path, row), place


def _item_of(place: object) -> Kind | Fields:
    return place.fields if isinstance(place, Each) else Kind.TEXT


def _match(
    match: _Match, operands: list[lark.Token | lark.ParseTree], fields: Fields, clock: _Clock
) -> tuple[tuple[str, ...], Test]:
    """Compile one comparison. Return the path of the compared field, and the predicate."""
    selector = operands[0]
    value = operands[-1]
    if not match.selector_first:
        selector, value = value, selector
    path = tuple(_names(selector))
    wanted = "" if match.operator == "Is Empty" else _text(value)
    leaf = _Leaf(match, ".".join(path), wanted, clock)
    return path, _reach(path, fields, leaf)


def _names(operand: lark.Token | lark.ParseTree) -> Iterator[str]:
    """Yield the steps of a selector: `Service.Port`, or the JSON pointer `"/Service/Port"` (RFC 6901)."""
    if not isinstance(operand, str):  # a selector: tokens are strings
        yield from map(_text, operand.children)
    elif operand.type == "TEXT" and (pointer := _text(operand)).startswith("/"):
        yield from (step.replace("~1", "/").replace("~0", "~") for step in pointer[1:].split("/"))
    else:
        raise BadRequest(f"{_text(operand)!r} is a value, but a selector is expected on this side")


def _text(operand: lark.Token | lark.ParseTree) -> str:
    """Return the value of an operand. A bare name counts as a string."""
    if not isinstance(operand, str):  # a selector: tokens are strings
        return ".".join(_names(operand))
    if operand.type == "RAW":
        return str(operand[1:-1])
    if operand.type != "TEXT":
        return str(operand)
    if "\\" not in operand:
        return str(operand[1:-1])
    from rostra.runtime import fast_json

    try:
        return str(fast_json.loads(operand.replace("\t", "\\t")))
    except fast_json.JSONDecodeError:
        raise BadRequest(f"{operand} has an invalid escape sequence") from None


@dataclass(frozen=True)
class _Leaf:
    """One comparison of the field that `selector` names."""

    match: _Match
    selector: str
    wanted: str
    clock: _Clock

    def test(self, kind: Kind | ByName | Each | Fields) -> Test:
        """Return the predicate for a field of this kind. Raises BadRequest if the operator does not apply to it."""
        operator = self.match.operator
        wanted = self.wanted
        allowed = _OPERATORS.get(kind if isinstance(kind, Kind) else type(kind), ())
        if operator not in allowed:
            name = operator if not self.match.is_inverted else _INVERTED.get(operator, f"Not {operator}")
            raise BadRequest(f'Invalid match operator "{name}" for selector "{self.selector}"')
        found: Test
        if operator == "Is Empty":
            found = _is_empty
        elif operator == "In":
            found = functools.partial(_has, wanted)
        elif operator == "Matches":
            found = self._pattern()
        else:
            found = functools.partial(_equals, self._value(kind))
        return (lambda value: not found(value)) if self.match.is_inverted else found

    def _value(self, kind: object) -> str | int | bool:
        if kind is Kind.TEXT:
            return self.wanted
        try:
            if kind is Kind.SWITCH:
                return BOOLEANS[self.wanted]
            return int(self.wanted, 0)
        except KeyError, ValueError:
            what = "ParseBool" if kind is Kind.SWITCH else "ParseInt"
            raise BadRequest(
                f'Failed to coerce value "{self.wanted}" for selector "{self.selector}": '
                f'strconv.{what}: parsing "{self.wanted}": invalid syntax'
            ) from None

    def _pattern(self) -> Test:
        try:
            pattern(self.wanted)
        except BadRequest as e:
            raise BadRequest(f'Failed to compile regular expression "{self.wanted}": {e.message}') from None
        clock = self.clock
        wanted = self.wanted

        def test(value: str | None) -> bool:
            clock.check()
            return pattern(wanted)(value or "")  # not kept here: a compiled one may take 256 KiB

        return test


_INVERTED = {"Is Empty": "Is Not Empty"}
_OPERATORS: dict[Kind | type, tuple[str, ...]] = {
    Kind.TEXT: ("Equal", "In", "Matches"),
    Kind.WHOLE: ("Equal",),
    Kind.SWITCH: ("Equal",),
    Kind.TEXTS: ("In", "Is Empty"),
    ByName: ("In", "Is Empty"),
    Each: ("Is Empty",),
}


def _is_empty(value: object) -> bool:
    return not value


def _equals(wanted: object, value: object) -> bool:
    return bool(value == wanted) if value is not None else not wanted


def _has(wanted: str, value: Container[str] | None) -> bool:
    return value is not None and wanted in value


def _reach(path: tuple[str, ...], place: Kind | Fields | Each | ByName, leaf: _Leaf, at: int = 0) -> Test:
    """Return a predicate that follows a selector's path into a value, and compares the field at the end of the path.

    `place` describes the value's type, `at` is the index of the next step in `path`, and `leaf` is the comparison.
    """
    if at == len(path):
        return leaf.test(place)
    name = path[at]
    # An absent entry is empty. It equals, contains and matches nothing.
    is_absent_meant = leaf.match.is_inverted != (leaf.match.operator == "Is Empty")
    if name.isdecimal() and (isinstance(place, Each) or place is Kind.TEXTS):
        index = int(name)
        item_test = _reach(path, _item_of(place), leaf, at + 1)
        return lambda items: item_test(items[index]) if index < len(items or ()) else is_absent_meant
    if isinstance(place, Each):
        inner = _reach(path, place.fields, leaf, at)
        return lambda items: any(inner(item) for item in items or ())
    if isinstance(place, ByName):
        value = _reach(path, place.value, leaf, at + 1)
        return lambda items: value(items[name]) if items and name in items else is_absent_meant
    if isinstance(place, Fields) and name in place.of:
        field = _reach(path, place.of[name], leaf, at + 1)
        return lambda row: field(row.get(name) if row else None)
    raise _invalid_selector(path, at, place)


def _invalid_selector(path: tuple[str, ...], at: int, place: object) -> BadRequest:
    name = path[at]
    selector = ".".join(path[: at + 1])
    known = list(place.of) if isinstance(place, Fields) else []
    near = difflib.get_close_matches(name, known, 1, 0.6) or [n for n in known if n.lower() == name.lower()]
    meant = f": did you mean {'.'.join((*path[:at], near[0]))}?" if near else ""
    return BadRequest(f'Selector "{selector}" is not valid{meant}')
