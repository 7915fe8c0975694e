"""The state of a configuration load: values, their origins, problems and warnings.

`loading.py` fills it from flags and files, and `rules.py` validates the settings against each other.
"""

import os
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from rostra.agent.definitions.values import TOKEN, Kind
from rostra.agent.settings.table import SETTINGS, Definition
from rostra.agent.settings.tolerant import Unusable
from rostra.agent.settings.writers import Writer

#: Returned in place of a value whose problem has been reported.
BAD = object()


class Problem(NamedTuple):
    """One configuration error. `where` is `file:line:column`, `-flag` or empty; `key` is the dotted key or empty."""

    where: str
    key: str
    message: str

    def __str__(self) -> str:
        return ": ".join(part for part in (self.where, self.key, self.message) if part)


class ConfigErrors(Exception):
    """All problems of a configuration; `str(e)` has one line for each."""

    def __init__(self, problems: Sequence[Problem]) -> None:
        super().__init__("\n".join(str(p) for p in problems))
        self.problems = tuple(problems)


class Given(NamedTuple):
    """The value of one configuration key or flag, and where it was set. `key` is empty for a flag."""

    value: object
    where: str
    key: str


class LoadState:
    """Everything that one load has collected so far."""

    def __init__(self) -> None:
        self.given: dict[str, Given] = {}  # by key; `choose` makes `values` of it
        self.values: dict[str, Any] = {}
        self.origins: dict[str, tuple[str, str]] = {}  # field → (where, key)
        self.problems: list[Problem] = []
        self.warnings: list[str] = []
        self.concerns: list[str] = []
        self.exposures: list[str] = []
        self.tolerated: list[str] = []  # see `tolerated.py`
        self.ignored: dict[str, Given] = {}  # by the name in `ignored.py`
        self.unused: dict[str, None] = {}  # for the one warning about harmless keys
        self.skipped_files: list[str] = []  # of configuration directories
        self.texts_with_repeats: dict[str, str] = {}  # by file name; a repeated key has replaced an earlier one
        self.sources: dict[str, object] = {}
        self.writer: Writer | None = None  # secrets are read with this user's permissions, see `settings/writers.py`
        self.is_reload = False
        self.had_check_tls = False  # the agent that reloads has files for checks, and must not lose them
        self.services: list[Definition] = []
        self.checks: list[Definition] = []
        self.watches: list[Definition] = []
        self.is_incomplete = False  # a source was unreadable, so missing settings are not reported

    def problem(self, where: str, key: str, message: str) -> None:
        self.problems.append(Problem(where, key, message))

    def unreadable(self, where: str, message: str) -> None:
        """Report a flag or file whose settings cannot be read."""
        self.is_incomplete = True
        self.problem(where, "", message)

    def concern(self, where: str, key: str, message: str) -> None:
        """Add a warning that `rostra doctor` repeats: the agent starts, but does not do all that its files ask for."""
        text = str(Problem(where, key, message))
        if text not in self.concerns:
            self.warnings.append(text)
            self.concerns.append(text)

    def exposure(self, where: str, key: str, message: str) -> None:
        """Add a security warning, which makes `rostra doctor` fail: the node may be less protected than its files
        suggest.
        """
        self.concern(where, key, message)
        if (text := str(Problem(where, key, message))) not in self.exposures:
            self.exposures.append(text)

    def named(self, key: str) -> bool:
        return any(p.key == key for p in self.problems)

    def put(self, key: str, kind: Kind, given: Given) -> None:
        """Record the value of `key`. It replaces an earlier value, unless `kind` combines values, as it does
        for lists.
        """
        if kind.combine and key in self.given:
            given = given._replace(value=kind.combine(self.given[key].value, given.value))
        self.given[key] = given

    def choose(self) -> None:
        """Set each setting from the key with the highest precedence among those given, regardless of file order."""
        for name, setting in SETTINGS.items():
            ranked = [self.given[key] for key in (*(setting.keys or [name]), *setting.inherits) if key in self.given]
            if not ranked:
                continue
            chosen, *others = ranked
            value = chosen.value
            for other in others:
                if setting.kind.combine:
                    value = setting.kind.combine(other.value, value)
                elif other.value != value and other.key in setting.keys and _is_alias(other.key, chosen.key):
                    self.concern(other.where, other.key, f"overridden by {chosen.key} ({chosen.where}); remove one")
            self.values[name] = value
            self.origins[name] = (chosen.where, chosen.key)

    def watch(self, path: str) -> None:
        """Note a file or directory for `auto_reload_config`. Call it before reading, so that no change is missed."""
        self.sources.setdefault(path, stamp(path))

    def convert[T](self, read: Callable[[T], object], kind: Kind, raw: T, where: str, key: str) -> object:
        try:
            return read(raw)
        except Unusable as e:
            self.concern(where, key, str(e))
            return e.replacement
        except TypeError:
            shown = f'"{raw}"' if where.startswith("-") and not key and isinstance(raw, str) else describe(raw)
            if kind is TOKEN and type(raw) in (int, float):
                shown = "a number"
            self.problem(where, key, f"must be {kind.expects}, not {shown}")
        except ValueError as e:
            self.problem(where, key, str(e))
        return BAD

    def reject_setting(self, field_name: str, message: str) -> None:
        """Report a problem with a setting's value, at the position where it was set."""
        self.problem(*self.origin(field_name), message)

    def origin(self, field_name: str) -> tuple[str, str]:
        """Return the position and key by which a setting was given."""
        return self.origins.get(field_name, ("", SETTINGS[field_name].name))


def _is_alias(key: str, other: str) -> bool:
    """Return whether two keys of one setting are aliases, such as an old and a new name.

    An HTTPS-specific key and a general key are not aliases, because the HTTPS key is meant to override the general key.
    """
    return ("https" in key) == ("https" in other)


def is_hidden_or_backup(name: str) -> bool:
    return name.startswith((".", "#")) or name.endswith("~")


def stamp(path: str) -> object:
    """Return a value that changes when a file is written or replaced, or a directory gains or loses an entry."""
    try:
        if os.path.isdir(path):
            return sorted(name for name in os.listdir(path) if not is_hidden_or_backup(name))
        about = os.stat(path)
    except OSError:
        return None
    return about.st_ino, about.st_size, about.st_mtime_ns, about.st_ctime_ns


def describe(value: object) -> str:
    """Describe a value for an error message, without quoting strings, which may be secret or long."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if value is None:
        return "null"
    if isinstance(value, int | float):
        return f"the number {value}"
    if isinstance(value, str):
        return "a string"
    return "a list" if isinstance(value, list) else "a block"
