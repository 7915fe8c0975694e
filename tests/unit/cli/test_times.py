"""Times as people type them."""

import time
from datetime import UTC, datetime

import pytest

from rostra.cli.errors import UsageError
from rostra.cli.times import api_time, period

NOW = datetime(2026, 12, 29, 20, 30, tzinfo=UTC)


@pytest.fixture(autouse=True)
def central_europe():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("text", "utc"),
    {
        "now": "12-29T20:30",
        "21:10": "12-29T20:10",
        "9:05 UTC": "12-29T09:05",
        "today 23:00": "12-29T22:00",
        "yesterday": "12-27T23:00",
        "yesterday 23:00": "12-28T22:00",
        "2026-07-01 21:17": "07-01T19:17",
        "2026-12-29T21:17:00": "12-29T20:17",
        "5 minutes ago": "12-29T20:25",
        "5min": "12-29T20:25",
        "1w": "12-22T20:30",
        "1d12h": "12-28T08:30",
    }.items(),
)
def test_usual_forms_are_read_in_the_local_zone_and_echoed(text, utc, capsys):
    assert api_time("to", text, NOW) == f"2026-{utc}:00Z"
    assert utc in capsys.readouterr().err


@pytest.mark.parametrize("text", ["", "30", "7d", "1h30m", "2026-03-01T03:00:00.123Z", "2026-03-01 03:00+02:00"])
def test_forms_of_the_api_are_passed_on(text):
    assert api_time("to", text, NOW) == text


@pytest.mark.parametrize(
    "text",
    ["01/02/2026", "1M", "1 month", "25:00", "23:00", "utc", "2026-10-25 02:30", "2026-03-29 02:30", "9" * 40 + "w"],
)
def test_ambiguous_or_impossible_time_is_refused(text):
    with pytest.raises(UsageError):
        api_time("to", text, NOW)


@pytest.mark.parametrize(
    ("since", "until", "expected"),
    [
        ("1h30m", "", "in the last 1h30m"),
        ("03:20", "", "since 03:20"),
        ("2 days ago", "", "since 2 days ago"),
        ("10m", "5m", "between 10m ago and 5m ago"),
        ("03:00", "03:20", "between 03:00 and 03:20"),
    ],
)
def test_period_names_both_ends_of_a_range(since, until, expected):
    assert period(since, until) == expected
