"""Runs an agent as `systemctl restart` does, with systemd's store of descriptors: `restarting_unit.py FILE COMMAND...`.

SIGUSR2 restarts the agent. FILE is JSON with additions to its environment, and is read at each start.
Each time that the agent becomes ready, a line `unit: ready` is printed.
"""

import fcntl
import json
import os
import signal
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

READY = "unit: ready"


def start(argv: list[str], environment: dict[str, str], store: dict[str, int]) -> int:
    return os.fork() or execute(argv, environment, store)


def execute(argv: list[str], environment: dict[str, str], store: dict[str, int]) -> NoReturn:
    for number, fd in enumerate([fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, 100) for fd in store.values()], 3):
        os.dup2(fd, number)
    passed = {"LISTEN_PID": str(os.getpid()), "LISTEN_FDS": str(len(store)), "LISTEN_FDNAMES": ":".join(store)}
    os.execve(argv[0], argv, os.environ | environment | passed)


def receive(notify: socket.socket, store: dict[str, int]) -> None:
    """Handle messages until there is a pause."""
    with suppress(TimeoutError):
        while True:
            message, fds, _, _ = socket.recv_fds(notify, 4096, 1)
            fields = dict(line.split("=", 1) for line in message.decode().splitlines())
            if fds:
                os.set_inheritable(fds[0], False)
                store[fields["FDNAME"]] = fds[0]
            elif "FDSTOREREMOVE" in fields and fields["FDNAME"] in store:
                os.close(store.pop(fields["FDNAME"]))
            elif "READY" in fields:
                print(READY, flush=True)


def main(file: str, *argv: str) -> None:
    store: dict[str, int] = {}
    received: list[int] = []
    pid = 0

    def forward(number: int, _: object) -> None:
        received.append(number)
        os.kill(pid, number)

    signal.signal(signal.SIGUSR2, forward)
    signal.signal(signal.SIGTERM, forward)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify:
        notify.bind(f"{file}.notify")
        notify.settimeout(0.05)
        variables = {"NOTIFY_SOCKET": notify.getsockname(), "WATCHDOG_USEC": "30000000"}
        while not pid or received == [signal.SIGUSR2]:
            received.clear()
            pid = start(list(argv), variables | json.loads(Path(file).read_text()), store)
            while not os.waitpid(pid, os.WNOHANG)[0]:
                receive(notify, store)
            receive(notify, store)


if __name__ == "__main__":
    main(*sys.argv[1:])
