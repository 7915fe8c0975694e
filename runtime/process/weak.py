"""Callbacks from a part to its owner that make no reference cycle, so both are freed without the garbage collector."""

import weakref
from collections.abc import Callable
from types import MethodType
from typing import Any, cast


def weakly[F: Callable[..., Any]](callback: F) -> F:
    """Wrap a bound method so that it does not keep its object alive. Once that is gone, a call does nothing.

    Any other callable is returned unchanged.
    """
    if not isinstance(callback, MethodType):
        return callback
    function = callback.__func__
    reference = weakref.ref(callback.__self__)

    def call(*args: object) -> object:
        owner = reference()
        return None if owner is None else function(owner, *args)

    return cast(F, call)
