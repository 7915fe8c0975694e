"""The OS service check, which passes while a systemd unit is active."""

import re
from dataclasses import replace

from rostra.agent.checks import script
from rostra.agent.checks.check import CRITICAL, PASSING, Result
from rostra.agent.checks.spec import CheckSpec
from rostra.runtime.network.targets import ANYWHERE, Targets

#: Names of units, see systemd.unit(5).
_NAME = re.compile(r"[A-Za-z0-9:_.\\@-]{1,255}")


async def run(spec: CheckSpec, targets: Targets = ANYWHERE) -> Result:
    """Run `systemctl is-active`, after validating that the argument is a unit name."""
    if not _NAME.fullmatch(spec.os_service) or spec.os_service.startswith("-"):
        return Result(CRITICAL, f"{spec.os_service[:64]!r} is not a valid service name")
    found = await script.run(replace(spec, args=("systemctl", "is-active", spec.os_service)), targets)
    said = found.output.strip() or "unknown"
    if found.status == PASSING:
        return Result(PASSING, f"Service {spec.os_service} is active")
    return Result(CRITICAL, f"Service {spec.os_service} is not active: {said}")
