"""The report format that `rostra doctor` and `rostra mesh check` share: status labels, JSON fields and the verdict.

A test that should have run but could not is reported as skipped. If a test was skipped and none failed, the verdict is
"incomplete" rather than "healthy".
"""

from collections.abc import Sequence
from typing import NamedTuple

from rostra.cli.output import joined, paint, say

OK = "ok"
NOTE = "note"
FAIL = "FAIL"
SKIP = "SKIP"
NOT_APPLICABLE = "n/a"
#: The exit status if no test failed but some were skipped.
INCOMPLETE = 3

_STYLES = {OK: "green", NOTE: "yellow", FAIL: "red", SKIP: "yellow", NOT_APPLICABLE: "dim"}
_JSON_STATUSES = {OK: "healthy", NOTE: "healthy", FAIL: "fault", SKIP: "unknown", NOT_APPLICABLE: "unknown"}


class Result(NamedTuple):
    """The result of one test. `found` says what the test observed, or why it did not run."""

    status: str
    name: str
    found: str
    fix: str = ""

    def as_json(self) -> dict[str, object]:
        status = _JSON_STATUSES[self.status]
        is_skipped = self.status == SKIP
        return {"Name": self.name, "Status": status, "Skipped": is_skipped, "Found": self.found, "Mend": self.fix}


def show(status: str, text: str, fix: str = "", indent: int = 0) -> None:
    """Print a result, and its fix on the next line."""
    say(joined([paint(f"{status:<4}", _STYLES[status]), text], "  "))
    if fix:
        say(f"{'':<{6 + indent}}Fix: {fix}")


def verdict(results: Sequence[Result]) -> dict[str, object]:
    """Return the JSON fields that summarize a report."""
    statuses = {one.status for one in results}
    if FAIL in statuses:
        word = "failed"
    elif SKIP in statuses:
        word = "incomplete"
    else:
        word = "healthy"
    return {"Healthy": word == "healthy", "Verdict": word}


def exit_status(results: Sequence[Result], if_failed: int) -> int:
    return {"failed": if_failed, "incomplete": INCOMPLETE, "healthy": 0}[str(verdict(results)["Verdict"])]


def show_verdict(results: Sequence[Result]) -> None:
    failed, skipped = (sum(one.status == status for one in results) for status in (FAIL, SKIP))
    not_run = f"{skipped} test{' was' if skipped == 1 else 's were'} skipped"
    if failed:
        say("", paint(f"Failed: {failed} problem{'s' * (failed > 1)} found" + f"; {not_run}" * bool(skipped), "red"))
    elif skipped:
        say("", paint(f"Incomplete: no problem found, but {not_run}", "yellow"))
    else:
        say("", paint("Healthy: all tests passed", "green"))
