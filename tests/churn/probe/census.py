"""Counts what a Python process holds: its objects by type, and the items of its containers by owner."""

import gc
import json
import re
import socket
import threading
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from types import FunctionType, MemberDescriptorType, ModuleType

CONTAINERS = (dict, list, set, frozenset, deque, tuple)


def serve(path: str) -> None:
    """Send a census as JSON to each client of a Unix socket."""
    listener = socket.create_server(path, family=socket.AF_UNIX)

    def respond() -> None:
        while True:
            with listener.accept()[0] as client:
                client.sendall(json.dumps(take()).encode())

    threading.Thread(target=respond, daemon=True).start()


def take() -> Counter[str]:
    _empty_limited_caches()
    objects = gc.get_objects()
    counts: Counter[str] = Counter()
    for kind, count in Counter(map(type, objects)).items():
        counts[f"objects {kind.__module__}.{kind.__qualname__}"] += count
    for owner in objects:
        for name, value in _variables(owner):
            if isinstance(value, CONTAINERS):
                counts[f"items {name}"] += _items(value)
    objects.clear()  # it may contain this frame
    return counts


def _empty_limited_caches() -> None:
    re.purge()
    for one in gc.get_objects():
        if type(one) is type(_slots) and one.cache_info().maxsize:
            one.cache_clear()


def _variables(owner: object) -> Iterator[tuple[str, object]]:
    """Yield the variables of one of Rostra's modules, classes, closures or instances."""
    kind = type(owner)
    if kind is FunctionType:
        if owner.__closure__ and str(owner.__module__).startswith("rostra"):
            for name, cell in zip(owner.__code__.co_freevars, owner.__closure__):
                with suppress(ValueError):  # the cell is empty
                    yield f"{owner.__qualname__}.{name}", cell.cell_contents
    elif kind is ModuleType or issubclass(kind, type):
        if str(owner.__name__ if kind is ModuleType else owner.__module__).startswith("rostra"):
            for name, value in vars(owner).copy().items():
                if not name.startswith("__"):
                    yield f"{owner.__name__}.{name}", value
    elif (slots := _slots(kind)) is not None:
        variables = getattr(owner, "__dict__", {}) | {name: getattr(owner, name, None) for name in slots}
        label = kind.__qualname__
        if "rows" in variables and isinstance(variables.get("name"), str):  # a table of the state
            label += f"({variables['name']})"
        for name, value in variables.items():
            yield f"{label}.{name}", value


@cache
def _slots(kind: type) -> list[str] | None:
    """Return the slots of a class, or None if the variables of its instances are not counted."""
    if not str(kind.__module__).startswith(("rostra", "sortedcontainers")):
        return None
    return [name for base in kind.__mro__ for name, one in vars(base).items() if type(one) is MemberDescriptorType]


def _items(container: object, depth: int = 3) -> int:
    """Return the length of a container, plus that of the mutable ones in it. A ring buffer cannot leak."""
    if isinstance(container, deque) and container.maxlen:
        return 0
    inner = gc.get_referents(container) if depth else ()  # unlike iteration, this is safe while other threads run
    return len(container) + sum(_items(one, depth - 1) for one in inner if isinstance(one, (dict, list, set, deque)))
