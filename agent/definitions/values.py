"""Value parsers (`Kind`) for settings (`agent/settings/table.py`) and for the fields of definitions (`types.py`).

A parser raises TypeError for a value of the wrong type, and ValueError with a message for an invalid value. The caller
adds the position.
"""

import binascii
import re
from collections.abc import Callable
from operator import concat
from typing import Any, NamedTuple

from rostra.runtime.parsing.flags import BOOLEANS
from rostra.wire.conventions.lock_timing import SESSION_FAILURE_MAX_S, SESSION_FAILURE_MIN_S
from rostra.wire.feature_level import LEVEL, OLDEST_LEVEL, UPGRADE_REMEDY
from rostra.wire.values.address import is_address
from rostra.wire.values.durations import SECOND, parse_duration


class Secret:
    """A secret string that always prints as ***. Only `reveal()` returns the value."""

    __slots__ = ("_value",)

    def __init__(self, value: str = "") -> None:
        self._value = value

    def reveal(self) -> str:
        return self._value

    def __bool__(self) -> bool:
        return bool(self._value)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Secret) and other._value == self._value

    def __hash__(self) -> int:
        return hash(self._value)

    def __repr__(self) -> str:
        return "***" if self._value else ""

    def __format__(self, spec: str) -> str:
        return format(repr(self), spec)

    def __deepcopy__(self, _memo: object) -> Secret:
        return self

    def __reduce__(self) -> str:
        raise TypeError("a Secret is not pickled: send reveal() to whom it is for")


LOG_LEVELS = ("trace", "debug", "info", "warn", "error")
_LOG_LEVEL_ALIASES = {"err": "error", "warning": "warn"}
ANY_ADDRESS = ("0.0.0.0", "::")
#: The limits of `offline_start.key_prefixes`.
PREFIXES_MAX = 32
PREFIX_CHARS_MAX = 512


def _seconds(text: str) -> float:
    try:
        return parse_duration(text) / SECOND
    except ValueError:
        raise ValueError(f'invalid duration "{text}": write it like "30s", "5m" or "1h30m"') from None


class Kind(NamedTuple):
    """A value parser: `read` takes a value from a file, `parse` the text of a flag, and `combine` merges two values."""

    expects: str
    read: Callable[[object], Any]
    parse: Callable[[str], Any]
    combine: Callable[..., object] | None = None  # None: the later one replaces the earlier one
    is_switch: bool = False


def _only(*types: type) -> Callable[[object], Any]:
    def read(value: object) -> object:
        if type(value) not in types:
            raise TypeError
        return value

    return read


def _integer(value: object) -> int:
    # Programs that have only floats write 80.0 or 1e2.
    if type(value) is int or (type(value) is float and value.is_integer()):
        return int(value)
    raise TypeError


def _whole(text: str) -> int:
    try:
        return int(text)
    except ValueError:
        raise TypeError from None


def _switch(text: str) -> bool:
    if text not in BOOLEANS:
        raise TypeError
    return BOOLEANS[text]


def _texts(value: object) -> tuple[str, ...]:
    if not isinstance(value, list | tuple) or not all(isinstance(v, str | None) for v in value):
        raise TypeError
    return tuple(v or "" for v in value)


def _text_map(value: object) -> dict[str, str]:
    if not isinstance(value, dict) or not all(isinstance(v, str | None) for v in value.values()):
        raise TypeError
    return {k: v or "" for k, v in value.items()}


def _map(value: object) -> dict[str, object]:
    if not isinstance(value, dict):
        raise TypeError
    return dict(value)


def _duration(value: object) -> float:
    seconds = _seconds(_only(str)(value))
    if seconds < 0:
        raise ValueError("a duration cannot be negative")
    return seconds


def _port(value: object) -> int:
    port = _integer(value)
    if not -1 <= port <= 65535:
        raise ValueError(f"invalid port {port}: use 1 to 65535, or -1 to disable it")
    return port


def _log_level(value: object) -> str:
    level = str(_only(str)(value)).lower()
    level = _LOG_LEVEL_ALIASES.get(level, level)
    if level not in LOG_LEVELS:
        raise ValueError(f'invalid log level "{value}": one of {", ".join(LOG_LEVELS)}')
    return level


def _address(value: object) -> str:
    text = str(_only(str)(value)).strip()
    text = text[1:-1] if text.startswith("[") and text.endswith("]") else text
    if " " in text:
        raise ValueError("cannot contain multiple addresses; use addresses.http and addresses.dns to listen on several")
    if text and not is_address(text):
        raise ValueError(f"invalid ip address: {text}")
    return text


def _addresses(value: object) -> tuple[str, ...]:
    """Parse Consul's space-separated list of listen addresses. A Unix socket is written unix:///path."""
    text = str(_only(str)(value))
    found = tuple(a[1:-1] if a.startswith("[") and a.endswith("]") else a for a in text.split())
    for address in found:
        if not (address.startswith("unix://") or is_address(address)):
            raise ValueError(f"invalid ip address: {address}")
    return found


def _secret_key(value: object) -> Secret:
    """Parse the cluster secret, or NEW,OLD during a rotation. Error messages must not contain any part of it."""
    text = str(_only(str)(value))
    secrets = text.split(",") if text else []
    if len(secrets) > 2:
        raise ValueError("more than two keys: during a rotation, give the new key and the old key as NEW,OLD")
    for secret in secrets:
        try:
            raw = binascii.a2b_base64(secret.strip().encode("ascii"), strict_mode=True)
        except binascii.Error, ValueError:
            raw = b""
        if len(raw) not in (16, 24, 32):
            raise ValueError(
                'not a key: it must be 32 random bytes (or 16 or 24) in base64, such as "rostra keygen" prints'
            )
    return Secret(text)


def _meta_pair(text: str) -> dict[str, str]:
    key, colon, value = text.partition(":")
    if not key or not colon:
        raise ValueError(f'"{text}" must have the form key:value')
    return {key: value}


def one_of(*choices: str) -> Kind:
    def read(value: object) -> str:
        if _only(str)(value) not in choices:
            raise ValueError(f'"{value}" must be one of {", ".join(choices)}')
        return str(value)

    return Kind("a string", read, read)


def shaped(kind: Kind, pattern: str, example: str) -> Kind:
    """Make a parser that requires a string, or each string of a list, to match a regular expression."""

    def read(value: object) -> object:
        found = kind.read(value)
        for text in (found,) if isinstance(found, str) else found:
            if not re.fullmatch(pattern, text, re.ASCII):
                raise ValueError(f'"{text}" must look like {example}')
        return found

    return kind._replace(read=read)


def between(low: int, high: int) -> Kind:
    def read(value: object) -> int:
        number = _integer(value)
        if not low <= number <= high:
            raise ValueError(f"cannot be {number}; it must be between {low} and {high}")
        return number

    return Kind("a whole number", read, lambda text: read(_whole(text)))


def _held_level(value: object) -> int:
    level = _integer(value)
    if level > LEVEL:
        raise ValueError(
            f"cannot be {level}: this release has feature level {LEVEL}. Use the level in force, which"
            " `rostra operator feature list` shows"
        )
    if level < OLDEST_LEVEL:
        raise ValueError(
            f"cannot be {level}: this release can hold only feature levels {OLDEST_LEVEL} to {LEVEL}. {UPGRADE_REMEDY}"
        )
    return level


def _session_failure_timeout(value: object) -> float:
    seconds = _seconds(_only(str)(value))
    if seconds < SESSION_FAILURE_MIN_S:
        raise ValueError(
            f"cannot be {value}: a lock could be free before its holder has stopped, and so have two holders. The"
            f' smallest safe value is "{SESSION_FAILURE_MIN_S:g}s"'
        )
    if seconds > SESSION_FAILURE_MAX_S:
        raise ValueError(f'cannot be {value}: the largest value is "{SESSION_FAILURE_MAX_S / 60:g}m"')
    return seconds


def _key_prefixes(value: object) -> tuple[str, ...]:
    prefixes = tuple(dict.fromkeys(_texts(value)))
    if len(prefixes) > PREFIXES_MAX:
        raise ValueError(f"must have at most {PREFIXES_MAX} prefixes")
    if any(prefix.startswith("/") or "*" in prefix or not 0 < len(prefix) <= PREFIX_CHARS_MAX for prefix in prefixes):
        raise ValueError(
            f'must have prefixes such as "config/": 1 to {PREFIX_CHARS_MAX} characters, without "*" or a leading "/"'
        )
    return prefixes


def _durations(value: object) -> dict[str, float]:
    return {key: _seconds(text) if text else 0.0 for key, text in _text_map(value).items()}


def update(old: dict[str, object], new: dict[str, object]) -> dict[str, object]:
    return {**old, **new}


def _secret_blocks(value: object) -> Secret:
    import json

    blocks = value if isinstance(value, list) else [value]
    if not all(isinstance(block, dict) for block in blocks):
        raise TypeError
    return Secret(json.dumps(blocks) if any(blocks) else "")


def _more_blocks(old: Secret, new: Secret) -> Secret:
    import json

    return _secret_blocks([block for one in (old, new) if one for block in json.loads(one.reveal())])


TEXT = Kind("a string", _only(str), str)
WHOLE = Kind("a whole number", _integer, _whole)
SWITCH = Kind("true or false", _only(bool), _switch, is_switch=True)
DURATION = Kind('a duration in quotes, such as "30s"', _duration, _duration)
PORT = Kind("a port number", _port, lambda text: _port(_whole(text)))
HELD_LEVEL = Kind("a whole number", _held_level, lambda text: _held_level(_whole(text)))
SESSION_FAILURE_TIMEOUT = DURATION._replace(read=_session_failure_timeout, parse=_session_failure_timeout)
LOG_LEVEL = Kind("a string", _log_level, _log_level)
ADDRESS = Kind("a string", _address, _address)
ADDRESSES = Kind("a string of addresses with spaces between them", _addresses, _addresses)
TOKEN = Kind("a string", lambda value: Secret(_only(str)(value)), Secret)
SECRET_KEY = Kind("a string", _secret_key, _secret_key)
#: Blocks that may contain secrets, kept as a JSON list.
SECRET_BLOCKS = Kind("a block or a list of blocks", _secret_blocks, _secret_blocks, _more_blocks)
TEXTS = Kind("a list of strings", _texts, lambda text: (text,), concat)
KEY_PREFIXES = TEXTS._replace(read=_key_prefixes)
TEXT_MAP = Kind("a map of strings", _text_map, _meta_pair, update)
DURATIONS = Kind("a map of durations in quotes", _durations, str, update)
MAP = Kind("a map", _map, str, update)
