"""A host as Ansible installs it: its configuration, its units, and the applications that it runs."""

import io
import json
import math
import random
import signal
import threading
import uuid
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from rostra.agent import config
from rostra.agent.main import main as agent_main
from rostra.agent.run import main_server
from rostra.cli.main import main as cli_main
from tests.sim.system.kernel import sockets
from tests.sim.system.kernel.disks import WRITEBACK_S, Disk
from tests.sim.system.kernel.network import network
from tests.sim.system.kernel.scheduler import Machine, Process, kernel
from tests.sim.system.units import Unit, spawn
from tests.support.generated.settings import nested

_BOOT_ID = "proc/sys/kernel/random/boot_id"
_SYSTEM_FILES = {
    _BOOT_ID: "",
    "proc/self/statm": "30000 20000 2000 1 0 20000 0\n",
    "proc/meminfo": "".join(f"{name}: 4000000 kB\n" for name in ("MemTotal", "MemFree", "MemAvailable")),
    "proc/cpuinfo": "processor: 0\n",
    "proc/uptime": "100.0 100.0\n",
    "proc/loadavg": "0.1 0.1 0.1 1/100 100\n",
    "etc/hosts": "127.0.0.1 localhost\n",
}


class Host(Machine):
    def __init__(
        self,
        name: str,
        address: str,
        site: str,
        directory: Path,
        report: Callable[[Unit, str], None],
        trace: Callable[[str], None],
    ) -> None:
        super().__init__(name, address, site)
        self._trace = trace
        network.machines[address] = self
        self.is_server = name.startswith("s")
        self.disk = Disk(directory / name)
        self.disk.data.mkdir(0o700, parents=True)
        self.config_dir = self.disk.root / "config"
        self.config_dir.mkdir()
        for path, text in _SYSTEM_FILES.items():
            (self.disk.root / path).parent.mkdir(parents=True, exist_ok=True)
            (self.disk.root / path).write_text(text)
        #: By dotted key: the settings that the seed has drawn.
        self.settings: dict[str, Any] = {}
        self.arguments = [f"-config-dir={self.config_dir}"]
        self.agent = Unit(self, "agent", partial(agent_main, self.arguments), report, restarts_always=False)
        self.server = Unit(self, "server", partial(main_server, self.arguments), report, restarts_always=True)
        self.units = [self.server, self.agent] if self.is_server else [self.agent]
        #: Each runs in a thread of one process, from every boot on.
        self.applications: list[Callable[[], object]] = []
        #: The last time at which an event touched it, or at which it could not reach a healthy majority.
        self.troubled_at = 0.0
        self.excused_until = 0.0
        #: The last time at which it could exchange packets with another host, in either direction.
        self.reachable_at = 0.0
        #: When it has last lost its data directory.
        self.replaced_at = -math.inf
        self._written_back_at = 0.0
        #: For each power loss: the times between which unsynced writes may have been lost.
        self._lost_periods: list[tuple[float, float]] = []
        #: When the latest fault of its wall clock ends.
        self.clock_wrong_until = -math.inf
        self._write_back()

    def configure(self, settings: dict[str, Any]) -> None:
        own = {"node_name": self.name, "datacenter": self.site, "data_dir": str(self.disk.data)}
        own |= {"bind_addr": self.address, "client_addr": f"127.0.0.1 {self.address}", "server": self.is_server}
        (self.config_dir / "base.json").write_text(json.dumps(nested(own | settings)))

    def add_setting(self, key: str, value: object) -> bool:
        """Add a setting to the configuration files. Return False, and add nothing, if the product refuses it."""
        path = self.config_dir / "drawn.json"
        path.write_text(json.dumps(nested(self.settings | {key: value})))
        try:
            config.load(self.arguments)
        except config.ConfigErrors:
            path.write_text(json.dumps(nested(self.settings)))
            return False
        self.settings[key] = value
        return True

    def boot(self) -> None:
        if self.is_on and self.processes:
            return
        self.is_on = True
        self.booted_at = kernel.now - kernel.rng.uniform(5, 20)
        (self.disk.root / _BOOT_ID).write_text(f"{uuid.uuid4()}\n")
        applications = Process(self, f"{self.name}/applications")
        applications.cleanups.append(partial(sockets.close_all, applications))
        for application in self.applications:
            applications.start_thread(application)
        self.start_units()

    def start_units(self) -> None:
        if not self.is_server:
            self.agent.start()
        elif not self.server.is_masked:
            self.server.start()
            self._start_agent_after_server(self.booted_at)

    def mask(self) -> None:
        for unit in self.units:
            unit.is_masked = True

    def unmask(self) -> None:
        for unit in self.units:
            unit.is_masked = False
        self.start_units()

    def run(self, *arguments: str) -> tuple[int, str]:
        """Run `rostra` with these arguments. Return its exit status and its output."""
        if not self.is_on:
            return 255, "the host is off"
        process = spawn(self, arguments[0], partial(cli_main, list(arguments)))
        process.output = io.StringIO()
        has_ended = threading.Event()
        statuses = []
        process.on_exit = lambda status: (statuses.append(status), has_ended.set())
        has_ended.wait()
        output = process.output.getvalue()
        self._trace(f"rostra {' '.join(arguments[:2])} at {self} exits with status {statuses[0]}: {output[:1500]}")
        return statuses[0], output

    def replace(self, rng: random.Random) -> None:
        """Switch the host off, and empty its data directory."""
        if self.is_on:
            self.lose_power(rng)
        self.disk.empty()
        self.replaced_at = kernel.now

    def lose_power(self, rng: random.Random) -> None:
        self.is_on = False
        self._lost_periods.append((min(self._written_back_at, kernel.now - WRITEBACK_S), kernel.now))
        for process in list(self.processes):
            process.end(-signal.SIGKILL)
        self.disk.lose_power(rng)

    def may_have_lost(self, written_at: float) -> bool:
        """Return whether a power loss may have undone a write that was never synced."""
        return any(start < written_at < end for start, end in self._lost_periods)

    def _start_agent_after_server(self, booted_at: float) -> None:
        if booted_at != self.booted_at:
            return
        if self.server.is_ready or (self.server.process is None and (self.disk.data / "server-unit").exists()):
            self.agent.start()
        else:
            kernel.after(0.1, self._start_agent_after_server, booted_at)

    def _write_back(self) -> None:
        if not self.disk.hangs:
            self.disk.write_back()
            self._written_back_at = kernel.now
        kernel.after(WRITEBACK_S, self._write_back)
