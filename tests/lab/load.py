"""Application load on one host during a cluster upgrade. It runs there, with the host's Python, until SIGTERM.

    python3 load.py WRITES_PER_S QUESTIONS_PER_S CALLS_PER_S NAME TOKEN_FILE RESULT

It writes keys and queries DNS for NAME at the host's agent, and calls a service through its proxy. The result is JSON:
{"acknowledged": {key: when}, "failed": {what: [reasons]}, "done": {what: count}, "took_s": seconds}.
"""

from __future__ import annotations

import http.client
import json
import os
import random
import signal
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

#: As resolvers do by default (resolv.conf(5)).
ATTEMPTS = 2
ATTEMPT_S = 5.0
#: They take turns, so that slow calls do not lower the rate.
CALLERS = 20

stop = threading.Event()
acknowledged: dict[str, float] = {}
failed: dict[str, list[str]] = {"write": [], "question": [], "call": []}
done = dict.fromkeys(failed, 0)


def every(period_s: float, what: str, do: Callable[[int], None], first_s: float = 0.0) -> None:
    due = time.monotonic() + first_s
    n = 0
    while not stop.wait(max(0.0, due - time.monotonic())):
        n += 1
        try:
            do(n)
            done[what] += 1
        except Exception as e:
            failed[what].append(f"{time.time():.3f} {e!r}")
        due = max(due + period_s, time.monotonic() - 1.0)


def writer(number: int, token: str) -> Callable[[int], None]:
    host = os.uname().nodename

    def write(n: int) -> None:
        key = f"load/{host}/{number}/{n}"
        api = http.client.HTTPConnection("127.0.0.1", 8500, timeout=10)
        try:
            api.request("PUT", f"/v1/kv/{key}", b"x", {"X-Consul-Token": token})
            answer = api.getresponse()
            said = answer.read()
        finally:
            api.close()
        if answer.status != 200:
            raise RuntimeError(f"{answer.status} {said[:100]!r}")
        acknowledged[key] = time.time()

    return write


def ask(name: str) -> None:
    question = b"".join(bytes([len(label)]) + label.encode() for label in name.split(".")) + b"\0\0\1\0\1"
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as line:
        line.connect(("127.0.0.1", 8600))
        line.settimeout(ATTEMPT_S)
        for attempt in range(ATTEMPTS):
            line.send(struct.pack(">6H", random.getrandbits(16), 0x0100, 1, 0, 0, 0) + question)
            try:
                reply = line.recv(512)
            except TimeoutError:
                if attempt + 1 == ATTEMPTS:
                    raise
                continue
            _, flags, _, answers, _, _ = struct.unpack(">6H", reply[:12])
            if flags & 15 or not answers:
                raise RuntimeError(f"code {flags & 15}, {answers} answers")
            return


def call(_: int) -> None:
    with socket.create_connection(("127.0.0.1", 9191), 10) as connection:
        connection.settimeout(10)
        connection.sendall(b"HEAD / HTTP/1.0\r\n\r\n")
        said = connection.recv(64)
        if not said.startswith(b"HTTP/1.0 200"):
            raise RuntimeError(f"it says {said!r}")


def main() -> None:
    writes, questions, calls = map(float, sys.argv[1:4])
    name = sys.argv[4]
    token = Path(sys.argv[5]).read_text().strip()
    result = Path(sys.argv[6])
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    work: list[tuple[float, str, Callable[[int], None], float]] = []
    work += [(4 / writes, "write", writer(i, token), i / writes) for i in range(4) if writes]
    work += [(1 / questions, "question", lambda _: ask(name), 0.0)] if questions else []
    work += [(CALLERS / calls, "call", call, i / calls) for i in range(CALLERS) if calls]
    threads = [threading.Thread(target=every, args=each) for each in work]
    began = time.monotonic()
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    took_s = time.monotonic() - began
    result.write_text(json.dumps({"acknowledged": acknowledged, "failed": failed, "done": done, "took_s": took_s}))


if __name__ == "__main__":
    main()
