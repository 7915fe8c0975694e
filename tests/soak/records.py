"""The file that a soak run writes as it goes: one JSON object per line, so that a partial run can be judged.

Every record has `kind` and `t`, the seconds since the load started. The kinds are:

- `sample`: the measurements of one process, with `process` (such as `s1 server`) and `pid`. The proxies that
  come and go have `is_transient`.
- `totals`: how often each activity has succeeded (`done`) and failed (`failed`) so far.
- `failure`: one failure, with `activity` and `error`.
- `fault`: an injected fault, which lasts from `t` to `until`.
- `end`: the load has run for its whole duration.
"""

import json
import time
from pathlib import Path
from typing import Any

FILE_NAME = "records.jsonl"
Record = dict[str, Any]


class RecordWriter:
    """Writes a new file of records. Its clock starts when it is created."""

    def __init__(self, directory: Path) -> None:
        self._file = (directory / FILE_NAME).open("w", buffering=1)
        self._started = time.monotonic()

    def now(self) -> float:
        return round(time.monotonic() - self._started, 2)

    def write(self, kind: str, **fields: Any) -> None:
        self._file.write(json.dumps({"kind": kind, "t": self.now(), **fields}) + "\n")

    def close(self) -> None:
        self._file.close()


def read_records(directory: Path) -> list[Record]:
    """Return the complete records. A run in progress may have written only a part of the last line."""
    *lines, _ = (directory / FILE_NAME).read_text().split("\n")
    return [json.loads(line) for line in lines]
