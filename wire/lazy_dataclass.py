"""A `dataclass` decorator that generates the methods of a frozen class when its first instance is created.

`dataclasses` compiles six methods for each frozen class, which takes about a millisecond. A process declares hundreds
of commands and queries at startup, and uses few of them. The fields and slots exist at once, and instances behave and
perform as usual. `InitVar` is not supported, and a frozen class must use the same decorator as its base classes.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, TypeVar, dataclass_transform

T = TypeVar("T")

#: `__init__` is last, so that another thread cannot get an instance of an incomplete class.
_METHODS = ("__repr__", "__eq__", "__hash__", "__setattr__", "__delattr__", "__getstate__", "__setstate__", "__init__")


@dataclass_transform(field_specifiers=(dataclasses.field,))
def dataclass(*, frozen: bool = False, slots: bool = False, eq: bool = True) -> Callable[[type[T]], type[T]]:
    """Return a class decorator, like `dataclasses.dataclass`."""
    if frozen and slots and eq:
        return _declare
    return dataclasses.dataclass(frozen=frozen, slots=slots, eq=eq)


def _declare(body: Any) -> Any:
    if any(name in vars(body) for name in _METHODS):
        return dataclasses.dataclass(body, frozen=True, slots=True)

    def first_init(self: object, /, *args: object, **kwargs: object) -> None:
        for name in _METHODS:
            setattr(cls, name, getattr(_template(cls), name))
        cls.__init__(self, *args, **kwargs)

    body.__init__ = first_init
    cls = dataclasses.dataclass(body, init=False, repr=False, eq=False, slots=True)
    return cls


@functools.cache  # a discarded class would be a reference cycle
def _template(cls: Any) -> type:
    """Return an ordinary frozen dataclass with the fields of `cls`."""
    fields = [(field.name, field.type, field) for field in dataclasses.fields(cls)]
    namespace = {name: getattr(cls, name) for name in ("__doc__", "__post_init__") if hasattr(cls, name)}
    return dataclasses.make_dataclass(cls.__name__, fields, namespace=namespace, frozen=True, slots=True)
