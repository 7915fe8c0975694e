"""Tables of fields: one description decodes an entry, finds all its faults, shows it, and gives its JSON Schema.

Names may be in CamelCase or snake_case, and types are weak, as in Consul: "3" is a number, and one block is a list of
one. The decoded value has one form: the table's names, tuples for lists, nanoseconds for durations, and no empty
field. Decoding that form again changes nothing.
"""

from __future__ import annotations

import difflib
import math
import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

from rostra.wire.durations import format_duration, parse_duration
from rostra.wire.errors import BadRequest
from rostra.wire.pattern import whole_pattern

Json = dict[str, Any]
Path = tuple[str | int, ...]
#: Gives a sentence for each thing that is wrong with a decoded value.
Rule = Callable[[Any], Iterable[str]]

#: Nobody reads more, and the nearest name of each takes time.
FAULTS_MAX = 50
_COMPARED_MAX = 1000
#: In one entry.
PATTERNS_MAX = 256
_OPAQUE_DEPTH_MAX = 8


class Fault(NamedTuple):
    """`is_decoding`: a name or a type is wrong. Else the value was understood, and breaks a rule."""

    message: str
    path: Path = ()
    is_decoding: bool = False

    def __str__(self) -> str:
        where = dotted(self.path)
        return self.message if where in self.message else f"{self.message} (at {where})"


class Findings:
    """What one decoding has met so far.

    `ignored` receives the paths of unknown fields with an empty value. Without it, these are errors like other unknown
    fields: servers decode so, because entries in the Raft log are already in their decoded form.
    """

    def __init__(self, ignored: list[Path] | None = None) -> None:
        self.ignored = ignored
        self.faults: list[Fault] = []
        self.patterns: dict[str, Place] = {}

    def compile_patterns(self) -> Iterator[None]:
        """Notes those that RE2 refuses, in steps: one can take milliseconds, so decoding itself compiles none."""
        for text, at in self.patterns.items():
            yield
            try:
                whole_pattern(text)
            except BadRequest as error:
                at.breaks(f"{at.path[-1]} is not a valid RE2 regular expression: {error.message}")


class Place(NamedTuple):
    """Where a value stands. `prefix` is how Consul's messages name that place, such as `Route[0] `."""

    findings: Findings
    path: Path = ()
    prefix: str = ""

    def below(self, step: str | int, label: str = "") -> Place:
        return Place(self.findings, (*self.path, step), self.prefix + label.format(step))

    def breaks(self, message: str) -> None:
        self.note(Fault(self.prefix + message, self.path))

    def is_not(self, wanted: str, given: Any) -> None:
        containers: dict[type, str] = {dict: "an object", list: "a list", tuple: "a list"}
        found = containers.get(type(given)) or repr(given)[:64]
        self.note(Fault(f"{dotted(self.path)} must be {wanted}, not {found}", self.path, is_decoding=True))

    def note(self, fault: Fault) -> None:
        if len(self.findings.faults) < FAULTS_MAX:
            self.findings.faults.append(fault)


def dotted(path: Path) -> str:
    """`Routes[0].Match`."""
    return "".join(f"[{step}]" if type(step) is int else f".{step!s:.128}" for step in path).removeprefix(".")


def folded(name: str) -> str:
    """What all spellings of a field's name have in common."""
    return name.replace("_", "").lower()


def says_nothing(name: str, value: Any) -> bool:
    """Whether an unknown field may be ignored: it names the only partition, or its value is empty.

    Empty values are null, 0, "", false, and lists and objects that hold only such values.
    """
    if value == "default":
        return name.lower().endswith("partition")
    values = [value]
    for one in values:
        if type(one) in (dict, list, tuple):
            values += one.values() if type(one) is dict else one
        elif one:
            return False
    return True


def nearest(word: str, known: Iterable[str]) -> str:
    """`; did you mean "x"?` where something known is close, else nothing."""
    spelled = {folded(name): name for name in known}
    close = difflib.get_close_matches(folded(word[:64]), spelled, n=1)
    return f'; did you mean "{spelled[close[0]]}"?' if close else ""


# -- types ------------------------------------------------------------------------------------------------------------


class Type:
    """What a field holds."""

    #: Shown for an absent field that Consul always shows.
    empty: ClassVar[Any] = None

    def read(self, given: Any, at: Place) -> Any:
        """The decoded value; None where it is of another type. Faults are noted at `at`."""
        raise NotImplementedError

    def show(self, value: Any) -> Any:
        """A decoded value as the API has it."""
        return value

    def schema(self) -> Json:
        raise NotImplementedError


@dataclass(frozen=True)
class Text(Type):
    """`words`: the only values, with spaces between. `says`: Consul's sentence for another one, with `{}` for it."""

    words: str = ""
    says: str = '"{}" is not supported'
    case: Callable[[str], str] = str
    chars_max: int = 4096
    empty: ClassVar[Any] = ""

    def read(self, given: Any, at: Place) -> Any:
        if type(given) not in (str, int, float, bool):
            return at.is_not("a text", given)
        text = self.case(str(given).lower() if type(given) is bool else str(given))
        if len(text) > self.chars_max:
            return at.breaks(f"{at.path[-1]} exceeds maximum length {self.chars_max}")
        # An empty field is one that is not set, but an empty item of a list is a value.
        if self.words and (text or type(at.path[-1]) is int) and text not in (words := self.words.split()):
            at.breaks(f"{self.says.format(text[:64])}; it may be {', '.join(words)}")
        return text

    def schema(self) -> Json:
        return {"type": "string"} | ({"enum": ["", *self.words.split()]} if self.words else {})


class Pattern(Text):
    """A regular expression in RE2's syntax, which has to fit the whole of a text."""

    def read(self, given: Any, at: Place) -> Any:
        text, seen = super().read(given, at), at.findings.patterns
        if text and text not in seen and len(seen) >= PATTERNS_MAX:
            at.breaks(f"more than {PATTERNS_MAX} regular expressions")
        elif text:
            seen.setdefault(text, at)
        return text

    def schema(self) -> Json:
        return {"type": "string", "format": "regex"}


@dataclass(frozen=True)
class Number(Type):
    """`digits`: so many decimals are kept. `says`: Consul's sentence for one that is out of bounds."""

    low: int = 0
    high: int = 2**32 - 1
    says: str = ""
    digits: int = 0
    empty: ClassVar[Any] = 0

    def read(self, given: Any, at: Place) -> Any:
        is_spelled = type(given) is str and re.fullmatch(r"-?[0-9]{1,20}(\.[0-9]{1,20})?", given)
        number = float(given) if is_spelled else given
        if not _is_number(number) or (not self.digits and number % 1):
            return at.is_not("a number" if self.digits else "a whole number", given)
        number = round(number, self.digits)
        number = number if number % 1 else int(number)
        if not self.low <= number <= self.high:
            at.breaks(self.says.format(number) or f"{number} is not between {self.low} and {self.high}")
        return number

    def schema(self) -> Json:
        return {"type": "number" if self.digits else "integer", "minimum": self.low, "maximum": self.high}


class Switch(Type):
    empty: ClassVar[Any] = False

    def read(self, given: Any, at: Place) -> Any:
        word = str(given).lower() if type(given) in (bool, int, str) else "neither"
        if word not in ("true", "t", "1", "false", "f", "0", ""):
            return at.is_not("true or false", given)
        return word in ("true", "t", "1")

    def schema(self) -> Json:
        return {"type": "boolean"}


@dataclass(frozen=True)
class Duration(Type):
    """`negative`: the sentence for a negative one, "" where that is lawful. Consul shows some `as_number`."""

    negative: str = "{} must not be negative"
    as_number: bool = False

    def read(self, given: Any, at: Place) -> Any:
        try:
            ns: Any = parse_duration(given or "0") if type(given) is str and len(given) < 64 else given
        except ValueError:
            ns = None
        if not _is_number(ns):
            return at.is_not('a duration such as "5s"', given)
        if int(ns) < 0 and self.negative:
            at.breaks(self.negative.format(format_duration(int(ns))))
        return int(ns)

    def show(self, value: Any) -> Any:
        return value if self.as_number else format_duration(value)

    def schema(self) -> Json:
        return {"type": ["string", "integer"], "format": "go-duration"}


class Opaque(Type):
    """An object whose keys are its reader's business."""

    def read(self, given: Any, at: Place) -> Any:
        pairs = _pairs(given)
        if pairs is None:
            return at.is_not("an object", given)
        try:
            return _plain(dict(pairs), _OPAQUE_DEPTH_MAX)
        except ValueError:
            return at.is_not(f"JSON of at most {_OPAQUE_DEPTH_MAX} levels", given)

    def schema(self) -> Json:
        return {"type": "object"}


class Unread(Type):
    """What servers add to an entry, so that one that was read can be written again."""

    def read(self, given: Any, at: Place) -> Any:
        return ""

    def schema(self) -> Json:
        return {"readOnly": True}


@dataclass(frozen=True)
class Many(Type):
    """A list. `label` begins Consul's sentences about an item, with `{}` for its position."""

    item: Type
    label: str = ""
    count_max: int = 256

    def read(self, given: Any, at: Place) -> Any:
        items = given if type(given) in (list, tuple) else (given,)
        if len(items) > self.count_max:
            return at.breaks(f"{at.path[-1]} exceeds maximum element count {self.count_max}")
        values = tuple(self.item.read(item, at.below(i, self.label)) for i, item in enumerate(items))
        return None if None in values else values

    def show(self, value: Any) -> Any:
        return [self.item.show(item) for item in value]

    def schema(self) -> Json:
        return {"type": "array", "items": self.item.schema(), "maxItems": self.count_max}


class ByName(Many):
    """A map with names of the operator's choice."""

    def read(self, given: Any, at: Place) -> Any:
        pairs = _pairs(given)
        if pairs is None:
            return at.is_not("an object", given)
        if len(pairs) > self.count_max:
            return at.breaks(f"{at.path[-1]} exceeds maximum element count {self.count_max}")
        for name in repeated(name for name, _ in pairs):
            at.breaks(f'"{name}" is given twice')
        values = {name: self.item.read(item, at.below(name, self.label)) for name, item in sorted(dict(pairs).items())}
        return None if None in values.values() else values

    def show(self, value: Any) -> Any:
        return {name: self.item.show(item) for name, item in value.items()}

    def schema(self) -> Json:
        return {"type": "object", "additionalProperties": self.item.schema(), "maxProperties": self.count_max}


@dataclass(frozen=True)
class Field:
    """One line of a table."""

    name: str
    type: Type
    help: str
    #: The version of Consul that brought it, or "Rostra"; "" where it is as old as what it stands in.
    since: str = ""
    #: What holds where it is not set, as the API would show it.
    default: Any = None
    rule: Rule | None = None
    #: The sentence for its absence, where it has to be there.
    required: str = ""
    #: Consul shows it even where it is not set; its default is shown then.
    always: bool = False
    #: Zero is another thing than not set.
    keeps_zero: bool = False
    #: A former name.
    alias: str = ""


class Block(Type):
    """An object with known fields. `rule` judges them together. `title` names one that stands in several places."""

    def __init__(self, *fields: Field, rule: Rule | None = None, title: str = "") -> None:
        self.fields, self.rule, self.title = fields, rule, title
        self._spelled = {folded(name): field for field in fields for name in (field.name, field.alias) if name}
        self._required = [field for field in fields if field.required]
        self._keep_zero = [folded(field.name) for field in fields if field.keeps_zero]

    def read(self, given: Any, at: Place) -> Any:
        pairs = _pairs(given)
        if pairs is None:
            return at.is_not("an object", given)
        found: Json = {}
        seen: set[str] = set()
        unreadable: set[str] = set()
        for name, raw in pairs:
            field = self._spelled.get(folded(name))
            if field is None and (ignored := at.findings.ignored) is not None and self._may_ignore(name, raw, ignored):
                ignored.append((*at.path, name))
            elif field is None:
                self._unknown(name, at.below(name))
            elif field.name in seen:
                at.note(Fault(f"{field.name} is given twice", (*at.path, field.name), is_decoding=True))
            elif raw is not None:
                seen.add(field.name)
                here = at.below(field.name)
                value = field.type.read(raw, here)
                if value is None:
                    unreadable.add(field.name)
                elif _is_set(field, value):
                    found[field.name] = value
                    for message in field.rule(value) if field.rule else ():
                        here.breaks(message)
        for field in self._required:
            if field.name not in found and field.name not in unreadable:
                at.below(field.name).breaks(field.required)
        # Without a field that could not be read, a rule would speak of what the operator never wrote.
        for message in self.rule(found) if self.rule and not unreadable else ():
            at.breaks(message)
        return dict(sorted(found.items()))

    def _may_ignore(self, name: str, raw: Any, ignored: list[Path]) -> bool:
        """Whether an unknown field is empty, and no misspelling of one whose zero or false has a meaning.

        `NumRetries = 0` forbids retries, for example. Comparing names is slow, so it stops after many ignored fields.
        """
        if self._keep_zero and raw == 0 and len(ignored) < _COMPARED_MAX:
            return not difflib.get_close_matches(folded(name[:64]), self._keep_zero, n=1, cutoff=0.8)
        return says_nothing(name, raw)

    def _unknown(self, name: str, at: Place) -> None:
        if len(at.findings.faults) < FAULTS_MAX:
            hint = nearest(name, (field.name for field in self.fields))
            at.note(Fault(f'invalid config key "{dotted(at.path)}"{hint}', at.path, is_decoding=True))

    def show(self, value: Any) -> Any:
        shown = {}
        for field in self.fields:
            if field.name in value:
                shown[field.name] = field.type.show(value[field.name])
            elif field.always and isinstance(field.type, Block):
                shown[field.name] = field.type.show({})
            elif field.always:
                shown[field.name] = field.type.empty if field.default is None else field.default
        # A newer server may know more fields. Left out, they would be lost by whoever reads, changes and writes.
        return shown | {name: more for name, more in value.items() if name not in shown}

    def schema(self) -> Json:
        properties = {field.name: _field_schema(field) for field in self.fields}
        schema: Json = {"type": "object", "properties": properties, "additionalProperties": False}
        if self._required:
            schema["required"] = [field.name for field in self._required]
        return schema | ({"title": self.title} if self.title else {})


def repeated(things: Iterable[Any]) -> Iterator[Any]:
    """Each one that was there before."""
    seen = set()
    for thing in things:
        if thing in seen:
            yield thing
        seen.add(thing)


def _is_set(field: Field, value: Any) -> bool:
    if field.always and value == field.default:
        return False
    return bool(value) or field.keeps_zero or (isinstance(field.type, Block) and not field.always)


def _field_schema(field: Field) -> Json:
    schema = field.type.schema() | {"description": field.help}
    if field.always and isinstance(field.type, Many | Opaque):
        schema["type"] = [schema["type"], "null"]
    more = {"default": field.default, "x-since": field.since or None}
    return schema | {name: value for name, value in more.items() if value is not None}


def _pairs(given: Any) -> list[tuple[str, Any]] | None:
    """The members of an object. HCL makes a list of a block that is written more than once."""
    blocks = given if type(given) in (list, tuple) else (given,)
    if not all(type(block) is dict and all(type(name) is str for name in block) for block in blocks):
        return None
    return [pair for block in blocks for pair in block.items()]


def _is_number(value: Any) -> bool:
    return type(value) in (int, float) and abs(value) < 2**63 and math.isfinite(value)


def _plain(value: Any, levels: int) -> Any:
    """Raises ValueError for what JSON cannot say."""
    if value is None or type(value) in (str, bool) or _is_number(value):
        return value
    if levels and type(value) in (list, tuple):
        return tuple(_plain(item, levels - 1) for item in value)
    if levels and type(value) is dict and all(type(name) is str for name in value):
        return {name: _plain(value[name], levels - 1) for name in sorted(value)}
    raise ValueError
