"""`rostra trace` on files that are not as they should be.

tests/e2e/observability/test_telemetry.py has a real trace.
"""

import json
from pathlib import Path

import pytest

from rostra.cli.main import main


def test_cycles_orphans_skew_and_damaged_lines_are_reported(
    terminal, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    spans = [
        {"traceId": "AB", "spanId": own, "parentSpanId": parent, "name": f"{own}\x1b[2J"}
        | {"startTimeUnixNano": str(ms * 10**6), "endTimeUnixNano": 9 * 10**6}
        for own, parent, ms in (("a", "", 5), ("b", "a", 2), ("c", "lost", 10), ("d", "e", 6), ("e", "d", 6))
    ]
    line = json.dumps({"resourceSpans": [{"scopeSpans": [{"spans": spans}]}]})
    file = tmp_path / "traces.json"
    file.write_text(f"{line}\n[]\n{line}\n{line[:50]}")
    assert main(["trace", "show", str(file), "a"]) == 0
    out, err = capsys.readouterr()
    title, _, b, c, _, _ = out.splitlines()
    assert title == "trace ab  8.00 ms  5 spans, 0 failed"
    assert b.startswith("  unknown: b")
    assert b.endswith("(clock skew: 3.00 ms or more)")
    assert c.endswith("(its parent is not in the file)")
    assert "\x1b" not in out
    assert "-" not in out
    assert "not OTLP JSON: 2" in err
    assert main(["trace", "show", str(file), "ff"]) == main(["trace", "list", str(tmp_path)]) == 1
