"""`rostra connect proxies`: the process that runs this host's proxies in a systemd unit of their own."""

import asyncio
import signal
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path

from rostra.agent.config import Config, ConfigErrors, load
from rostra.agent.proxies.supervision.supervisor import FILE, LOCK, ProxyProcesses, Wanted, read_wanted
from rostra.agent.proxies.supervision.unit_conditions import publish_conditions
from rostra.runtime.concurrency.tasks import Tasks, describe_os_error
from rostra.runtime.network import event_loop
from rostra.runtime.observability import log as _log
from rostra.runtime.observability import log_queue
from rostra.runtime.observability.escape import escape
from rostra.runtime.process import core_dumps, signals, systemd
from rostra.runtime.storage import damaged_files
from rostra.runtime.storage.data_directory import DataDirectory
from rostra.wire.errors import BadRequest, RostraError

LOOK_EVERY_S = 0.25
#: Other code imports these at their first use. By then, an upgrade may have replaced or deleted this process's files.
_USED_LATER = ("aiohttp", "array", "concurrent.futures.thread", "ctypes", "structlog", "tempfile")


def main(argv: Sequence[str]) -> int:
    """Run `rostra connect proxies` with the agent's flags. Return 0 after SIGINT or SIGTERM, 1 if it cannot start."""
    log_queue.protect_streams()
    core_dumps.disable()
    for module in _USED_LATER:
        import_module(module)
    try:
        config = load(argv)
        _log.configure(config.log_level, as_json=config.log_json)
        if not config.data_dir:
            raise BadRequest("it needs the agent's -data-dir: there the agent says which proxies there are")
        with DataDirectory.lock(config.data_dir, LOCK):
            event_loop.run(_serve(config))
        return 0
    except (ConfigErrors, RostraError, OSError) as e:
        if isinstance(e, ConfigErrors):
            problems: list[object] = list(e.problems)
        elif isinstance(e, RostraError):
            problems = [e.message]
        else:
            problems = [describe_os_error(e)]
        for problem in problems:
            print(escape(f"rostra connect proxies: {problem}"), file=sys.stderr)
        return 1


async def _serve(config: Config) -> None:
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    processes = ProxyProcesses(_command())
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, stop.set)

    def renew() -> None:
        systemd.reloading()
        processes.command = _command()
        processes.renew()
        systemd.ready()

    signals.on(signal.SIGHUP, renew, loop)
    async with Tasks("agent.proxies") as tasks:
        tasks.supervise("follow the agent", partial(_follow, Path(config.data_dir) / FILE, processes.follow))
        tasks.supervise("publish conditions", partial(publish_conditions, Path(config.data_dir)))
        tasks.supervise("tell systemd", systemd.run_watchdog)
        systemd.ready(f"proxies of {config.node_name}")
        await stop.wait()
        systemd.stopping()
    await processes.stop()


def _command() -> tuple[str, ...]:
    """Return the command that starts a proxy of the Rostra version that is installed now.

    The systemd unit starts this program through a symlink, which an upgrade points at the new version. The interpreter
    is found through that symlink, because `sys.executable` still belongs to the old version.
    """
    beside = Path(sys.argv[0]).resolve().with_name("python")
    is_installed = (beside.parent.parent / "pyvenv.cfg").exists()
    return str(beside) if is_installed else sys.executable, "-P", "-m", "rostra.connect_proxy"


async def _follow(file: Path, use: Callable[[Wanted], None]) -> None:
    """Poll `file`, and pass its parsed content to `use` after each change.

    Polling with `stat` is cheaper than keeping a connection to the agent.
    """
    seen: tuple[int, int] | None = None
    while True:
        with suppress(FileNotFoundError):
            status = file.stat()
            if (now := (status.st_mtime_ns, status.st_ino)) != seen:
                if (wanted := damaged_files.read_expendable(file, read_wanted)) is not None:
                    use(wanted)
                seen = now
        await asyncio.sleep(LOOK_EVERY_S)
