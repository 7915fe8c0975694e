"""Converts times as people type them to the forms of the HTTP API. Anything ambiguous is refused."""

import re
from datetime import UTC, datetime, time, timedelta

from rostra.cli.errors import UsageError
from rostra.cli.output import note

_TEXT_CHARS_MAX = 64
_UNITS = {
    1: "s sec secs second seconds",
    60: "m min mins minute minutes",
    3600: "h hr hrs hour hours",
    86_400: "d day days",
    604_800: "w week weeks",
}
_SECONDS = {name: seconds for seconds, names in _UNITS.items() for name in names.split()}
_AMOUNT = r"([0-9]+(?:\.[0-9]+)?) *([a-z]+) *"
#: The indexes and durations that the agent reads itself.
_OF_THE_API = r"[0-9]+d?|\+?([0-9.]+([nuµμm]?s|m|h))+"
_DAY_AND_CLOCK = r"(today|yesterday|[0-9]{4}-[0-9]{2}-[0-9]{2})?[ t]?([0-9]{1,2}:[0-9:.]+)? ?(utc|z)?"


def api_time(flag: str, text: str, now: datetime | None = None) -> str:
    """Return a flag's time for the API, and say how it was read if it needed converting. Raises UsageError."""
    try:
        moment = _moment(text.strip(), now or datetime.now(UTC))
        if moment is None:
            return text
        utc = moment.astimezone(UTC).isoformat(timespec="milliseconds" if moment.microsecond else "seconds")
        local = f"{moment.astimezone():%Y-%m-%d %H:%M:%S %Z}"
    except ValueError, LookupError, OverflowError:
        raise UsageError(
            f"-{flag}: {text[:_TEXT_CHARS_MAX]!r} is not a time. Give a duration such as 90m or '2 days ago',"
            " a local time such as 21:10, 'yesterday 21:10' or '2026-03-01 21:10', or an RFC 3339 time"
        ) from None
    utc = utc.replace("+00:00", "Z")
    note(f"-{flag} is {local} ({utc}).")
    return utc


def period(since: str, until: str) -> str:
    """Describe the range of the flags -since and -until, as in "in the last 5m"."""
    start, end = (f"{text} ago" if re.fullmatch(f"(?:{_AMOUNT})+", text) else text for text in (since, until or ""))
    if end:
        return f"between {start} and {end}"
    return f"since {since}" if start == since else f"in the last {since}"


def _moment(text: str, now: datetime) -> datetime | None:
    """Return None if the API understands the text. Units are case-sensitive, because `1M` may mean a month."""
    if len(text) > _TEXT_CHARS_MAX:
        raise ValueError
    if not text or re.fullmatch(_OF_THE_API, text):
        return None
    if text.lower() == "now":
        return now
    if re.fullmatch(f"({_AMOUNT})+(ago)?", text):
        return now - timedelta(seconds=sum(float(count) * _SECONDS[unit] for count, unit in re.findall(_AMOUNT, text)))
    found = re.fullmatch(_DAY_AND_CLOCK, text.lower())
    if found is None or not (found[1] or found[2]) or re.search(r"T[0-9:.]+Z", text):
        if datetime.fromisoformat(text).tzinfo is None:
            raise ValueError
        return None
    day, clock, is_utc = found.groups("")
    zone = UTC if is_utc else None
    date = datetime.fromisoformat(day) if "-" in day else now.astimezone(zone) - timedelta(days=day == "yesterday")
    hours, _, rest = (clock or "0:00").partition(":")
    moment = datetime.combine(date.date(), time.fromisoformat(f"{hours:0>2}:{rest}"), zone)
    if moment.timestamp() != moment.replace(fold=1).timestamp():
        raise UsageError(f"{text!r} is ambiguous, because the clocks were changed then: give the time in UTC")
    if not day and moment.timestamp() > now.timestamp():
        raise UsageError(f"{text} has not come yet today: write 'yesterday {text}' or 'today {text}'")
    return moment
