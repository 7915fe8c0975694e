"""Refuse a configuration that asks for a protection which the agent would not apply.

The request may be in text that the loader does not use, or in a key that Rostra does not support. Each is refused
only if the agent would really be less protected. `tolerated.py` spares a node that already had the mistake
before its upgrade.
"""

import os
import re
from collections.abc import Iterator

from rostra.agent.config.ignored import IGNORED_BY_NAME
from rostra.agent.config.problems import LoadState, Problem
from rostra.agent.config.tolerated import refuse_if_new
from rostra.agent.settings.table import SETTINGS
from rostra.runtime.parsing import inputs

#: The settings that restrict access, unless they are false, empty or "allow".
RESTRICTIONS = (
    "acl_enabled",
    "acl_default_policy",
    "acl_lists_keys",
    "default_intention_policy",
    "token_management",
    "https_verify",
    "grpc_verify",
    "rpc_verify",
    "node_networks",
    "wan_networks",
    "allow_write_http_from",
    "http_block_endpoints",
    "check_targets",
    "token_dirs",
)
#: The name of a file that was disabled on purpose, of a copy, or of a template.
_SET_ASIDE = re.compile(
    r"(?i)\.(hcl|json)\s*\S|^readme"
    r"|[._-](disabled?|off|unused|bak|backup|old|orig|save|example|sample|dist|template|tmpl|tpl|ctmpl|j2|erb|in|md)$"
)
_CHARS_MAX = 1 << 20


def refuse_missing_protections(found: LoadState) -> None:
    for problem in (*_in_unused_text(found), *_in_unsupported_keys(found)):
        refuse_if_new(found, *problem)


def _in_unused_text(found: LoadState) -> Iterator[Problem]:
    for path in found.skipped_files:
        if keys := _missing(found, _text_unless_set_aside(path)):
            remedy = "end its name in .hcl or .json to apply it, or in .disabled to set it aside"
            yield Problem(path, "", f"this file is not read, so its {keys} would not apply: {remedy}")
    for name, text in found.texts_with_repeats.items():
        if keys := _missing(found, text):
            yield Problem(name, "", f"a repeated key replaces the earlier one, so {keys} would not apply: merge them")


def _text_unless_set_aside(path: str) -> str:
    if _SET_ASIDE.search(os.path.basename(path)) or not os.path.isfile(path):
        return ""
    try:
        return inputs.read_text(path, _CHARS_MAX)
    except OSError, inputs.InputError:
        return ""


def _missing(found: LoadState, text: str) -> str:
    """List the keys of `text` that ask for a restriction which no other part of the configuration decides."""
    if not text:
        return ""
    from rostra.runtime.parsing import hcl

    try:
        entries = hcl.parse_entries(text).entries
    except hcl.SyntaxProblem:
        return ""
    setting_of = {_folded(key): name for name in RESTRICTIONS for key in SETTINGS[name].keys}
    setting_of[_folded("acl_datacenter")] = "acl_enabled"
    missing: dict[str, None] = {}
    for key, value in _leaves(entries, ""):
        name = setting_of.get(_folded(key))
        if name and value and value != "allow" and not _is_decided(found, name, value):
            missing[key] = None
    return ", ".join(missing)


def _leaves(value: object, key: str) -> Iterator[tuple[str, object]]:
    """Yield each dotted key with its value, or with each item of its list. A block is also yielded as a whole."""
    if isinstance(value, dict):
        for name, item in value.items():
            yield from _leaves(item, f"{key}.{name}" if key else name)
        return
    if not isinstance(value, list):
        yield key, value
    if isinstance(value, list | tuple):
        for item in value:
            yield from _leaves(item, key)


def _folded(key: str) -> str:
    return key.replace("_", "").lower()


def _is_decided(found: LoadState, name: str, value: object) -> bool:
    if name == "http_block_endpoints":  # each item is a restriction of its own
        return isinstance(value, str) and value.startswith(tuple(found.values[name]))
    return name in found.origins or (name == "acl_enabled" and found.values[name])


def _in_unsupported_keys(found: LoadState) -> Iterator[Problem]:
    v = found.values
    asked = {"partition": "remove the key to accept that"}
    if v["server"] and v["acl_enabled"] and not v["token_management"]:
        asked["acl.msp_disable_bootstrap"] = "otherwise anyone could create the first management token"
    for name, detail in asked.items():
        row = IGNORED_BY_NAME[name]
        given = found.ignored.get(name)
        if given and row.warns_if and row.warns_if(given.value):
            del found.ignored[name]  # this message replaces its warning
            yield Problem(given.where, given.key, f"not supported: {row.reason}; {detail}")
