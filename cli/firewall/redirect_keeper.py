"""`rostra connect keep-redirect`: restores a transparent proxy's rules, and closes connections that bypassed them.

Connections that were open when the rules were confirmed are *spared*. They are listed in a file, so that a keeper that
starts later can tell them from those that were opened while both the rules and the keeper were missing.
"""

from __future__ import annotations

import re
import time
from pathlib import Path

from rostra.cli.command import Call, Command
from rostra.cli.errors import Failed, UsageError
from rostra.cli.firewall import kernel_sockets
from rostra.cli.firewall.firewall_watch import CHECK_EVERY_S, keep
from rostra.cli.firewall.migrate_redirect import run
from rostra.cli.firewall.redirect_bypass import bypassing
from rostra.cli.firewall.redirect_rules import nft_path, settings_of
from rostra.cli.output import note, warn
from rostra.runtime.network.redirects import loaded_rules
from rostra.runtime.parsing import inputs

SPARED_CHARS_MAX = 64 << 20


def spared_file(rules: Path) -> Path:
    return Path("/run" if rules.parent == Path("/etc") else rules.parent, f"{rules.stem}.spared")


def spare_open_connections(rules: Path) -> None:
    """Record the connections that bypass the rules now, and warn if the keeper could not close later ones."""
    try:
        spared_file(rules).write_text("\n".join(_bypassing(rules)))
        obstacle = kernel_sockets.reset_obstacle()
    except (OSError, Failed, inputs.InputError) as error:
        obstacle = str(error)
    if obstacle:
        warn(f"connections that bypass the proxy during a firewall reload will stay open: {obstacle}")


def _bypassing(rules: Path) -> set[str]:
    if not (how := settings_of(inputs.read_text(str(rules)))):
        raise Failed(f"{rules} was edited; write it again with -confirm")
    return {" ".join(ends) for ends in bypassing(how)}


def _closing_times() -> list[float]:
    """Return when to look for bypassing connections: at once, and again for handshakes that were in progress."""
    return [0.0, time.monotonic() + CHECK_EVERY_S]


class _Keeper:
    def __init__(self, file: Path) -> None:
        if not (named := re.search(r"add table inet (rostra_redirect_\d+)", inputs.read_text(str(file)))):
            raise UsageError(f"{file} was not written by `rostra connect redirect-traffic -confirm`")
        self._file = file
        self._table = named[1]
        self._expected = loaded_rules(self._table)
        self._close_at = _closing_times()

    def restore(self) -> None:
        """Restore the rules if they have changed, and close the connections that this affected. Raises Failed."""
        try:
            if not self._expected or loaded_rules(self._table) != self._expected:
                self._close_at = _closing_times()
                run(nft_path(), "-f", str(self._file))
                self._expected = loaded_rules(self._table)
                note(f"The table {self._table} was removed or changed, and is restored.")
        except OSError as error:
            raise Failed(str(error)) from None
        if self._close_at and time.monotonic() >= self._close_at[0]:
            del self._close_at[0]
            try:
                self._close_connections()
            except (OSError, Failed, inputs.InputError) as error:
                cause = kernel_sockets.reset_obstacle() or error
                note(f"Error closing the connections that bypassed the proxy: {cause}. Restart the application.")

    def _close_connections(self) -> None:
        affected = _bypassing(self._file)
        if (spared := spared_file(self._file)).exists():
            affected -= set(inputs.read_text(str(spared), SPARED_CHARS_MAX).splitlines())
        still_open = [found for ends in affected if (found := kernel_sockets.find(ends.split()))]
        for found in still_open:
            kernel_sockets.reset(found)
        if still_open:
            note(f"Closed {len(still_open)} connections that did not reach the proxy.")


def _keep(call: Call) -> None:
    if not call.args:
        raise UsageError("name the file with the rules")
    try:
        keeper = _Keeper(Path(call.args[0]).absolute())
    except OSError as error:
        raise Failed(f"cannot keep the redirect: {error}") from None
    keep(keeper.restore)


COMMAND = Command(
    "connect keep-redirect FILE",
    "Restore a transparent proxy's rules whenever a firewall removes them",
    _keep,
    text="The unit that `connect redirect-traffic -confirm` installs runs this as root. It also closes the connections"
    " that bypassed the proxy meanwhile. Needs nft, ip and ss.",
    max_args=1,
    example="rostra connect keep-redirect /etc/rostra-redirect-15001.nft",
)
