"""Libraries without what they import and Rostra never uses. That would be 6 MB of an agent which may take 60.

aiohttp's `__init__.py` brings its whole client, which parses the system's roots twice. structlog's brings its adapters
for other frameworks, and greenlet where that is installed. `bench/checks.py` measures what is left.
"""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import Any


def skip_init(package: str, **names: str) -> None:
    """From now on the modules of `package` are imported one by one, and the package itself has only these `names`."""
    if package not in sys.modules and (spec := importlib.util.find_spec(package)):
        module = importlib.util.module_from_spec(spec)
        vars(module).update(names)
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
