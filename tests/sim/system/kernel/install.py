"""Replaces the operating system when it is imported, and then imports the whole product on top of it.

The order matters, because the product keeps references to clocks and creates locks while it is imported.
"""

# These modules of Python register real locks with the interpreter, so they come first.
import concurrent.futures.thread  # noqa: F401
import datetime
import errno
import faulthandler
import gc
import importlib
import logging  # noqa: F401
import math
import os
import resource
import signal
import ssl
import subprocess
import sys
import time
from pathlib import Path

from tests.sim.system.kernel import disks, entropy, event_loop, module_state, sockets, threads
from tests.sim.system.kernel.scheduler import kernel, sleep

WATCHDOG_S = 30
#: OpenSSL's X509_V_FLAG_NO_CHECK_TIME. It would compare certificates with the real clock.
_NO_CHECK_TIME = 0x200000
#: Ends the real process.
exit_process = os._exit
_PACKAGES = ("acl", "agent", "cli", "dns", "mesh", "runtime", "server", "wire")


class _AnyDateTime(type):
    def __instancecheck__(cls, instance: object) -> bool:
        return isinstance(instance, cls.__base__)


class _DateTime(datetime.datetime, metaclass=_AnyDateTime):
    """Replaces `datetime.datetime`, whose methods cannot be changed."""

    __slots__ = ()

    @classmethod
    def now(cls, tz: datetime.tzinfo | None = None) -> datetime.datetime:
        return cls.fromtimestamp(kernel.wall_s, tz)


def _replace_clocks() -> None:
    time.monotonic = time.perf_counter = lambda: kernel.monotonic_s
    time.clock_gettime = lambda _: kernel.monotonic_s
    time.monotonic_ns = time.perf_counter_ns = time.clock_gettime_ns = lambda *_: int(kernel.monotonic_s * 1e9)
    time.time = lambda: kernel.wall_s
    time.time_ns = lambda: int(kernel.wall_s * 1e9)
    time.thread_time = lambda: 0.0
    time.sleep = sleep
    datetime.datetime = _DateTime
    wrap_bio = ssl.SSLContext.wrap_bio

    def wrap_without_time(context: ssl.SSLContext, *arguments: object, **options: object) -> ssl.SSLObject:
        context.verify_flags |= _NO_CHECK_TIME
        return wrap_bio(context, *arguments, **options)

    ssl.SSLContext.wrap_bio = wrap_without_time


def _replace_processes() -> None:
    def refuse(*_: object, **__: object) -> None:
        sockets.fail(errno.ENOEXEC)

    def exit_later(timeout_s: float = math.inf, *_: object, **__: object) -> None:
        process = kernel.process
        delay_s = timeout_s / process.machine.clock_rate
        process.exits_at = kernel.now + delay_s
        if delay_s < math.inf:
            kernel.after(delay_s, process.exit_if_due)

    faulthandler.dump_traceback_later = faulthandler.cancel_dump_traceback_later = exit_later
    subprocess.Popen.__init__ = os.execve = os.posix_spawnp = os.kill = os.killpg = refuse
    subprocess.Popen.__del__ = lambda _: None
    os.getpid = lambda: kernel.process.pid
    os._exit = lambda status: kernel.process.end(status)
    os.environ.update(NOTIFY_SOCKET="@systemd", WATCHDOG_USEC=str(WATCHDOG_S * 1_000_000))
    # A collection would run one process's finalizers in another, and its timing would depend on the real memory.
    gc.disable()
    gc.collect = gc.enable = gc.freeze = gc.unfreeze = gc.set_threshold = lambda *_: 0
    sys.getallocatedblocks = lambda: 100_000
    resource.getrusage = lambda _: resource.struct_rusage((0,) * 16)


def _import_product() -> None:
    """Import every module now. One that a simulated process imported would be shared with its state."""
    for package in _PACKAGES:
        root = Path(importlib.import_module(f"rostra.{package}").__file__).parent
        for path in sorted(root.rglob("*.py")):
            if path.stem not in ("__init__", "__main__"):
                importlib.import_module(".".join(("rostra", package, *path.relative_to(root).with_suffix("").parts)))


signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the real process removes the runs' directories
_replace_clocks()
_replace_processes()
for _part in (threads, sockets, event_loop, disks, entropy):
    _part.install()
_import_product()
module_state.find()
entropy.hash_product_objects_by_serial()
