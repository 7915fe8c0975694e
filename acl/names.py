"""Recognize names that were evidently not meant literally, and find the names that were meant.

Rules and intentions compare names character by character. Users bring patterns from Vault and from shells, and rules
without `_prefix` from Consul before 1.4. Templates leave lists and spaces behind.
"""

import re
from typing import NamedTuple

#: A glob, the `.*` of a regular expression, or the `+` that stands for one segment of a path in Vault.
_WILDCARD = re.compile(r"\.?\*|(?<![^/])\+(?![^/])")
#: A segment such as `*.example.com`, under which programs store a wildcard certificate.
_WILDCARD_HOST = re.compile(r"(?<![^/])\*(?=(?:\.[\w-]+){2,}(?:/|$))")
#: A variable that a shell or a template engine should have replaced.
UNEXPANDED = re.compile(r"\$\{[^{}]+\}|\{\{[^{}]+\}\}")


class Meant(NamedTuple):
    """Why a name is a mistake, and each (name, is_prefix) to write in its place."""

    reason: str
    names: tuple[tuple[str, bool], ...]


def parts_of_list(name: str) -> list[str]:
    """Return the names in a list such as `batch,cron` or `['batch']`, or [] if the name is no list."""
    if "," not in name and not (name.startswith("[") and name.endswith("]")):
        return []
    return [part for one in name.split(",") if (part := one.strip("[]'\" "))] or ["NAME"]


def meant_by_rule(resource: str, name: str, is_prefix: bool) -> Meant | None:
    """Return what the name in an ACL rule was meant to be, or None if it is plausible as it is."""
    found = _mistake(resource, name, is_prefix)
    if found is None:
        return None
    repaired = ((_mistake(resource, *one), one) for one in found.names)  # as in "/secret/*"
    return found._replace(names=tuple(each for again, one in repaired for each in (again.names if again else (one,))))


def _mistake(resource: str, name: str, is_prefix: bool) -> Meant | None:
    is_key = resource == "key"
    if UNEXPANDED.search(name):
        return Meant("its variable was not replaced by a value", ((UNEXPANDED.sub("VALUE", name), is_prefix),))
    # A comma is ordinary in a key, as in cn=web,dc=example.
    if (parts := parts_of_list(name)) and (
        not is_key or "/," in name or (", " in name and "=" not in name) or name.startswith(("['", '["'))
    ):
        return Meant("it is one name, not a list", tuple((part, is_prefix) for part in parts))
    if name != name.strip():
        return Meant("the space around it is part of the name", ((name.strip(), is_prefix),))
    if wildcard := _WILDCARD.search(_WILDCARD_HOST.sub("_", name) if is_key else name):
        start = name[: wildcard.start()].removeprefix("^")
        if wildcard[0] == ".*" and not name.startswith("^") and not start.endswith("/") and start:
            start += "."  # a glob such as "db.*"
        return Meant("a name has no wildcards, and a rule covers one name or a prefix", ((start, True),))
    if is_key and name.startswith("/"):
        return Meant("keys are written without a leading slash", ((name.lstrip("/"), is_prefix),))
    if not is_prefix and (not name or (is_key and name.endswith("/"))):
        return Meant("without _prefix, a rule covers only that exact name", ((name, True),))
    return None
