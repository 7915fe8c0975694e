"""The schema system: tables of fields that decode input, report its errors, render it, and generate JSON Schema.

A `Table` has `Field`s, and each field has a `Type`. `Type.read` walks the input with a `Cursor`. The cursor's `Decoder`
decides what differs between inputs: spellings, unknown fields, error reporting and the decoded form. Its subclasses
read request bodies (`agent/definitions/fields.py`) and configuration files (`agent/config/loading.py`).

The base `Decoder` reads configuration entries. Names may be in CamelCase or snake_case, and types are weak, as in
Consul: "3" is a number, and one block is a list of one. The decoded form is canonical, and decoding it again changes
nothing: the table's names, tuples for lists, nanoseconds for durations, and no empty fields.
"""

import difflib
import math
import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

from rostra.mesh.expressions import with_position
from rostra.mesh.support import (
    AS_BLOCK,
    Support,
)
from rostra.wire.errors import BadRequest
from rostra.wire.values.durations import format_duration, parse_duration
from rostra.wire.values.pattern import whole_pattern

Json = dict[str, Any]
Path = tuple[str | int, ...]
#: A validation rule, which yields a message for each error in a decoded value.
Rule = Callable[[Any], Iterable[str]]

#: Further errors are dropped: nobody reads them, and each name suggestion takes time.
ERRORS_MAX = 50
_COMPARED_MAX = 1000
#: Maximum regular expressions in one entry.
PATTERNS_MAX = 256
_OPAQUE_DEPTH_MAX = 8


class FieldError(NamedTuple):
    """One error in the input. `is_decoding` is true for a wrong name or type, and false for a violated rule."""

    message: str
    path: Path = ()
    is_decoding: bool = False

    def __str__(self) -> str:
        where = dotted(self.path)
        return self.message if where in self.message else f"{self.message} (at {where})"


class Decoder:
    """The state of one decoding run, and the decoding rules for configuration entries. `errors` collects all errors.

    If the list `ignored` is given, unknown fields with an empty value are accepted, and their paths are appended to the
    list. Otherwise every unknown field is an error. Servers use this strict mode, because entries in the Raft log have
    already been decoded and contain no unknown fields.
    """

    rejects_duplicates = True  # otherwise the last spelling of a field wins
    keeps_nulls = False  # report top-level nulls as None

    def __init__(self, ignored: list[Path] | None = None) -> None:
        self.ignored = ignored
        self.errors: list[FieldError] = []
        self.patterns: dict[str, Cursor] = {}

    def members(self, table: Table, raw: object, at: Cursor) -> Iterable[tuple[str, object]] | None:
        """Return the keys and values of an object, or report an error and return None."""
        pairs = _pairs(raw)
        if pairs is None:
            at.wrong_type("an object", raw)
        return pairs

    def find(self, table: Table, key: str) -> Field | None:
        return table.find(key)

    def unknown(self, table: Table, key: str, raw: object, at: Cursor) -> None:
        """Handle a key that is not a field of `table`.

        If `self.ignored` is a list and the value is empty, append the key's path to the list. Otherwise report an
        error.

        A zero is an error if the key looks like a misspelling of a field for which zero has a meaning. For example,
        `NumRetries = 0` forbids retries. Comparing the names is slow, so the comparison is skipped once many fields
        have been ignored.
        """
        path = (*at.path, key)
        if self.ignored is not None:
            if table.keep_zero and raw == 0 and len(self.ignored) < _COMPARED_MAX:
                may_ignore = not difflib.get_close_matches(folded(key[:64]), table.keep_zero, n=1, cutoff=0.8)
            else:
                may_ignore = is_ignorable(key, raw)
            if may_ignore:
                self.ignored.append(path)
                return
        if len(self.errors) < ERRORS_MAX:
            advice = table.unsupported.get(folded(key))
            hint = f": it is not supported; {advice}" if advice else did_you_mean(key, table.by_name)
            at.note(FieldError(f'invalid config key "{dotted(path)}"{hint}', path, is_decoding=True))

    def value(self, field: Field, raw: object, at: Cursor) -> object:
        """Decode the value `raw` of one field, and apply the field's validation rule. `at` is the position of the
        enclosing object.
        """
        here = at.below(field.name)
        value = field.type.read(raw, here)
        for message in field.rule(value) if field.rule and _is_set(field, value) else ():
            here.reject(message)
        return value

    def finish(self, table: Table, decoded: Json, at: Cursor) -> Json:
        """Validate an object whose fields have been decoded, and return the object without its unset fields.

        This checks the required fields and applies the table's rule. A value of None in `decoded` marks a field that
        could not be decoded.
        """
        found = {name: value for name, value in decoded.items() if _is_set(table.by_name[name], value)}
        unreadable = [name for name, value in decoded.items() if value is None]
        for field in table.required:
            if field.name not in found and field.name not in unreadable:
                at.below(field.name).reject(field.required)
        # With an unreadable field missing, the rule would complain about something that the operator never wrote.
        for message in table.rule(found) if table.rule and not unreadable else ():
            at.reject(message)
        return dict(sorted(found.items()))

    def items(self, collection: Collection, raw: object, at: Cursor) -> Iterable[tuple[str | int, object]] | None:
        """Return the indexes or keys of a list or map with their values, or report an error and return None."""
        is_map = isinstance(collection, MapOf)
        pairs: Iterable[tuple[str | int, object]] | None
        if is_map:
            pairs = _pairs(raw)
        else:
            items = raw if isinstance(raw, list | tuple) else (raw,)
            pairs = list(enumerate(items))
        if pairs is None:
            at.wrong_type("an object", raw)
        elif len(pairs) > collection.count_max:
            at.reject(f"{at.path[-1]} exceeds maximum element count {collection.count_max}")
        else:
            for name in repeated(name for name, _ in pairs):
                at.reject(f'"{name}" is given twice')
            return sorted(dict[str | int, object](pairs).items())
        return None

    def collect(self, collection: Collection, decoded: dict[str | int, object]) -> object:
        """Return the decoded form of a list or map."""
        if None in decoded.values():
            return None
        return decoded if isinstance(collection, MapOf) else tuple(decoded.values())

    def compile_patterns(self) -> Iterator[None]:
        """Compile the regular expressions that were collected during decoding, and report the invalid ones.

        One compilation can take milliseconds, so this generator yields before each to let the caller run other tasks.
        """
        for text, at in self.patterns.items():
            yield
            try:
                whole_pattern(text)
            except BadRequest as error:
                reason = with_position(text, error.message)
                at.reject(f"{at.path[-1]} is not a valid RE2 regular expression: {reason}")


class Cursor(NamedTuple):
    """The position of a value during decoding. `prefix` starts each message about the value, such as Consul's `Route[0]
    `.
    """

    decoder: Decoder
    path: Path = ()
    prefix: str = ""

    def below(self, step: str | int, label: str = "") -> Cursor:
        return Cursor(self.decoder, (*self.path, step), self.prefix + label.format(step))

    def reject(self, message: str) -> None:
        self.note(FieldError(self.prefix + message, self.path))

    def wrong_type(self, wanted: str, raw: object) -> None:
        containers: dict[type, str] = {dict: "an object", list: "a list", tuple: "a list"}
        found = containers.get(type(raw)) or repr(raw)[:64]
        self.note(FieldError(f"{dotted(self.path)} must be {wanted}, not {found}", self.path, is_decoding=True))

    def note(self, error: FieldError) -> None:
        if len(self.decoder.errors) < ERRORS_MAX:
            self.decoder.errors.append(error)


def dotted(path: Path, chars_max: int | None = 128) -> str:
    """Format a path like `Routes[0].Match`, truncating each name to `chars_max`."""
    steps = (f"[{step}]" if type(step) is int else f".{str(step)[:chars_max]}" for step in path)
    return "".join(steps).removeprefix(".")


def folded(name: str) -> str:
    """Normalize a field name by dropping case and underscores."""
    return name.replace("_", "").lower()


def snake(value: Any) -> Any:
    """Convert an entry's field names, recursively, to the snake_case of registrations."""
    if isinstance(value, dict):
        return {re.sub(r"(?<=[a-z])(?=[A-Z0-9])", "_", name).lower(): snake(one) for name, one in value.items()}
    return tuple(map(snake, value)) if isinstance(value, tuple) else value


def is_ignorable(name: str, value: Any) -> bool:
    """Return whether an unknown field may be ignored: it is empty, or it names the default partition.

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


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Return `; did you mean "x"?` for the closest known name, or "" if none is close."""
    spelled = {folded(name): name for name in known}
    close = difflib.get_close_matches(folded(word[:64]), spelled, n=1)
    return f'; did you mean "{spelled[close[0]]}"?' if close else ""


# -- types ------------------------------------------------------------------------------------------------------------


class Type:
    """The type of a field, which decodes and renders its values."""

    #: Shown for an absent field that Consul always shows.
    empty: ClassVar[object] = None

    def read(self, raw: object, at: Cursor) -> Any:
        """Return the decoded value, or None if `raw` has the wrong type. Errors are reported through `at`."""
        raise NotImplementedError

    def show(self, value: Any) -> object:
        """Render a decoded value for the API."""
        return value

    def schema(self) -> Json:
        raise NotImplementedError


@dataclass(frozen=True)
class Text(Type):
    """The type of a string field.

    If `words` is set, it lists the allowed values, separated by spaces. `message` is Consul's error message for any
    other value.
    """

    words: str = ""
    message: str = '"{}" is not supported'
    case: Callable[[str], str] = str
    chars_max: int = 4096
    empty: ClassVar[object] = ""

    def read(self, raw: object, at: Cursor) -> Any:
        if type(raw) not in (str, int, float, bool):
            return at.wrong_type("a text", raw)
        text = self.case(str(raw).lower() if type(raw) is bool else str(raw))
        if len(text) > self.chars_max:
            return at.reject(f"{at.path[-1]} exceeds maximum length {self.chars_max}")
        # An empty field is one that is not set, but an empty item of a list is a value.
        if self.words and (text or type(at.path[-1]) is int) and text not in (words := self.words.split()):
            at.reject(f"{self.message.format(text[:64])}; it may be {', '.join(words)}")
        return text

    def schema(self) -> Json:
        return {"type": "string"} | ({"enum": ["", *self.words.split()]} if self.words else {})


class Pattern(Text):
    """A regular expression in RE2 syntax that must match a whole string."""

    def read(self, raw: object, at: Cursor) -> object:
        text = super().read(raw, at)
        seen = at.decoder.patterns
        if text and text not in seen and len(seen) >= PATTERNS_MAX:
            at.reject(f"more than {PATTERNS_MAX} regular expressions")
        elif text:
            seen.setdefault(text, at)
        return text

    def schema(self) -> Json:
        return {"type": "string", "format": "regex"}


@dataclass(frozen=True)
class Number(Type):
    """A number in a range, rounded to `digits` decimals. `message` is Consul's error for one out of range."""

    low: int = 0
    high: int = 2**32 - 1
    message: str = ""
    digits: int = 0
    empty: ClassVar[object] = 0

    def read(self, raw: Any, at: Cursor) -> object:
        is_spelled = type(raw) is str and re.fullmatch(r"-?[0-9]{1,20}(\.[0-9]{1,20})?", raw)
        number = float(raw) if is_spelled else raw
        if not _is_number(number) or (not self.digits and number % 1):
            return at.wrong_type("a number" if self.digits else "a whole number", raw)
        number = round(number, self.digits)
        number = number if number % 1 else int(number)
        if not self.low <= number <= self.high:
            at.reject(self.message.format(number) or f"{number} is not between {self.low} and {self.high}")
        return number

    def schema(self) -> Json:
        return {"type": "number" if self.digits else "integer", "minimum": self.low, "maximum": self.high}


class Switch(Type):
    empty: ClassVar[object] = False

    def read(self, raw: object, at: Cursor) -> object:
        word = str(raw).lower() if type(raw) in (bool, int, str) else "neither"
        if word not in ("true", "t", "1", "false", "f", "0", ""):
            return at.wrong_type("true or false", raw)
        return word in ("true", "t", "1")

    def schema(self) -> Json:
        return {"type": "boolean"}


@dataclass(frozen=True)
class Duration(Type):
    """The type of a duration field, which is decoded to nanoseconds.

    `negative` is the error message for a negative duration, or "" to allow negative durations. If `as_number` is true,
    the API shows the value as a number of nanoseconds instead of a string such as "5s".
    """

    negative: str = "{} must not be negative"
    as_number: bool = False

    def read(self, raw: Any, at: Cursor) -> Any:
        try:
            ns: Any = parse_duration(raw or "0") if type(raw) is str and len(raw) < 64 else raw
        except ValueError:
            ns = None
        if not _is_number(ns):
            return at.wrong_type('a duration such as "5s"', raw)
        if int(ns) < 0 and self.negative:
            at.reject(self.negative.format(format_duration(int(ns))))
        return int(ns)

    def show(self, value: int) -> object:
        return value if self.as_number else format_duration(value)

    def schema(self) -> Json:
        return {"type": ["string", "integer"], "format": "go-duration"}


class Opaque(Type):
    """A JSON object with arbitrary keys and values."""

    def read(self, raw: object, at: Cursor) -> object:
        pairs = _pairs(raw)
        if pairs is None:
            return at.wrong_type("an object", raw)
        try:
            return _plain(dict(pairs), _OPAQUE_DEPTH_MAX)
        except ValueError:
            return at.wrong_type(f"JSON of at most {_OPAQUE_DEPTH_MAX} levels", raw)

    def schema(self) -> Json:
        return {"type": "object"}


class Unread(Type):
    """A field that servers add to responses. It is ignored, so that an entry that was read can be written back."""

    def read(self, raw: object, at: Cursor) -> object:
        return ""

    def schema(self) -> Json:
        return {"readOnly": True}


@dataclass(frozen=True)
class Collection(Type):
    """The type of a list or map whose values have the type `item`.

    `label` is the prefix that Consul puts on error messages about an item. `{}` in the label stands for the item's
    position.
    """

    item: Type
    label: str = ""
    count_max: int = 256  # only configuration entries are limited

    def read(self, raw: object, at: Cursor) -> object:
        items = at.decoder.items(self, raw, at)
        if items is None:
            return None
        return at.decoder.collect(self, {key: self.item.read(item, at.below(key, self.label)) for key, item in items})


class Many(Collection):
    """A list."""

    def show(self, value: Iterable[object]) -> object:
        return [self.item.show(item) for item in value]

    def schema(self) -> Json:
        return {"type": "array", "items": self.item.schema(), "maxItems": self.count_max}


class MapOf(Collection):
    """A map whose keys the user chooses."""

    def show(self, value: Json) -> object:
        return {name: self.item.show(item) for name, item in value.items()}

    def schema(self) -> Json:
        return {"type": "object", "additionalProperties": self.item.schema(), "maxProperties": self.count_max}


@dataclass(frozen=True)
class Field:
    """One field of a table."""

    name: str
    type: Type
    help: str = ""
    #: The Consul version that added the field, or "Rostra"; "" if it is as old as its table.
    since: str = ""
    #: The effective value if the field is not set, in the API's format.
    default: object = None
    rule: Rule | None = None
    #: The error message if the field is missing; "" if it is optional.
    required: str = ""
    #: Render the field, with its default, even if it is not set, as Consul does.
    always: bool = False
    #: Zero or false differs from not set.
    keeps_zero: bool = False
    #: With `keeps_zero`: a zero under a similar name is an error. False if a release has accepted that.
    guards_zero: bool = True
    #: A previous name that is still accepted.
    alias: str = ""
    #: The name in the HTTP API, for fields whose `name` is in snake_case.
    api: str = ""
    #: False for fields that requests may copy from a response, and that configuration files do not have.
    in_files: bool = True
    #: Which proxies apply the field. Each field of a configuration entry or a proxy registration must declare it.
    support: Support | None = None
    #: The known keys of a map that accepts any key.
    keys: Table | None = None


@dataclass(frozen=True)
class Subfield(Field):
    """A field that every proxy which applies the enclosing block applies too."""

    support: Support | None = AS_BLOCK


class Table(Type):
    """The schema of an object with known fields. The constructor accepts fields, and tuples of fields.

    `rule` validates the fields against each other. `title` names a table that is used in several places. Two options
    copy Consul's handling of JSON request bodies: `is_strict` refuses unknown fields, and `has_snake` also accepts the
    snake_case names of string and integer fields.

    `unsupported` maps blocks of Consul that Rostra lacks to what to use instead.
    """

    def __init__(
        self,
        *fields: Field | tuple[Field, ...],
        rule: Rule | None = None,
        title: str = "",
        is_strict: bool = True,
        has_snake: bool = False,
        unsupported: dict[str, str] | None = None,
    ) -> None:
        self.fields = tuple(field for group in fields for field in (group if isinstance(group, tuple) else (group,)))
        self.rule = rule
        self.title = title
        self.is_strict = is_strict
        self.has_snake = has_snake
        self.unsupported = {folded(name): advice for name, advice in (unsupported or {}).items()}
        self.by_name = {field.name: field for field in self.fields}
        self.in_files = {field.name: field for field in self.fields if field.in_files}
        self.required = [field for field in self.fields if field.required]
        self.keep_zero = [folded(field.name) for field in self.fields if field.keeps_zero and field.guards_zero]
        self._spelled = {folded(name): field for field in self.fields for name in (field.name, field.alias) if name}
        self._by_api_name = {field.api.lower(): field for field in self.fields}

    def find(self, key: str) -> Field | None:
        """Look up a field by its name or alias, ignoring case and underscores."""
        return self._spelled.get(folded(key))

    def in_json(self, key: str) -> Field | None:
        """Look up a field by its API name, ignoring case."""
        return self._by_api_name.get(key.lower())

    def only(self, names: str) -> tuple[Field, ...]:
        """Return the fields with these space-separated names."""
        return tuple(self.by_name[name] for name in names.split())

    def read(self, raw: object, at: Cursor) -> Any:
        decoder = at.decoder
        decoded = dict[str, object]()
        members = decoder.members(self, raw, at)
        if members is None:
            return None
        for key, value in members:
            field = decoder.find(self, key)
            if field is None:
                decoder.unknown(self, key, value, at)
            elif field.name in decoded and decoder.rejects_duplicates:
                at.note(FieldError(f"{field.name} is given twice", (*at.path, field.name), is_decoding=True))
            elif value is not None:
                decoded[field.name] = decoder.value(field, value, at)
            elif decoder.keeps_nulls and not at.path:
                decoded[field.name] = None
        return decoder.finish(self, decoded, at)

    def show(self, value: Json) -> Json:
        shown = {}
        for field in self.fields:
            if field.name in value:
                shown[field.name] = field.type.show(value[field.name])
            elif field.always and isinstance(field.type, Table):
                shown[field.name] = field.type.show({})
            elif field.always:
                shown[field.name] = field.type.empty if field.default is None else field.default
        # Keep fields that only a newer server knows, or a read-modify-write would lose them.
        return shown | {name: more for name, more in value.items() if name not in shown}

    def schema(self) -> Json:
        properties = {field.name: _field_schema(field) for field in self.fields}
        schema: Json = {"type": "object", "properties": properties, "additionalProperties": False}
        if self.required:
            schema["required"] = [field.name for field in self.required]
        return schema | ({"title": self.title} if self.title else {})


def repeated[T](things: Iterable[T]) -> Iterator[T]:
    """Yield each item that equals an earlier one."""
    seen = set()
    for thing in things:
        if thing in seen:
            yield thing
        seen.add(thing)


def _is_set(field: Field, value: object) -> bool:
    if value is None or (field.always and value == field.default):
        return False
    return bool(value) or field.keeps_zero or (isinstance(field.type, Table) and not field.always)


def _field_schema(field: Field) -> Json:
    schema = field.type.schema() | {"description": field.help}
    if field.always and isinstance(field.type, Collection | Opaque):
        schema["type"] = [schema["type"], "null"]
    more = {"default": field.default, "x-since": field.since or None}
    return schema | {name: value for name, value in more.items() if value is not None}


def _pairs(raw: Any) -> list[tuple[str, object]] | None:
    """Return an object's keys and values, or None if it is no object. HCL turns a repeated block into a list."""
    blocks = raw if type(raw) in (list, tuple) else (raw,)
    if not all(type(block) is dict and all(type(name) is str for name in block) for block in blocks):
        return None
    return [pair for block in blocks for pair in block.items()]


def _is_number(value: Any) -> bool:
    return type(value) in (int, float) and abs(value) < 2**63 and math.isfinite(value)


def _plain(value: Any, levels: int) -> object:
    """Return a canonical copy of a JSON value. Raises ValueError if it is not JSON, or is nested too deeply."""
    if value is None or type(value) in (str, bool) or _is_number(value):
        return value
    if levels and type(value) in (list, tuple):
        return tuple(_plain(item, levels - 1) for item in value)
    if levels and type(value) is dict and all(type(name) is str for name in value):
        return {name: _plain(value[name], levels - 1) for name in sorted(value)}
    raise ValueError
