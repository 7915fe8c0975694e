"""The scalar types of fields in definitions and request bodies.

Types are strict here, whereas configuration entries accept "3" as a number.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from rostra.agent.definitions import values
from rostra.agent.definitions.values import Kind
from rostra.mesh.fields import Cursor, Type, dotted, is_ignorable
from rostra.wire.bounds import DEPTH_MAX
from rostra.wire.errors import BadRequest
from rostra.wire.values.durations import SECOND, parse_duration

ENTERPRISE = "Namespaces are a Consul Enterprise feature"
#: A numeric lock-delay below this is in seconds, otherwise in nanoseconds.
_SECONDS_BELOW = 1000
_A_DURATION = "a duration such as 10s"


class DecodeError(BadRequest):
    """The input has an unknown field, or a value of the wrong type. The HTTP API prefixes the message with `Request
    decode failed: `.
    """


@dataclass(frozen=True, eq=False)
class Scalar(Type):
    """The type of a field whose value is converted by a single function.

    `convert` reads the value from a request body. It raises TypeError, or a ValueError whose two arguments are the
    parts of the message before and after the field's path. `in_file` validates the value in a configuration file, and
    leaves it as written for `convert` to read later.
    """

    expects: str
    convert: Callable[[object], object]
    absent: object = None
    in_file: Kind = values.TEXT

    def read(self, raw: object, at: Cursor) -> Any:
        try:
            return self.convert(raw)
        except TypeError:
            raise must_be(self.expects, at) from None
        except ValueError as error:
            raise DecodeError((at.prefix + dotted(at.path, None)).join(error.args)) from None


def must_be(expected: str, at: Cursor) -> DecodeError:
    where = (at.prefix + dotted(at.path, None)).rstrip(".") or "a definition"
    return DecodeError(f"{where} must be {expected}")


def single_block(raw: object) -> object:
    return raw[0] if isinstance(raw, list | tuple) and len(raw) == 1 else raw


def _whole(value: object) -> int:
    number: int = values.WHOLE.read(value)
    if not -(2**63) <= number < 2**64:
        raise TypeError
    return number


def _nanoseconds(value: object) -> int:
    """Convert a Go duration string, or a number of nanoseconds, to nanoseconds."""
    if isinstance(value, str):
        return parse_duration(value)
    if isinstance(value, bool) or not isinstance(value, int | float) or not -(2**63) <= value < 2**63:
        raise TypeError
    return int(value)


def _duration(value: object) -> int | None:
    """Convert a duration to nanoseconds. 0 and "" mean not set (None), but "0s" is a value."""
    if value == "":
        return None
    if isinstance(value, str):
        return _nanoseconds(value)
    return _nanoseconds(value) or None


def _lock_delay(value: object) -> int:
    is_seconds = isinstance(value, int | float) and abs(value) < _SECONDS_BELOW
    return _nanoseconds(value) * (SECOND if is_seconds else 1)


def _free_map(value: object) -> dict[str, object]:
    value = single_block(value)
    if not isinstance(value, Mapping):
        raise TypeError
    if _is_deeper(value, DEPTH_MAX):
        raise ValueError("json: ", f" is nested more than {DEPTH_MAX} deep")
    return {str(k): v for k, v in value.items()}


def _as_list(value: object) -> object:
    """Accept null or a single string in place of a list of strings."""
    if value is None:
        return ()
    return (value,) if isinstance(value, str) else value


def _header(value: object) -> dict[str, tuple[str, ...]]:
    given = _free_map(value).items()
    header = {key: values.TEXTS.read(_as_list(texts)) for key, texts in given}
    if any(c in text for key, texts in header.items() for text in (key, *texts) for c in "\r\n"):
        raise ValueError("json: a line break in ", "")
    return header


def _namespace(value: object) -> str:
    """Accept only the default namespace."""
    if values.TEXT.read(value) not in ("", "default"):
        raise ValueError('json: unknown field "', f'" - {ENTERPRISE}')
    return ""


def _is_deeper(value: object, levels: int) -> bool:
    """Return whether maps and lists in `value` are nested more than `levels` deep, without recursing."""
    level = [value]
    while level and levels >= 0:
        holders = [v for v in level if isinstance(v, Mapping | list | tuple)]
        level = [v for holder in holders for v in (holder.values() if isinstance(holder, Mapping) else holder)]
        levels -= 1
    return bool(level)


def _keep_list(value: object) -> list[str]:
    return list(values.TEXTS.read(value))


def _listed(value: object) -> object:
    return [value] if isinstance(value, str) else value


def _file_header(value: object) -> dict[str, list[str]]:
    return {key: _keep_list(_listed(v or [])) for key, v in values.MAP.read(value).items()}


def _duration_text(value: object) -> str:
    values.DURATION.read(value)
    return str(value)


def _file_namespace(value: object) -> str:
    if values.TEXT.read(value) not in ("", "default"):
        raise ValueError(f'{ENTERPRISE}; remove the field or set it to "default"')
    return str(value)


def _http_statuses(value: object) -> tuple[int, ...]:
    if not isinstance(value, list | tuple) or not all(type(one) is int and 200 <= one <= 599 for one in value):
        raise TypeError
    return tuple(sorted(set(value)))


def _file_statuses(value: object) -> list[int]:
    for one in value if isinstance(value, list) else ():
        if type(one) is not int or not 200 <= one <= 599:
            raise ValueError(f"{one!r:.40} is not an HTTP status: give numbers from 200 to 599, without quotes")
    return list(_http_statuses(value))


def _unsupported(name: str, advice: str) -> Scalar:
    """Make the type of a Consul feature that Rostra lacks. It accepts only empty values and the default partition."""

    def convert(value: object) -> None:
        if not is_ignorable(name, value):
            raise ValueError("", f" is not supported: {advice}")

    def read(value: object) -> None:
        if not is_ignorable(name, value):
            raise ValueError(f"not supported: {advice}")

    return Scalar("empty", convert, None, Kind("empty", read, read))


TEXT = Scalar("a string", values.TEXT.read, "")
STATUS = Scalar("a string", values.TEXT.read, "", values.one_of("passing", "warning", "critical"))
NAMESPACE = Scalar("a string", _namespace, "", values.TEXT._replace(read=_file_namespace))
WHOLE = Scalar("a whole number", _whole, 0, values.WHOLE)
SWITCH = Scalar("true or false", values.SWITCH.read, False, values.SWITCH)
OPTIONAL_SWITCH = Scalar("true or false", values.SWITCH.read, None, values.SWITCH)
ON_SWITCH = Scalar("true or false", values.SWITCH.read, True, values.SWITCH)
DURATION = Scalar(_A_DURATION, _duration, None, Kind('a duration in quotes, such as "10s"', _duration_text, str))
NANOSECONDS = Scalar(_A_DURATION, _nanoseconds)
LOCK_DELAY = Scalar(_A_DURATION, _lock_delay)
TEXTS = Scalar("a list of strings", values.TEXTS.read, (), Kind("a list of strings", _keep_list, str))
_ONE_OR_MORE = Kind("a string or a list of strings", lambda value: _keep_list(_listed(value)), str)
ONE_OR_MORE = Scalar(_ONE_OR_MORE.expects, _ONE_OR_MORE.read, (), _ONE_OR_MORE)
TEXT_MAP = Scalar("a map of strings", lambda value: values.TEXT_MAP.read(single_block(value)), {}, values.TEXT_MAP)
HEADER = Scalar("a map of lists of strings", _header, {}, Kind("a map of lists of strings", _file_header, str))
_STATUSES = Kind("a list of HTTP statuses from 200 to 599", _file_statuses, str)
HTTP_STATUSES = Scalar(_STATUSES.expects, _http_statuses, (), _STATUSES)
MAP = Scalar("a map", _free_map, {}, values.MAP)
#: Passed on unchecked.
UNREAD = Scalar("", lambda value: value)
PARTITION = _unsupported(
    "partition", 'admin partitions are a Consul Enterprise feature; remove the field or set it to "default"'
)
PEER = _unsupported("peer", "a peer's services cannot be registered here; export them in that cluster")
ACCESS_LOGS = _unsupported("access_logs", "set AccessLogs in the proxy-defaults configuration entry instead")
EXTENSIONS = _unsupported(
    "extensions", "a registration has no Envoy extensions; set EnvoyExtensions in service-defaults"
)
AI = _unsupported("ai", "AI roles are a Consul Enterprise feature; remove the block")
