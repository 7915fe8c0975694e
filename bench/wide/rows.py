"""The rows of the report: each case in each of its modes."""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from fnmatch import fnmatchcase

from bench.wide.table.cases import all_cases, is_shared
from bench.wide.table.steps import Case, Cli, Dns, Http


class Mode(StrEnum):
    FIRST = "first"
    REPEATED = "repeated"
    CHANGED = "changed"
    WRITE = "write"
    COMMAND = "command"


@dataclass(frozen=True, slots=True)
class Row:
    case: Case
    mode: Mode
    is_shared: bool

    @property
    def name(self) -> str:
        return self.case.name


def select(globs: Sequence[str] = (), modes: Sequence[Mode] = ()) -> list[Row]:
    """Return the rows with one of these modes whose name contains a match of one of these globs. Empty means all."""
    cases = [case for case in all_cases() if any(fnmatchcase(case.name, f"*{glob}*") for glob in globs or ["*"])]
    rows = [Row(case, mode, is_shared(case)) for case in cases for mode in modes_of(case)]
    return [row for row in rows if not modes or row.mode in modes]


def modes_of(case: Case) -> list[Mode]:
    if isinstance(case.step, Cli):
        return [Mode.COMMAND]
    if not case.is_read:
        is_preview = isinstance(case.step, Http) and case.step.method == "GET"
        return [Mode.FIRST if is_preview else Mode.WRITE]
    modes = [Mode.FIRST] if case.first or not isinstance(case.step, Dns) else []
    modes.append(Mode.REPEATED)
    if case.change:
        modes.append(Mode.CHANGED)
    return modes
