"""Parse and format Go's durations (`10s`, `1.5h`, `1h2m3s`) as nanoseconds, for the API and configuration files.

`format_duration` writes the canonical form that Go prints (`90s` becomes `1m30s`).
"""

import re
from time import gmtime, strftime

NANOSECOND = 1
MICROSECOND = 10**3
MILLISECOND = 10**6
SECOND = 10**9
MINUTE = 60 * SECOND
HOUR = 3600 * SECOND

_UNITS = {"ns": 1, "us": 10**3, "µs": 10**3, "μs": 10**3, "ms": 10**6, "s": SECOND, "m": MINUTE, "h": HOUR}
_PART = re.compile(r"(\d+(?:\.\d*)?|\.\d+)([^\d.]*)")


def parse_duration(text: str) -> int:
    """Parse a Go duration into nanoseconds. Raises ValueError with Go's message."""
    rest = text[1:] if text[:1] in ("+", "-") else text
    if rest == "0":
        return 0
    total = 0
    at = 0
    while at < len(rest):
        part = _PART.match(rest, at)
        if part is None:
            raise ValueError(f'time: invalid duration "{text}"')
        number, unit = part.groups()
        if not unit:
            raise ValueError(f'time: missing unit in duration "{text}"')
        if unit not in _UNITS:
            raise ValueError(f'time: unknown unit "{unit}" in duration "{text}"')
        whole, _, fraction = number.partition(".")
        whole = whole.lstrip("0")[:20]  # 20 digits overflow already, and int() refuses thousands
        total += int(whole or 0) * _UNITS[unit]
        if fraction:
            total += int(fraction[:18]) * _UNITS[unit] // 10 ** len(fraction[:18])
        at = part.end()
    if not rest or total >= 2**63:
        raise ValueError(f'time: invalid duration "{text}"')
    return -total if text[:1] == "-" else total


def format_duration(ns: int) -> str:
    sign, ns = ("-", -ns) if ns < 0 else ("", ns)
    if ns == 0:
        return "0s"
    if ns < SECOND:
        for unit, size in (("ms", MILLISECOND), ("µs", MICROSECOND), ("ns", NANOSECOND)):
            if ns >= size:
                return f"{sign}{_decimal(ns, size)}{unit}"
    hours, ns = divmod(ns, HOUR)
    minutes, ns = divmod(ns, MINUTE)
    seconds = _decimal(ns, SECOND)
    if hours:
        return f"{sign}{hours}h{minutes}m{seconds}s"
    return f"{sign}{minutes}m{seconds}s" if minutes else f"{sign}{seconds}s"


def _decimal(ns: int, unit: int) -> str:
    whole, fraction = divmod(ns, unit)
    digits = str(fraction).zfill(len(str(unit)) - 1).rstrip("0")
    return f"{whole}.{digits}" if digits else str(whole)


def format_time(at_ms: int) -> str:
    """Format milliseconds since 1970 in RFC 3339, in UTC. This reads no clock."""
    return strftime("%Y-%m-%dT%H:%M:%S", gmtime(at_ms // 1000)) + f".{at_ms % 1000:03d}Z"
