"""Review configuration files key by key, for `rostra migrate check`.

The files go through the agent's own loader, so the results are those of a real start. The explanations come from the
settings table, from `ignored.py`, and from the loader's errors and warnings.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from rostra.agent.config.ignored import IGNORED_BY_NAME
from rostra.agent.config.loading import Loading
from rostra.agent.config.problems import ConfigErrors
from rostra.agent.settings.table import SETTINGS

if TYPE_CHECKING:
    from rostra.runtime.parsing import hcl

VERDICTS = ("applied", "overridden", "ignored", "warning", "unsupported", "refused")
APPLIED, OVERRIDDEN, IGNORED, WARNING, UNSUPPORTED, REFUSED = VERDICTS
_NOT_SUPPORTED = "not supported: "


class Finding(NamedTuple):
    """The verdict on one key. `where` is file:line:column, or empty if no file sets the key."""

    where: str
    key: str
    verdict: str
    detail: str


class Unreadable(ConfigErrors):
    """A file cannot be read or parsed, so no review is possible."""


class _Key(NamedTuple):
    where: str
    name: str  # dotted, as in the tables
    written: str
    value: object
    setting: str  # the field of Config, if there is one


class _Recording(Loading):
    """A configuration loader that records each recognized key and its position. A whole service, check or watch
    definition is recorded as one key.
    """

    def __init__(self) -> None:
        super().__init__()
        self.keys: list[_Key] = []

    def known(
        self, document: hcl.Document, value: dict[str, object], names: Mapping[str, object], prefix: str
    ) -> Iterator[tuple[str, str, object, str]]:
        for name, raw, item, where in super().known(document, value, names, prefix):
            if isinstance(node := names[name], str):
                self.keys.append(_Key(where, prefix + name, prefix + raw, item, node if node in SETTINGS else ""))
            yield name, raw, item, where


def review(paths: Sequence[str], format: str = "") -> list[Finding]:
    """Return the findings for these files and directories, in the order of their lines. Raises Unreadable."""
    loading = _Recording()
    flags = [("config-format", format)] * bool(format) + [("config-file", path) for path in paths]
    files = []
    for path in loading.config_paths(flags):
        files.append(path)
        loading.read_file(path, format)
    if loading.is_incomplete:
        raise Unreadable(loading.problems)
    with suppress(ConfigErrors):
        loading.finish(None)

    findings = [Finding(one.where, one.key, REFUSED, one.message) for one in loading.problems]
    keys = {key.where: key for key in loading.keys}
    for text in loading.warnings:
        where, _, message = text.partition(": ")
        if where in keys:
            if keys[where].setting:  # the others have the verdict of their table
                detail = message.partition(": ")[2] or message
                is_missed = text in loading.exposures or detail.startswith(_NOT_SUPPORTED)
                verdict = UNSUPPORTED if is_missed else WARNING
                findings.append(Finding(where, keys[where].written, verdict, detail.removeprefix(_NOT_SUPPORTED)))
        elif not text.startswith("accepted because"):  # that one lists the ignored keys
            findings.append(Finding("", "", UNSUPPORTED if text in loading.exposures else WARNING, text))
    reported = {finding.where for finding in findings}
    findings += [_verdict(loading, key) for key in loading.keys if key.where not in reported]
    for kind, definitions in (("service", loading.services), ("check", loading.checks), ("watch", loading.watches)):
        for one in definitions:
            if one.where not in reported:
                name = next(filter(None, map(one.value.get, ("id", "check_id", "name", "type"))), "")
                findings.append(Finding(one.where, kind, APPLIED, f'Defines the {kind} "{name}".'))

    def position(finding: Finding) -> tuple[int, list[int]]:
        file, *numbers = finding.where.rsplit(":", 2)
        return files.index(file) if file in files else len(files), [int(one) for one in numbers if one.isdecimal()]

    return sorted(findings, key=position)


def _verdict(loading: Loading, key: _Key) -> Finding:
    if not key.setting:
        row = IGNORED_BY_NAME[key.name]
        is_missed = row.warns_if is not None and row.warns_if(key.value)
        return Finding(key.where, key.written, UNSUPPORTED if is_missed else IGNORED, row.reason)
    if key.name in loading.unused:
        return Finding(key.where, key.written, IGNORED, "it has no effect in this configuration, as on a client agent")
    setting = SETTINGS[key.setting]
    last = loading.given.get(key.name)
    if last is not None and last.where != key.where and not setting.kind.combine:
        return Finding(key.where, key.written, OVERRIDDEN, f"it is set again at {last.where}")
    return Finding(key.where, key.written, APPLIED, setting.help)
