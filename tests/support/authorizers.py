"""Authorizers for tests: one that refuses all, and one that grants reads and writes by name."""

from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class Nothing:
    """An authorizer that denies everything."""

    def __getattr__(self, name: str) -> Any:
        return lambda *_: False


@dataclass(frozen=True)
class Only:
    """An authorizer that allows everything on names with the given prefix, and nothing else."""

    prefix: str

    def __getattr__(self, name: str) -> Any:
        return lambda *names: all(each.startswith(self.prefix) for each in names) if names else False
