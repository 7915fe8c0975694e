"""The systemd unit that loads a transparent proxy's rules at boot, and runs `rostra connect keep-redirect`."""

from __future__ import annotations

from pathlib import Path

from rostra.cli.firewall.migrate_redirect import has_systemd, run, unit_command
from rostra.cli.firewall.redirect_keeper import spare_open_connections, spared_file
from rostra.cli.firewall.redirect_rules import nft_path
from rostra.cli.output import note
from rostra.runtime.network.redirects import UNIT_DIR, WANTS, loaded_rules
from rostra.runtime.parsing import inputs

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
    """The files of one table. The methods raise OSError, InputError or Failed."""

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
