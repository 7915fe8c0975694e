"""`rostra connect keep-redirect`: restores a transparent proxy's rules, and closes connections that bypassed them.

Connections that were open when the rules were confirmed are *spared*. They are listed in a file, so that a keeper that
starts later can tell them from those that were opened while both the rules and the keeper were missing.
"""

import re
import time
from pathlib import Path

from rostra.cli.command import Call, Command
from rostra.cli.errors import Failed, UsageError
from rostra.cli.firewall import kernel_sockets
from rostra.cli.firewall.firewall_watch import CHECK_EVERY_S, keep
from rostra.cli.firewall.migrate_redirect import has_systemd, run, unit_command
from rostra.cli.firewall.redirect_bypass import bypassing
from rostra.cli.firewall.redirect_rules import nft_path, settings_of
from rostra.cli.output import note, warn
from rostra.runtime.network.redirects import UNIT_DIR, WANTS, loaded_rules
from rostra.runtime.parsing import inputs

SPARED_CHARS_MAX = 64 << 20
_UNIT = """[Unit]
Description=Rostra: redirects connections to a transparent proxy
After=nftables.service firewalld.service
Before=network-pre.target
Wants=network-pre.target
StartLimitIntervalSec=0

[Service]
ExecStartPre={nft} -f {rules}
ExecStart={keeper}
Restart=always
RestartSec=1
OOMPolicy=continue
# Rostra was rolled back to a release without this command, or removed.
RestartPreventExitStatus=1 203

[Install]
WantedBy=multi-user.target
"""


class Unit:
    """The systemd unit that loads one table at boot and runs its keeper. Raises OSError, InputError or Failed."""

    def __init__(self, directory: Path, table: str) -> None:
        self._table = table
        self._file = directory / f"{table.replace('_', '-')}.service"
        self._link = directory / WANTS / self._file.name
        #: Earlier releases store the rules among the units, where SELinux may not let nft read them.
        self._earlier_rules = self._file.with_suffix(".nft")
        self._rules = Path("/etc" if directory == UNIT_DIR else directory, self._earlier_rules.name)

    def install(self, rules: str, *, spares_open: bool) -> None:
        """Store the rules, and enable and start the unit. With `spares_open`, it leaves open connections alone."""
        from rostra.runtime.storage.files import write_durably

        keeper = unit_command("connect", "keep-redirect", str(self._rules))
        write_durably(self._rules, rules.encode(), mode=0o644)
        write_durably(self._file, _UNIT.format(nft=nft_path(), rules=self._rules, keeper=keeper).encode(), mode=0o644)
        self._link.parent.mkdir(exist_ok=True)
        self._link.unlink(missing_ok=True)
        self._link.symlink_to(self._file)
        if self._earlier_rules != self._rules:
            self._earlier_rules.unlink(missing_ok=True)
        if spares_open:
            spare_open_connections(self._rules)
        if has_systemd():
            run("systemctl", "daemon-reload")
        if self._is_loaded():
            run("systemctl", "restart", self._file.name)
        else:
            note(
                f"Note: systemd has not loaded {self._file}. To survive a firewall reload, keep this running: {keeper}"
            )

    def restore(self) -> None:
        """Load the stored rules, and install this release's unit for them."""
        stored = self._earlier_rules if self._earlier_rules.exists() else self._rules
        rules = inputs.read_text(str(stored))
        is_in_force = bool(loaded_rules(self._table))
        if not is_in_force:
            run(nft_path(), "-f", "-", stdin=rules)
        self.install(rules, spares_open=is_in_force)

    def stop(self) -> None:
        """Stop the keeper. The rules stay in force."""
        if self._is_loaded():
            run("systemctl", "stop", self._file.name)

    def remove(self) -> None:
        self.stop()
        for file in (self._link, self._file, self._rules, self._earlier_rules, spared_file(self._rules)):
            file.unlink(missing_ok=True)

    def _is_loaded(self) -> bool:
        if not self._file.exists() or not has_systemd():
            return False
        loaded = run("systemctl", "show", "--value", "--property=FragmentPath", self._file.name).strip()
        return Path(loaded).resolve() == self._file.resolve()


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
