"""Libraries without what they import and Rostra never uses. That would be 6 MB of an agent which may take 60.

aiohttp's `__init__.py` brings its whole client, which parses the system's roots twice. structlog's brings its adapters
for other frameworks, and greenlet where that is installed. `bench/agent/checks.py` measures what is left.
"""

from __future__ import annotations

import importlib.util
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import Any


def skip_init(package: str, **names: str) -> None:
    """The modules of `package` are imported one by one. Its `__init__.py` runs when somebody wants a name from there
    that is not among `names`, so an application that shares the process gets the whole library."""
    spec = None if package in sys.modules else importlib.util.find_spec(package)
    if spec is None or (loader := spec.loader) is None:
        return
    module, alone = importlib.util.module_from_spec(spec), threading.RLock()

    def missing(name: str) -> Any:
        if importlib.util.find_spec(f"{package}.{name}"):
            return importlib.import_module(f"{package}.{name}")
        with alone:  # other threads wait here until all names are there
            if vars(module).get("__getattr__") is missing:
                loader.exec_module(module)
            if vars(module).get("__getattr__") is missing:  # else the library has one of its own
                del vars(module)["__getattr__"]
        return getattr(module, name)

    vars(module).update(names, __getattr__=missing)
    sys.modules.setdefault(package, module)


@contextmanager
def put_off(*modules: str) -> Iterator[None]:
    """The block may import functions of these modules, and no other names. The first call of one loads its module."""
    absent = [name for name in modules if name not in sys.modules]
    sys.modules.update({name: _StandIn(name) for name in absent})
    try:
        yield
    finally:
        for name in absent:
            del sys.modules[name]


class _StandIn(ModuleType):
    def __getattr__(self, name: str) -> Callable[..., Any]:
        if name.startswith("_"):
            raise AttributeError(name)
        return lambda *args, **more: getattr(importlib.import_module(self.__name__), name)(*args, **more)
