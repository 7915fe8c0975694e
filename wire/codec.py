"""Encode a command or query (a `Struct` with a `kind`) as (kind, {field: value}), and decode it with type checks.

Fields that hold their default are omitted, so an older peer never sees a new field until that field is used. A default
can therefore never change. A receiver ignores an unknown field of a query, and responds as it did before the field
existed. It refuses a command with an unknown field, because ignoring the field would make a different change than the
sender requested. The type checks are built once per type from its annotations, because they run for every request and
Raft log entry.
"""

import functools
import types
import typing
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from msgspec import NODEFAULT, structs

from rostra.wire.errors import BadRequest
from rostra.wire.reasons import Reason

Check = Callable[[Any], object]
#: (the accepted exact types, or None for any; a function that checks and converts the items, or None)
Shape = tuple[frozenset[type] | None, Check | None]

_NAMES = {str: "a string", int: "an integer", bool: "true or false", bytes: "bytes", dict: "a map", float: "a number"}
_NAMES |= {tuple: "a list", list: "a list", type(None): "nothing"}


_FLAT = frozenset((str, bytes, int, bool, type(None)))


class Unknown(BadRequest):
    """A peer sent a kind of command or query, or a field, that this version does not know."""


class Malformed(Exception):
    """A value, or one inside it, has a wrong type."""


def encode_value(value: object) -> tuple[str, dict[str, object]]:
    """Return the kind of a command or query, and a map of its fields. Fields that hold their default are omitted."""
    cls: Any = type(value)
    required, optional = _encoding(cls)
    fields = {name: getattr(value, name) for name in required}
    for name, default in optional:
        field = getattr(value, name)
        if field is not default and field != default:
            fields[name] = field
    return cls.kind, fields


class Vocabulary:
    """The commands or queries that a receiver understands, by kind."""

    def __init__(self, known: Iterable[type]) -> None:
        self._specs: dict[str, _Spec] = {}
        #: kind -> a function that builds the value from a map of its fields. It raises what `decode` raises.
        self.decoders: dict[str, Callable[[object], Any]] = {}
        for cls in known:
            kind = cls.kind  # type: ignore[attr-defined]
            if kind in self._specs:
                raise ValueError(f"two types are called {kind!r}")
            self._specs[kind] = spec = _spec_of(kind, cls)
            self.decoders[kind] = spec.decode

    def __contains__(self, kind: object) -> bool:
        return kind in self._specs

    def __iter__(self) -> typing.Iterator[str]:
        return iter(self._specs)

    def is_flat(self, kind: str) -> bool:
        """Return True if every field of this kind is a str, bytes, int, bool or None."""
        return all(
            accepted is not None and accepted <= _FLAT and inside is None
            for accepted, inside in self._specs[kind].shapes.values()
        )

    def decode(self, kind: str, fields: object) -> Any:
        """Decode a command or query that a peer sent. Raises BadRequest naming the invalid kind or field.

        For an unknown kind, or an unknown field of a command, the error is the subclass Unknown: the peer may be newer.
        """
        try:
            decode = self.decoders[kind]
        except KeyError, TypeError:
            raise Unknown(
                f"unknown kind {kind!r}: is the other side of a newer version?", Reason.UNKNOWN_REQUEST
            ) from None
        return decode(fields)


def decode_fields(row_type: type[tuple[object, ...]], fields: object, what: str) -> dict[str, Any]:
    """Validate a map of row fields that a peer sent, and return them. Raises BadRequest naming the invalid one."""
    if type(fields) is not dict:
        raise BadRequest(f"{what} must be a map, not {type(fields).__name__}")
    return _read_fields(_row_shapes(row_type), fields, what, lambda name: BadRequest(f"{what}: unknown field {name!r}"))


def _read_fields(
    shapes: dict[str, Shape], fields: dict[str, object], what: str, unknown: Callable[[object], BadRequest | None]
) -> dict[str, object]:
    """Return the validated fields. `unknown(name)` returns the error for an unknown field, or None to skip it."""
    values = {}
    for name, value in fields.items():
        try:
            accepted, inside = shapes[name]
        except KeyError, TypeError:
            if (error := unknown(name)) is not None:
                raise error from None
            continue
        if accepted is not None and type(value) not in accepted:
            raise BadRequest(f"{what}: field {name!r} must be {_expected(accepted)}, not {type(value).__name__}")
        if inside is not None:
            try:
                value = inside(value)
            except Malformed as e:
                raise BadRequest(f"{what}: field {name!r}: {e}") from None
        values[name] = value
    return values


def decode_row[R: tuple[object, ...]](row_type: type[R], fields: object, what: str, **fixed: object) -> R:
    """Build a row from the map of fields that a peer sent. Raises BadRequest.

    Values that are passed as keyword arguments override the peer's.
    """
    values = decode_fields(row_type, fields, what)
    values.update(fixed)
    try:
        return row_type(**values)
    except TypeError:
        defaults = row_type._field_defaults  # type: ignore[attr-defined]
        missing = [name for name in _row_shapes(row_type) if name not in values and name not in defaults]
        raise BadRequest(f"{what}: missing field {', '.join(missing)}") from None


def type_check(*hints: object) -> Check:
    """Return a function that raises Malformed unless a decoded value has one of the types `hints`."""
    return functools.partial(_checked, _union([_shape(hint) for hint in hints]))


# -- compiled once per type ---------------------------------------------------------------------------------------


class _Spec:
    def __init__(self, kind: str, cls: Any) -> None:
        self.kind = kind
        self.cls = cls
        self.is_strict = hasattr(cls, "apply")  # a command

    @functools.cached_property
    def required(self) -> frozenset[str]:
        return frozenset(_encoding(self.cls)[0])

    @functools.cached_property
    def shapes(self) -> dict[str, Shape]:
        """The type check of each field. They are built on first use, which shortens the start."""
        hints = typing.get_type_hints(self.cls)
        return {name: _shape(hints[name]) for name in self.cls.__struct_fields__}

    def decode(self, fields: object) -> object:
        """Build the value from a map of its fields. Raises BadRequest naming the invalid field, or Unknown."""
        if type(fields) is not dict:
            raise BadRequest(f"{self.kind}: the fields must be a map, not {type(fields).__name__}")
        values = _read_fields(self.shapes, fields, self.kind, self._unknown)
        if not self.required <= values.keys():
            missing = ", ".join(sorted(self.required - values.keys()))
            raise BadRequest(f"{self.kind}: missing field {missing}")
        return self.cls(**values)

    def _unknown(self, name: object) -> Unknown | None:
        if not self.is_strict:
            return None
        return Unknown(f"{self.kind}: unknown field {name!r}: is the sender of a newer version?")


_spec_of = functools.cache(_Spec)  # most commands are in several vocabularies


@functools.cache
def _encoding(cls: Any) -> tuple[tuple[str, ...], tuple[tuple[str, object], ...]]:
    fields = structs.fields(cls)
    required = tuple(f.name for f in fields if f.required)
    return required, tuple((f.name, _default(f)) for f in fields if not f.required)


@functools.cache
def _row_shapes(row_type: type) -> dict[str, Shape]:
    hints = typing.get_type_hints(row_type)
    return {name: _shape(hints[name]) for name in row_type._fields}  # type: ignore[attr-defined]


def _default(field: structs.FieldInfo) -> object:
    if field.default_factory is not NODEFAULT:
        return field.default_factory()
    return field.default


def _shape(hint: Any) -> Shape:
    if hint is Any or hint is object:
        return None, None
    origin = typing.get_origin(hint)
    arguments = typing.get_args(hint)
    if origin is typing.Union or origin is types.UnionType:
        return _union([_shape(a) for a in arguments])
    if origin is typing.Literal:
        return frozenset(type(a) for a in arguments), None
    if origin is tuple or hint is tuple:
        if not arguments:
            return frozenset((tuple, list)), tuple
        if len(arguments) == 2 and arguments[1] is Ellipsis:
            return frozenset((tuple, list)), _list_of(_shape(arguments[0]))
        return frozenset((tuple, list)), _record_of([_shape(a) for a in arguments])
    if origin is dict or hint is dict or origin is Mapping:
        if not arguments or arguments in ((str, Any), (str, object)):
            return frozenset((dict,)), None
        return frozenset((dict,)), _map_of(_shape(arguments[0]), _shape(arguments[1]))
    if hasattr(hint, "_fields"):
        return frozenset((tuple,)), _row_of(hint)
    if hint is None:
        return frozenset((type(None),)), None
    if hint is float:
        return frozenset((float, int)), None
    if hint not in _NAMES:
        raise TypeError(f"a decoded value cannot be checked against {hint!r}")
    return frozenset((hint,)), None


def _union(shapes: list[Shape]) -> Shape:
    if len(shapes) == 1:
        return shapes[0]
    accepted: frozenset[type] = frozenset()
    insides: dict[type, Check] = {}
    for types_, inside in shapes:
        if types_ is None:
            return None, None
        accepted |= types_
        if inside is not None:
            insides |= {kind: _either(insides[kind], inside) if kind in insides else inside for kind in types_}
    if not insides:
        return accepted, None
    return accepted, lambda value: insides[type(value)](value) if type(value) in insides else value


def _either(first: Check, second: Check) -> Check:
    def check(value: object) -> object:
        try:
            return first(value)
        except Malformed:
            return second(value)

    return check


def _checked(shape: Shape, value: object) -> object:
    accepted, inside = shape
    if accepted is not None and type(value) not in accepted:
        raise Malformed(f"expected {_expected(accepted)}, not {type(value).__name__}")
    return inside(value) if inside is not None else value


def _list_of(shape: Shape) -> Callable[[Sequence[object]], object]:
    accepted, inside = shape
    if accepted is None:
        return tuple

    def check(values: Sequence[object]) -> object:
        if inside is not None:
            return tuple([_checked(shape, value) for value in values])
        for value in values:
            if type(value) not in accepted:
                raise Malformed(f"expected {_expected(accepted)}, not {type(value).__name__}")
        return tuple(values)

    return check


def _record_of(shapes: list[Shape]) -> Callable[[Sequence[object]], object]:
    def check(values: Sequence[object]) -> object:
        if len(values) != len(shapes):
            raise Malformed(f"expected {len(shapes)} items, not {len(values)}")
        return tuple([_checked(shape, value) for shape, value in zip(shapes, values)])

    return check


def _row_of(row_type: Any) -> Check:
    """Check a named tuple. Another version's may lack the fields that have defaults, and may have additional ones."""
    shapes = list(_row_shapes(row_type).values())
    required = len(shapes) - len(row_type._field_defaults)

    def check(values: Sequence[object]) -> object:
        if len(values) < required:
            raise Malformed(f"expected {required} fields, not {len(values)}")
        for (accepted, inside), value in zip(shapes, values):
            if accepted is not None and type(value) not in accepted:
                raise Malformed(f"expected {_expected(accepted)}, not {type(value).__name__}")
            if inside is not None:
                inside(value)
        return values

    return check


def _map_of(key: Shape, value: Shape) -> Callable[[dict[object, object]], object]:
    def check(values: dict[object, object]) -> object:
        if not values:
            return values
        return {_checked(key, k): _checked(value, v) for k, v in values.items()}

    return check


def _expected(accepted: frozenset[type]) -> str:
    return " or ".join(sorted({_NAMES.get(t, t.__name__) for t in accepted}))
