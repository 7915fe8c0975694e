"""Finds a real Prometheus, and reads its targets."""

import shutil
from typing import Any

from tests.support.processes import REPO, Api

_unpacked = REPO / ".peers" / "usr" / "bin" / "prometheus"
#: Debian's own is built without the discovery: see `.ci/install-peers`.
PROMETHEUS = str(_unpacked) if _unpacked.exists() else shutil.which("prometheus")


def targets(prometheus: Api) -> dict[str, dict[str, Any]]:
    """The labels of its targets, by their instances; `up` says whether the last scrape went well."""
    active = prometheus.get("/api/v1/targets?state=active").json()["data"]["activeTargets"]
    return {found["labels"]["instance"]: {**found["labels"], "up": found["health"] == "up"} for found in active}
