"""Evaluates the part of Go's text/template language that address templates use.

That is: pipelines, parentheses, literals, variables, fields, comments, trim markers, `if`, `with`, `range`, `else`, and
the built-in functions in `_BUILT_IN`. Anything else is an error that names it.
"""

import inspect
import json
import operator
import re
from collections import ChainMap
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple, get_origin

CHARS_MAX = 4096
NESTING_MAX = 16
STEPS_MAX = 100_000
OUTPUT_CHARS_MAX = 65_536

_STRING = r'"(?:[^"\\]|\\.)*"|`[^`]*`'
_ACTION = re.compile(rf'(?:\s*\{{\{{-\s|\{{\{{)(/\*.*?\*/|(?:{_STRING}|[^"`])*?)(?:\s-\}}\}}\s*|\}}\}})', re.DOTALL)
_TOKEN = re.compile(rf"{_STRING}|:=|\)\.[.\w]+|[-+]?\d+|[$.\w]+|\S")

Functions = Mapping[str, Callable[..., object]]
#: One map for each enclosing block, the innermost first.
_Variables = ChainMap[str, object]


class _Action(NamedTuple):
    """A parsed `{{ }}` action. `keyword` is "if", "with", "range", or "" for a pipeline whose value is printed."""

    keyword: str
    tokens: list[str]
    body: list[str | _Action]
    otherwise: list[str | _Action]


def render(text: str, functions: Functions, dot: object) -> str:
    """Evaluate the Go template `text` and return its output. Raises ValueError.

    `functions` are the functions that the template may call, and `dot` is the initial value of `.`. Arguments are
    checked against the annotations `str`, `int` and `list[...]` of a function's parameters. `.Name` in the template
    calls the value's method `field("Name")`.
    """
    if len(text) > CHARS_MAX:
        raise ValueError(f"it has more than {CHARS_MAX} characters")
    nodes, ended_by = _parse(_pieces(text), 0)
    if ended_by:
        raise ValueError(f"unexpected {{{{{ended_by[0]}}}}}")
    return _Evaluation({**_BUILT_IN, **functions}).run(nodes, dot, ChainMap({"$": dot}))


def _pieces(text: str) -> Iterator[str | list[str]]:
    """Yield plain text, and the tokens of each action."""
    for number, piece in enumerate(_ACTION.split(text)):
        if number % 2 == 0:
            if "{{" in piece:
                raise ValueError("an action or a string is not closed")
            yield piece
        elif not piece.startswith("/*"):
            yield _TOKEN.findall(piece)


def _parse(pieces: Iterator[str | list[str]], depth: int) -> tuple[list[str | _Action], list[str]]:
    """Parse `pieces` up to the next `{{ else }}` or `{{ end }}`.

    Return the parsed nodes, and the tokens of that `else` or `end` action. The tokens are empty if the template ended
    first.
    """
    nodes: list[str | _Action] = []
    for piece in pieces:
        if isinstance(piece, str):
            nodes.append(piece)
        elif piece[:1] in (["else"], ["end"]):
            return nodes, piece
        elif piece[:1] in (["if"], ["with"], ["range"]):
            nodes.append(_parse_block(piece, pieces, depth + 1))
        else:
            nodes.append(_Action("", piece, [], []))
    return nodes, []


def _parse_block(tokens: list[str], pieces: Iterator[str | list[str]], depth: int) -> _Action:
    if depth > NESTING_MAX:
        raise ValueError(f"it is nested more than {NESTING_MAX} deep")
    body, ended_by = _parse(pieces, depth)
    otherwise: list[str | _Action] = []
    if ended_by[:2] in (["else", "if"], ["else", "with"]):
        otherwise = [_parse_block(ended_by[1:], pieces, depth + 1)]
        ended_by = ["end"]
    elif ended_by == ["else"]:
        otherwise, ended_by = _parse(pieces, depth)
    if ended_by != ["end"]:
        raise ValueError(f"{{{{{tokens[0]}}}}} has no {{{{end}}}}")
    return _Action(tokens[0], tokens[1:], body, otherwise)


class _Evaluation:
    def __init__(self, functions: Functions) -> None:
        self._functions = functions
        self._steps = 0

    def run(self, nodes: list[str | _Action], dot: object, variables: _Variables) -> str:
        return _limited("".join(n if isinstance(n, str) else self._act(n, dot, variables) for n in nodes))

    def _act(self, action: _Action, dot: object, variables: _Variables) -> str:
        if action.keyword:
            variables = variables.new_child()
        targets, tokens = _assignment(action.tokens, variables)
        value = self._pipeline(tokens, dot, variables, 0)
        for scope, name in targets:
            scope[name] = value
        if not action.keyword:
            return "" if targets else _printed(value)
        if not value:
            return self.run(action.otherwise, dot, variables)
        if action.keyword != "range":
            return self.run(action.body, value if action.keyword == "with" else dot, variables)
        if not isinstance(value, list):
            raise ValueError("range needs a list of interfaces")
        output = ""
        for index, item in enumerate(value):
            self._step()
            for (scope, name), bound in zip(reversed(targets), (item, index)):
                scope[name] = bound
            output = _limited(output + self.run(action.body, item, variables.new_child()))
        return output

    def _step(self) -> None:
        self._steps += 1
        if self._steps > STEPS_MAX:
            raise ValueError(f"it takes more than {STEPS_MAX} steps")

    def _pipeline(self, tokens: list[str], dot: object, variables: _Variables, depth: int) -> object:
        if depth > NESTING_MAX:
            raise ValueError(f"it is nested more than {NESTING_MAX} deep")

        def operand(word: str | list[str]) -> object:
            self._step()
            if isinstance(word, list):
                inner = self._pipeline(word[:-1], dot, variables, depth + 1)
                return _value(word[-1].removeprefix(")") or ".", inner, variables)
            return self._call(word, []) if word in self._functions else _value(word, dot, variables)

        piped: list[object] = []
        for first, *rest in _commands(tokens):
            if isinstance(first, str) and first in self._functions:
                piped = [self._call(first, [*map(operand, rest), *piped])]
            else:
                value = operand(first)
                if rest or piped:
                    raise ValueError("only a function can take arguments")
                piped = [value]
        return piped[0]

    def _call(self, name: str, arguments: list[object]) -> object:
        self._step()
        function = self._functions[name]
        signature = inspect.signature(function)
        try:
            bound = signature.bind(*arguments)
        except TypeError:
            raise ValueError(f"wrong number of arguments for {name}: {len(arguments)}") from None
        for number, (parameter, value) in enumerate(bound.arguments.items(), 1):
            annotation = signature.parameters[parameter].annotation
            wanted = get_origin(annotation) or annotation
            if wanted in _TYPES and type(value) is not wanted:
                raise ValueError(f"argument {number} of {name} must be {_TYPES[wanted]}")
        return function(*arguments)


def _assignment(tokens: list[str], variables: _Variables) -> tuple[list[tuple[Any, str]], list[str]]:
    """Return the scope and name of each variable that an action declares or assigns, and the action's pipeline."""
    at = next((at for at, token in enumerate(tokens) if token in (":=", "=")), None)
    if at is None:
        return [], tokens
    targets = []
    for name in tokens[:at:2]:  # commas separate them
        scopes = [scope for scope in variables.maps if tokens[at] == ":=" or name in scope]
        if not scopes:
            raise ValueError(f"variable {name} is not defined: declare it with :=")
        targets.append((scopes[0], name))
    return targets, tokens[at + 1 :]


def _commands(tokens: list[str]) -> list[list[str | list[str]]]:
    """Split a pipeline at `|`. The tokens after `(`, up to and including `)` or `).Field`, become one word."""
    commands: list[list[str | list[str]]] = [[]]
    depth = start = 0
    for at, word in enumerate(tokens):
        if word == "(":
            if not depth:
                start = at + 1
            depth += 1
        elif word.startswith(")") and depth:
            depth -= 1
            if not depth:
                commands[-1].append(tokens[start : at + 1])
        elif not depth and word == "|":
            commands.append([])
        elif not depth:
            commands[-1].append(word)
    if depth or not all(commands):
        raise ValueError("a parenthesis is not closed" if depth else "a command is missing")
    return commands


def _value(word: str, dot: object, variables: _Variables) -> object:
    if word in ("true", "false"):
        return word == "true"
    if word[0] == "`":
        return word[1:-1]
    if word[0] == '"':
        try:
            return json.loads(word)
        except ValueError:
            raise ValueError(f"invalid escape in {word}: write a backslash twice") from None
    if re.fullmatch(r"[-+]?[0-9]{1,40}", word):
        return int(word)
    if word[0] not in ".$":
        raise ValueError(f'function "{word}" is not defined')
    name, *fields = word.removesuffix(".").split(".")
    if name and name not in variables:
        raise ValueError(f"variable {name} is not defined")
    value = variables[name] if name else dot
    for field in fields:
        if not hasattr(value, "field"):
            raise ValueError(f"there is no field {field}")
        value = value.field(field)
    return value


def _printed(value: object) -> str:
    if not isinstance(value, str | int):
        raise ValueError('it gives interfaces and not text: end the pipeline with | attr "address"')
    return str(value).lower() if isinstance(value, bool) else str(value)


def _limited(text: str) -> str:
    if len(text) > OUTPUT_CHARS_MAX:
        raise ValueError(f"its output has more than {OUTPUT_CHARS_MAX} characters")
    return text


def _printf(form: str, *values: object) -> str:
    first, *rest = re.split(r"%[svd]", form)
    if len(rest) != len(values) or "%" in "".join([first, *rest]):
        raise ValueError("printf needs one argument for each %s, %v or %d, and knows no other verbs")
    return _limited(first + "".join(_printed(value) + text for value, text in zip(values, rest)))


def _index(items: list[object], at: int) -> object:
    if not 0 <= at < len(items):
        raise ValueError(f"index {at} is out of range")
    return items[at]


def _length(value: object) -> int:
    if not isinstance(value, str | list):
        raise ValueError("len needs a string or a list")
    return len(value)


def _print(*values: object) -> str:
    """Concatenate the values, with a space between two that are not strings."""
    spaces = ["" if str in map(type, pair) else " " for pair in zip(("", *values), values)]
    return _limited("".join(space + _printed(value) for space, value in zip(spaces, values)))


def _slice(items: Any, start: int = 0, end: int = -1) -> object:
    end = _length(items) if end == -1 else end
    if not 0 <= start <= end <= _length(items):
        raise ValueError("slice needs a string or a list, and indexes within its length")
    return items[start:end]


def _compare(holds: Callable[[object, object], bool], left: object, right: object) -> bool:
    if (type(left), type(right)) not in ((int, int), (str, str)):
        raise ValueError("a comparison needs two numbers or two strings")
    return holds(left, right)


_TYPES = {str: "a string", int: "a number", list: "a list of interfaces"}
_BUILT_IN: Functions = {
    "and": lambda first, *rest: next((value for value in (first, *rest) if not value), (first, *rest)[-1]),
    "or": lambda first, *rest: next((value for value in (first, *rest) if value), (first, *rest)[-1]),
    "not": lambda value: not value,
    "eq": lambda value, other, *more: value in (other, *more),
    "ne": lambda value, other: value != other,
    **{name: partial(_compare, getattr(operator, name)) for name in ("lt", "le", "gt", "ge")},
    "index": _index,
    "len": _length,
    "print": _print,
    "printf": _printf,
    "slice": _slice,
}
