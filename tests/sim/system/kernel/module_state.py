"""Gives each simulated process its own copy of the state in the product's modules.

The state is found by three rules, so that new state needs no entry here:

1. A variable that a function rebinds with `global`. Its module's function caches may depend on it, and are included.
2. A private variable in lower case that holds a container.
3. An instance of a class that owns threads or timers.
"""

import copy
import copyreg
import functools
import operator
import os
import re
import sys
import weakref
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import ModuleType
from typing import Any

from tests.sim.system.kernel.scheduler import Process, kernel

_REBOUND = re.compile(r"^ +global ([\w, ]+)", re.MULTILINE)
_PRIVATE = re.compile(r"_[a-z][a-z0-9_]*")
_CONTAINERS = (dict, list, set, deque, weakref.WeakValueDictionary)
_OWNERS = {ThreadPoolExecutor.__name__, "SideThreads", "Resolver", "RateLimited"}
#: The constants that a process derives from its environment. The simulated systemd sets them.
_FROM_ENVIRONMENT = {"PASSED_FDS", "IS_AWAITED"}

#: For each variable: its module's namespace, its name, and its initial value.
_namespaces: list[dict[str, Any]] = []
_names: list[str] = []
_initial: list[Any] = []
_loaded: Process | None = None


class ProcessLocal:
    """Stands for the running process's copy of an object."""

    def __init__(self, template: object) -> None:
        self._template = template

    def __getattr__(self, name: str) -> Any:
        copies = kernel.process.local_objects
        if id(self) not in copies:
            copies[id(self)] = copy.deepcopy(self._template)
        return getattr(copies[id(self)], name)


def find() -> None:
    """Find the state. Call this once, after all modules of the product are imported."""
    for module in [module for name, module in sys.modules.items() if name.startswith("rostra.")]:
        namespace = vars(module)
        state = _state_names(module)
        _namespaces.extend([namespace] * len(state))
        _names.extend(state)
        _initial.extend(namespace[name] for name in state)
        for name, value in namespace.items():
            if type(value).__name__ in _OWNERS and name not in state:
                namespace[name] = ProcessLocal(value)
    kernel.load_module_state = _load
    limited_map = sys.modules["rostra.runtime.caches.limited_map"].LimitedMap
    copyreg.pickle(limited_map, lambda empty: (limited_map, (empty.limit,)))  # for `deepcopy`


def fresh(**from_environment: object) -> list[Any]:
    """Return the state of a process that has just imported the product."""
    return [from_environment.get(name, _copy(value)) for name, value in zip(_names, _initial)]


def _state_names(module: ModuleType) -> list[str]:
    source = Path(module.__file__ or os.devnull).read_text()
    rebound = {name for names in _REBOUND.findall(source) for name in names.replace(",", " ").split()}
    return [
        name
        for name, value in vars(module).items()
        if name in rebound | _FROM_ENVIRONMENT
        or (_PRIVATE.fullmatch(name) and (isinstance(value, _CONTAINERS) or (rebound and _is_cache(value))))
    ]


def _is_cache(value: object) -> bool:
    return hasattr(value, "cache_parameters")


def _copy(value: Any) -> Any:
    if _is_cache(value):
        return functools.lru_cache(**value.cache_parameters())(value.__wrapped__)
    if isinstance(value, _CONTAINERS):
        return copy.copy(value)
    return copy.deepcopy(value) if type(value).__name__ in _OWNERS else value


def _load(process: Process) -> None:
    global _loaded
    if process is _loaded:
        return
    if _loaded is not None:  # with `map`, because this runs at every switch between processes
        _loaded.module_state = list(map(operator.getitem, _namespaces, _names))
    list(map(operator.setitem, _namespaces, _names, process.module_state))
    _loaded = process
