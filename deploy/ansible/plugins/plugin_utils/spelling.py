"""Find the variables that are probably meant for Rostra, but that no role reads."""

from __future__ import annotations

import re
from collections.abc import Mapping
from difflib import SequenceMatcher
from functools import cache
from typing import Any

from .templates import names_used_by
from .variables import COLLECTION, OF_OTHER_ROLES, OF_PLAYBOOKS, PREFIX, SPECS

KNOWN = (*SPECS, *OF_OTHER_ROLES, *OF_PLAYBOOKS)
_SIMILARITY_MIN = 0.8
#: `rostra_`, also in another letter case or with one slip.
_PREFIX = re.compile(r"(?i)(r[ost]{2,4}r?a|rostr|ostra|rostar|rost?ra[a-z](?=[_-]))[_-]*")
#: The variables of the Ansible role for Consul that are agent settings here.
_OF_CONSUL_ROLE = re.compile(
    r"(acl|tls|encrypt|autopilot|ports|syslog|retry|advertise|addresses|auto_encrypt|enable)(_.*)?|domain|alt_domain"
    r"|recursors|log_(level|file|path)|node_meta|performance|limits|ui|bootstrap_expect|connect_enabled|config_custom"
)


def unknown_names(raw: Mapping[str, Any]) -> list[str]:
    """Return the variables with the prefix that are neither documented, nor the roles' own, nor used by another."""
    names = [name for name in map(str, raw) if name not in KNOWN and name not in _INTERNAL and _PREFIX.match(name)]
    if not names:
        return []
    used = names_used_by([raw[name] for name in (*KNOWN, *names) if name in raw])
    return [name for name in names if name not in used]


@cache
def nearest(name: str) -> str:
    """Return the documented variable of which this is a misspelling, or ""."""
    rest = _rest(name)
    scores = {known: _similarity(rest, known.removeprefix(PREFIX)) for known in KNOWN}
    best = max(scores, key=scores.__getitem__)
    return best if scores[best] >= _SIMILARITY_MIN else ""


def warning(name: str) -> str:
    """Return the warning about an unknown variable, or "" if it is probably the user's own."""
    if nearest(name):
        return f"{name} is not a variable of Rostra, and has no effect. Did you mean {nearest(name)}?"
    if _OF_CONSUL_ROLE.fullmatch(_rest(name)):
        return f"{name} is not a variable of Rostra, and has no effect. Put the agent's settings into rostra_config"
    return ""


def _rest(name: str) -> str:
    prefix = _PREFIX.match(name)
    return name[prefix.end() if prefix else 0 :].lower().replace("-", "_")


def _similarity(given: str, known: str) -> float:
    if _singular(given) == _singular(known):
        return 1.0
    if given.startswith((f"{known}_", f"{_singular(known)}_")) and given.count("_") > known.count("_"):
        return 0.0  # such as rostra_intentions_of_web or rostra_service_port
    ratio = SequenceMatcher(None, given, known).ratio()
    is_slip = len(given) == len(known) and (sorted(given) == sorted(known) or sum(map(str.__ne__, given, known)) == 1)
    return max(ratio, _SIMILARITY_MIN) if is_slip else ratio


def _singular(name: str) -> str:
    return re.sub(r"ies$", "y", name.replace("_", "")).removesuffix("s")


def _internal_names() -> frozenset[str]:
    """Return the variables that the roles, the playbooks and the inventory plugin set themselves."""
    files = [*COLLECTION.glob("roles/*/[tv]*/*.yml"), *COLLECTION.glob("playbooks/*.yml")]
    setting = re.compile(r"(?m)^ *(?:(rostra_\w+):|(?:register|loop_var): (\w+))")
    found = {key or value for file in files for key, value in setting.findall(file.read_text())}
    return frozenset({*found, "rostra_node"})


_INTERNAL = _internal_names()
