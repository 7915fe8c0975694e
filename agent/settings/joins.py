"""Reads the entries of `retry_join` and `start_join`: addresses, `exec=PROGRAM`, and `provider=CLOUD key=value ...`.

An entry may contain credentials, so no message quotes one. `agent/cluster/membership/discovery.py` runs the lookups.
"""

import re
from typing import NamedTuple

from rostra.agent.definitions.values import Secret
from rostra.agent.settings.addresses import expand_hosts, list_of

ENTRY_CHARS_MAX = 8192
SOURCES_MAX = 16
_PAIR = re.compile(r"""\s*([\w-]+)\s*=\s*("(?:[^"\\]|\\.)*"|'[^']*'|[^\s"']\S*)(?=\s|$)""")


class Provider(NamedTuple):
    """A cloud auto-join provider.

    `modules` names the Python modules of the provider's SDK. `selectors` lists the alternative sets of keys that select
    the instances. A `retry_join` entry must use exactly one of these sets.
    """

    modules: tuple[str, ...]
    selectors: tuple[tuple[str, ...], ...]
    options: tuple[str, ...]


PROVIDERS = {
    "aws": Provider(
        ("boto3",),
        (("tag_key", "tag_value"),),
        ("region", "addr_type", "access_key_id", "secret_access_key", "session_token", "service", "endpoint"),
    ),
    "gce": Provider(
        ("googleapiclient",),
        (("tag_value",), ("label_key", "label_value"), ("tag_value", "label_key", "label_value")),
        ("project_name", "zone_pattern", "credentials_file", "endpoint"),
    ),
    "azure": Provider(
        ("azure.identity", "azure.mgmt.network"),
        (("tag_name", "tag_value"), ("resource_group", "vm_scale_set")),
        ("subscription_id", "tenant_id", "client_id", "secret_access_key", "endpoint"),
    ),
}
#: Each may also be given as KEY_file=PATH or KEY_env=VARIABLE.
CREDENTIALS = ("access_key_id", "secret_access_key", "session_token")


class JoinSource(NamedTuple):
    """An entry that is looked up to get addresses.

    `label` is safe to show. `details` is JSON: the program and its arguments, or the provider's keys.
    """

    label: str
    provider: str  # "" for a program
    details: Secret


def _retry_join(text: str) -> list[str | JoinSource]:
    if not _is_source(text):
        return [*_start_join(text)]
    if len(text) > ENTRY_CHARS_MAX:
        raise ValueError(f"an entry has more than {ENTRY_CHARS_MAX} characters")
    text = text.strip()
    return [_program(text.removeprefix("exec=")) if text.startswith("exec=") else _cloud(text)]


def _start_join(text: str) -> list[str]:
    if _is_source(text):
        raise ValueError("takes only addresses and host names: use retry_join for provider= and exec=")
    return expand_hosts(text) if text else []


def _is_source(text: str) -> bool:
    return "=" in text.partition("{{")[0]


def _program(line: str) -> JoinSource:
    import json
    import shlex

    try:
        words = shlex.split(line)
    except ValueError:
        raise ValueError("exec= has a quote that is not closed") from None
    if not words or "=" in words[0] or "\0" in line:
        raise ValueError("exec= needs a program and its arguments, such as exec=/usr/local/bin/list-servers prod")
    return JoinSource(f"exec={words[0]}", "", Secret(json.dumps(words)))


def _cloud(text: str) -> JoinSource:
    import json

    keys = _pairs(text)
    name = keys.pop("provider", "")
    if name not in PROVIDERS:
        what = f"provider={name} is not supported" if re.fullmatch(r"[a-z0-9-]{1,20}", name) else "provider= is missing"
        raise ValueError(
            f"{what}: use provider=aws, gce or azure, or exec=PROGRAM with a program that prints addresses"
        )
    provider = PROVIDERS[name]
    selector = tuple(dict.fromkeys(key for one in provider.selectors for key in one if keys.get(key)))
    if selector not in provider.selectors:
        raise ValueError(f"provider={name} needs {', or '.join(' and '.join(one) for one in provider.selectors)}")
    if name == "aws" and keys.get("service") == "ecs":
        raise ValueError("provider=aws finds EC2 instances only: for service=ecs, use exec=PROGRAM")
    label = " ".join([f"provider={name}", *(f"{key}={keys[key]}" for key in selector)])
    return JoinSource(label, name, Secret(json.dumps(keys)))


def _pairs(text: str) -> dict[str, str]:
    pairs: dict[str, str] = {}
    at = 0
    while at < len(text):
        if not (match := _PAIR.match(text, at)):
            raise ValueError(f"expected key=value at character {at + 1} of an entry; quote a value that has spaces")
        key, value = match.groups()
        if key in pairs:
            raise ValueError(f"the key at character {match.start(1) + 1} of an entry is given twice")
        if value[0] == '"':
            value = re.sub(r'\\(["\\])', r"\1", value[1:-1])
        elif value[0] == "'":
            value = value[1:-1]
        pairs[key] = value
        at = match.end()
    return pairs


def unknown_keys(source: JoinSource) -> list[str]:
    """Return the keys of a cloud auto-join entry that its provider does not support, or not with their value.

    A key that may be a fragment of a credential is returned as "(not shown)".
    """
    import json

    provider = PROVIDERS[source.provider]
    known = {*provider.options, *(key for selector in provider.selectors for key in selector)}
    keys = json.loads(source.details.reveal())
    if keys.get("addr_type") not in ("private_v4", "public_v4", "public_v6"):
        known.discard("addr_type")
    unknown = [key for key in keys if key not in known]
    return [key if re.fullmatch(r"[a-z_]{1,24}", key) else "(not shown)" for key in unknown]


def has_sdk(provider: str) -> bool:
    from importlib.util import find_spec

    try:
        return all(find_spec(module) for module in PROVIDERS[provider].modules)
    except ImportError:  # a parent package is missing
        return False


RETRY_JOINS = list_of(_retry_join)
START_JOINS = list_of(_start_join)
