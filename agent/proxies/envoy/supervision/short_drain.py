"""Explain why an Envoy has the short drain time instead of having single connections reset (ADR 44)."""

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

#: The obstacle of an Envoy for which the agent has not asked for resets.
UNREPORTED = "an escape hatch replaces a listener, or the agent cannot read Envoy's reports"
_PROBLEM = (
    "the agent cannot reset Envoy's connections ({}), so a deny leaves HTTP streams open, and closes all TCP "
    "connections to its service after a minute"
)
_RESTART = "Restart rostra-proxies.service, which closes all connections once"
_PERMIT = (
    "Let Envoy's parent process call pidfd_getfd (systemd: SystemCallFilter=pidfd_getfd; as root or in a container: "
    "CAP_SYS_PTRACE), and restart it"
)
PTRACE_SCOPE = Path("/proc/sys/kernel/yama/ptrace_scope")
_YAMA = (
    "kernel.yama.ptrace_scope is {}, which forbids pidfd_getfd. That also protects against CVE-2026-46333, so first "
    "install a kernel with the fix. Then set it to 1 (from 3, that takes a reboot), and restart Envoy's parent process"
)


class ShortDrain(NamedTuple):
    """The cause and effect of the short drain time. `remedy` is "" if the host is not at fault."""

    problem: str
    remedy: str = ""

    def __str__(self) -> str:
        return ". ".join(filter(None, self))


def short_drain_of(obstacle: str | None) -> ShortDrain | None:
    """Interpret the obstacle in Envoy's node metadata. It is "" if there is none, and None from an earlier release."""
    if obstacle is None:
        return ShortDrain(_PROBLEM.format("`rostra connect proxies` still runs an earlier release"), _RESTART)
    if not obstacle:
        return None
    return ShortDrain(_PROBLEM.format(obstacle), "" if obstacle == UNREPORTED else _remedy())


def _remedy() -> str:
    with suppress(OSError):  # the kernel has no Yama
        if (scope := int(PTRACE_SCOPE.read_text())) > 1:
            return _YAMA.format(scope)
    return _PERMIT
