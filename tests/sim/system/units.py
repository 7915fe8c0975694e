"""systemd, as the shipped units use it: readiness, restarts, the watchdog and the store of descriptors."""

import math
import re
import shutil
import signal
from collections.abc import Callable
from pathlib import Path

from tests.sim.system.kernel import module_state, sockets
from tests.sim.system.kernel.event_loop import send_signal
from tests.sim.system.kernel.install import WATCHDOG_S
from tests.sim.system.kernel.scheduler import Machine, Process, kernel, sleep

RESTART_S = 2.0
STOP_TIMEOUT_S = 30.0
_AGENT_UNIT = Path(__file__).parents[3] / "deploy/ansible/roles/rostra/templates/rostra.service.j2"
#: The agent's `ExecStopPost=` closes stored sockets if no agent has been ready for this time.
STORE_LIMIT_S = int(re.search(r"left_us=\$\(\((\d+)", _AGENT_UNIT.read_text())[1]) / 1e6
#: The time that Python takes to import the product.
IMPORT_S = (0.2, 0.8)
EXIT_DAMAGED = 78


def spawn(machine: Machine, name: str, main: Callable[[], int], passed: dict | None = None) -> Process:
    """Start a program of the product. `passed` has the sockets that it gets from systemd, by name."""
    process = Process(machine, f"{machine.name}/{name}")
    fds = {label: sockets.open_descriptor(endpoint, process) for label, endpoint in (passed or {}).items()}
    process.module_state = module_state.fresh(PASSED_FDS=fds, IS_AWAITED=bool(fds))
    process.cleanups.append(lambda: sockets.close_all(process))
    proc = machine.disk.root / "proc" / str(process.pid)
    proc.mkdir()
    (proc / "cmdline").write_text(f"rostra\0{name}\0")
    (proc / "maps").touch()
    (proc / "limits").write_text("Max open files 65536 65536 files\n")
    process.cleanups.append(lambda: shutil.rmtree(proc))

    def run() -> None:
        sleep(kernel.rng.uniform(*IMPORT_S))
        status = 1
        try:
            status = main()
        except SystemExit as e:
            status = int(e.code or 0)
        except Exception:
            kernel.after(0, process.end, status)
            raise
        process.end(status)

    process.start_thread(run)
    return process


class Unit:
    """One service. `report(unit, text)` is told of each exit and each timeout."""

    def __init__(
        self,
        machine: Machine,
        name: str,
        main: Callable[[], int],
        report: Callable[[Unit, str], None],
        *,
        restarts_always: bool,
    ) -> None:
        self.machine = machine
        self.name = name
        self.process: Process | None = None
        self.is_ready = False
        #: A masked unit does not start.
        self.is_masked = False
        #: The faults of its starts. Each is called before the program runs, and may wait or raise SystemExit.
        self.obstacles: list[Callable[[], None]] = []
        self._main = main
        self._report = report
        self._restarts_always = restarts_always
        self._restart_s: float | None = None  # set while an operator restarts it
        self._stored: dict[str, sockets.Endpoint] = {}
        self._watchdog_s = float(WATCHDOG_S)
        self._watchdog_at = math.inf
        #: When it has left systemd's state "active", or None while it is in that state.
        self._inactive_since: float | None = 0.0

    def __repr__(self) -> str:
        return f"{self.machine}/{self.name}"

    @property
    def is_working(self) -> bool:
        return self.is_ready and not self.process.freezes

    @property
    def is_active(self) -> bool:
        """Return whether it is ready, and no stop has begun."""
        return self._inactive_since is None

    def start(self) -> None:
        if self.process is not None or not self.machine.is_on or self.is_masked:
            return
        self.process = spawn(self.machine, self.name, self._run, self._stored)
        self.process.on_exit = self._on_exit
        self.process.on_notify = self._on_notify
        self._watchdog_s = float(WATCHDOG_S)
        self._watchdog_at = math.inf
        self._check_watchdog(self.process)

    def start_after_exit(self, pause_s: float) -> None:
        """Start the unit again after its next exit, as an operator who has asked it to leave does."""
        self._restart_s = pause_s

    def signal(self, number: int) -> None:
        if self.process is not None:
            send_signal(self.process, number)

    def restart(self, number: int, pause_s: float = 0.0) -> None:
        """Stop the unit with this signal, and start it again after the pause."""
        if (process := self.process) is not None:
            self._restart_s = pause_s
            self._deactivate()
            kernel.after(STOP_TIMEOUT_S, process.end, -signal.SIGKILL)
            self.signal(number)
            process.resume()

    def _run(self) -> int:
        for obstacle in list(self.obstacles):
            obstacle()
        return self._main()

    def _on_exit(self, status: int) -> None:
        restart_s = self._restart_s
        self.process = None
        self.is_ready = False
        self._restart_s = None
        self._deactivate()
        if restart_s is None and status != EXIT_DAMAGED and (status or self._restarts_always):
            restart_s = RESTART_S
        if restart_s is None or restart_s > RESTART_S or not self.machine.is_on or self.is_masked:
            self._empty_store()
        self._report(self, f"exits with status {status}")
        if self.machine.is_on and restart_s is not None:
            kernel.after(restart_s, self.start)
            left_s = max(0.0, self._inactive_since + STORE_LIMIT_S - kernel.now)
            kernel.after(left_s, self._limit_store, self._inactive_since)

    def _deactivate(self) -> None:
        self._watchdog_at = math.inf
        if self._inactive_since is None:
            self._inactive_since = kernel.now

    def _on_notify(self, message: str, passed: list[sockets.Endpoint]) -> None:
        fields = dict(line.split("=", 1) for line in message.splitlines())
        if "READY" in fields:
            self.is_ready = True
            self._inactive_since = None
        if "STOPPING" in fields:
            self.is_ready = False
            self._deactivate()
        if "WATCHDOG_USEC" in fields:
            self._watchdog_s = int(fields["WATCHDOG_USEC"]) / 1e6
        if fields.keys() & {"READY", "WATCHDOG", "WATCHDOG_USEC"}:
            self._watchdog_at = kernel.now + self._watchdog_s if self.is_active else math.inf
        if "FDNAME" in fields and (previous := self._stored.pop(fields["FDNAME"], None)):
            previous.release()
        if "FDSTORE" in fields:
            self._stored[fields["FDNAME"]] = passed[0]
            passed[0].references += 1

    def _check_watchdog(self, process: Process) -> None:
        if not process.is_alive:
            return
        if kernel.now >= self._watchdog_at:
            self._report(self, "is ended by its watchdog")
            process.end(-signal.SIGABRT)
        else:
            kernel.after(min(2.0, self._watchdog_at - kernel.now), self._check_watchdog, process)

    def _limit_store(self, inactive_since: float) -> None:
        if self._stored and self._inactive_since == inactive_since:
            self._empty_store()
            if self.process is not None:
                self.process.end(-signal.SIGKILL)

    def _empty_store(self) -> None:
        while self._stored:
            self._stored.popitem()[1].release()
