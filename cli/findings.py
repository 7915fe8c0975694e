"""Reports of file checks, for people and for CI: as lines, JSON, SARIF 2.1.0 or JUnit XML."""

import re
from collections.abc import Sequence
from typing import NamedTuple
from urllib.parse import quote

from rostra.cli.command import Flag
from rostra.cli.output import as_json, joined, say
from rostra.runtime.observability.escape import escape

#: The level of a finding that only informs, and fails no pipeline.
NOTE = "note"
FORMAT = Flag(
    "format",
    "Output format.",
    default="pretty",
    values=("pretty", "json", "sarif", "junit"),
)


class Finding(NamedTuple):
    """A problem in a file. `where` is `file`, `file:line:column` or "". `more` has extra fields for JSON output."""

    rule: str
    message: str
    where: str = ""
    level: str = "warning"
    more: dict[str, str] = {}


def report(findings: Sequence[Finding], form: str, tool: str, nothing: str) -> int:
    """Print the findings in the format `form`, and return the exit status.

    The status is 1 if any finding is an error, 2 if any is a warning, and 0 otherwise. The plain format prints
    `nothing` if there are only notes, or no findings.
    """
    problems = [finding for finding in findings if finding.level != NOTE]
    if form == "json":
        rows = [{"Rule": f.rule, "Level": f.level, "Message": f.message, "Where": f.where} | f.more for f in findings]
        say(as_json(rows, 2, ensure_ascii=True))
    elif form == "sarif":
        run = {"tool": {"driver": {"name": tool}}, "results": [_result(finding) for finding in findings]}
        say(as_json({"version": "2.1.0", "runs": [run]}, 2, ensure_ascii=True))
    elif form == "junit":
        say(_junit(findings, tool))
    else:
        lines = [": ".join(filter(None, (f.where, NOTE * (f.level == NOTE), f.rule, f.message))) for f in findings]
        say(joined(lines if problems else [*lines, nothing]))
    if any(finding.level == "error" for finding in findings):
        return 1
    if problems:
        return 2
    return 0


def _result(finding: Finding) -> dict[str, object]:
    result: dict[str, object] = {"ruleId": finding.rule, "level": finding.level, "message": {"text": finding.message}}
    if place := re.fullmatch(r"(.+?)(?::(\d+):(\d+))?", finding.where):
        region = {"startLine": int(place[2] or 1), "startColumn": int(place[3] or 1)}
        result["locations"] = [{"physicalLocation": {"artifactLocation": {"uri": quote(place[1])}, "region": region}}]
    return result


def _junit(findings: Sequence[Finding], tool: str) -> str:
    from xml.etree.ElementTree import Element, SubElement, tostring

    failures = sum(finding.level != NOTE for finding in findings)
    suite = Element("testsuite", name=tool, tests=str(len(findings) or 1), failures=str(failures))
    for finding in findings:
        case = SubElement(suite, "testcase", classname=finding.where or tool, name=f"{finding.rule}: {finding.message}")
        if finding.level != NOTE:
            SubElement(case, "failure", type=finding.rule, message=finding.message)
    if not findings:
        SubElement(suite, "testcase", classname=tool, name="nothing was found")
    return escape(tostring(suite, encoding="unicode"))  # XML cannot hold control characters
