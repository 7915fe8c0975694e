"""Linux namespaces for tests and benchmarks. `network.py` joins several with a bridge.

They keep programs such as Vault from contacting other hosts, and leave nothing behind however a run ends.
"""

import asyncio
import ctypes
import fcntl
import os
import shutil
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from functools import cache
from pathlib import Path

CLONE_NEWNET = 0x40000000
_CLONE_NEWUSER = 0x10000000
_SIOCSIFFLAGS = 0x8914
_IFF_UP = 1
_libc = ctypes.CDLL(None, use_errno=True)

#: The environment variable that marks a program that `enter_namespaces` has started.
INSIDE = "ROSTRA_TORTURE_INSIDE"
#: Prefixes of a command: with private network, mounts and processes, and with a network that has only loopback.
UNSHARE = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
ISOLATED = ["unshare", "--net", "--map-root-user", "sh", "-ec", 'ip link set lo up; exec "$@"', "sh"]


def is_isolated() -> bool:
    """Return whether this thread's network namespace has no route besides loopback."""
    return not Path("/proc/thread-self/net/route").read_text().splitlines()[1:]


def isolate() -> None:
    """Move this process into a new network namespace, if the kernel allows it. The process must have one thread."""
    user = os.geteuid()
    group = os.getegid()
    if _libc.unshare(CLONE_NEWNET | (_CLONE_NEWUSER if user else 0)):
        return
    if user:
        for name, text in (("setgroups", "deny"), ("uid_map", f"{user} {user} 1"), ("gid_map", f"{group} {group} 1")):
            Path("/proc/self", name).write_text(text)
    with socket.socket() as any_socket:
        fcntl.ioctl(any_socket, _SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", _IFF_UP))


def enter_namespaces(module: str) -> str:
    """Re-execute the program `module` in new namespaces, without returning. If that is impossible, return why."""
    unshare = UNSHARE if os.geteuid() == 0 else [*UNSHARE, "--user", "--map-root-user"]
    for tool in ("unshare", "ip", "nft", "mount"):
        if shutil.which(tool) is None:
            return f"no `{tool}`"
    tried = subprocess.run([*unshare, "ip", "link", "add", "br0", "type", "bridge"], capture_output=True, check=False)
    if tried.returncode:
        return f"no namespaces ({tried.stderr.decode().strip()})"
    sys.stdout.flush()
    argv = [*unshare, sys.executable, "-m", module, *sys.argv[1:]]
    return os.execvpe(argv[0], argv, {**os.environ, INSIDE: "1"})


def prepare_namespace() -> None:
    """Give `ip netns` a private /run, so that the run leaves nothing on the host."""
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "/run"], check=True)
    os.mkdir("/run/netns")


def require_namespaces(module: str) -> None:
    """Continue the program `module` in private namespaces, or exit with the reason why there are none."""
    if INSIDE not in os.environ:
        sys.exit(f"cannot run: {enter_namespaces(module)}")
    prepare_namespace()


@cache
def background_loop() -> asyncio.AbstractEventLoop:
    """Return the event loop of the tests' applications.

    Its thread keeps the network namespace of the first caller, so a thread calls this before it changes its namespace.
    """
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return loop


@contextmanager
def own_network() -> Iterator[None]:
    """Move this thread, and all that it starts, into a new network namespace. Raises OSError without root."""
    background_loop()
    with open("/proc/thread-self/ns/net", "rb") as original:
        if _libc.unshare(CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "cannot create a network namespace (needs root)")
        try:
            yield
        finally:
            enter(original.fileno())


def enter(namespace_fd: int) -> None:
    """Move the calling thread into a network namespace."""
    background_loop()
    if _libc.setns(namespace_fd, CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "setns")


def inside(namespace: str) -> list[str]:
    """Return the prefix of a command that runs in a named network namespace. "" is the caller's."""
    return ["ip", "netns", "exec", namespace] if namespace else []


def in_namespace[T](namespace: str, call: Callable[[], T]) -> T:
    """Run `call` in a named network namespace. "" is the caller's. Sockets and threads that it creates stay there."""
    if not namespace:
        return call()
    outcome: Future[T] = Future()

    def run() -> None:
        try:
            with open(f"/run/netns/{namespace}", "rb") as file:
                enter(file.fileno())
            outcome.set_result(call())
        except BaseException as error:
            outcome.set_exception(error)

    threading.Thread(target=run, daemon=True).start()  # not an executor's, which the exit of the process waits for
    return outcome.result()
