"""Run a five-host cluster with ACLs in network namespaces, and inspect every frame on every interface.

    unshare --mount --net --pid --fork --kill-child --mount-proc python -m tests.e2e.security.packet_capture DIRECTORY

Prints a JSON object: {frames, bytes, clear: [plaintext that was seen], ports: {host: [port]}, talkative: [port that
sent data to an unauthenticated client]}. `test_packet_capture.py` runs it.
"""

import contextlib
import json
import os
import re
import select
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.support.isolation import enter, inside, prepare_namespace
from tests.support.network import Network
from tests.support.processes import ROSTRA, eventually

HOSTS = {"s1": "server", "s2": "server", "s3": "server", "c1": "client", "c2": "client"}
EVERY_PROTOCOL = 0x0003  # ETH_P_ALL
FRAME_BYTES_MAX = 1 << 16
VALUE = "marker-of-a-value"
NOTE = "marker-of-a-check"
META = "marker-of-a-service"


class Capture:
    """A packet capture that searches every frame for the plaintext in `wanted` until it is stopped."""

    def __init__(self, network: Network) -> None:
        self.wanted: set[bytes] = set()
        self.frames = self.bytes = 0
        self._kept: list[bytes] = []
        self._sockets = [_listener(None)] + [_listener(network.fd(host)) for host in HOSTS]
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        while not self._stop.is_set():
            for ready in select.select(self._sockets, (), (), 0.1)[0]:
                with contextlib.suppress(BlockingIOError):
                    while frame := ready.recv(FRAME_BYTES_MAX):
                        self.frames = self.frames + 1
                        self.bytes = self.bytes + len(frame)
                        self._kept.append(frame)

    def stop(self) -> list[str]:
        """Stop capturing and return what was found in plaintext."""
        self._stop.set()
        self._thread.join()
        everything = b"\0".join(self._kept)
        return sorted(word.decode() for word in self.wanted if word in everything)


def _listener(namespace: int | None) -> socket.socket:
    """For all interfaces of that host, or of the switch."""
    made: list[socket.socket] = []

    def make() -> None:
        if namespace is not None:
            enter(namespace)
        line = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(EVERY_PROTOCOL))
        line.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUFFORCE if hasattr(socket, "SO_RCVBUFFORCE") else 33, 64 << 20)
        line.setblocking(False)
        made.append(line)

    thread = threading.Thread(target=make)
    thread.start()
    thread.join()
    return made[0]


class Host:
    def __init__(self, name: str, address: str, root: Path) -> None:
        self.name = name
        self.address = address
        self.root = root / name
        (self.root / "config").mkdir(parents=True)
        self.socket = f"{self.root}/http.sock"
        settings = f'ports {{ dns = -1 }}\naddresses {{ http = "unix://{self.socket}" }}\n'
        (self.root / "config" / "ports.hcl").write_text(settings)
        self.agent: subprocess.Popen[bytes] | None = None

    def rostra(self, *words: str, token: str = "", stdin: str = "") -> str:
        env = {**os.environ, "CONSUL_HTTP_ADDR": f"unix://{self.socket}", "CONSUL_HTTP_TOKEN": token}
        argv = [*inside(self.name), *ROSTRA, *words]
        done = subprocess.run(argv, env=env, input=stdin, text=True, capture_output=True, timeout=60, check=False)
        assert done.returncode == 0, f"rostra {words[0]} at {self.name}: {done.stderr}"
        return done.stdout

    def init(self, *words: str, stdin: str = "") -> str:
        places = (f"-config-dir={self.root}/config", f"-data-dir={self.root}/data")
        return self.rostra("init", f"-node={self.name}", f"-bind={self.address}", *places, *words, stdin=stdin)

    def start(self) -> None:
        argv = [*inside(self.name), *ROSTRA, "agent", f"-config-dir={self.root}/config"]
        with open(self.root / "log", "wb") as log:
            self.agent = subprocess.Popen(argv, stdout=log, stderr=log)

    def listening(self) -> list[int]:
        """TCP ports that others can reach."""
        argv = [*inside(self.name), "ss", "-Hltn"]
        lines = subprocess.run(argv, text=True, capture_output=True, timeout=20, check=True).stdout.splitlines()
        found = [line.split()[3].rpartition(":") for line in lines]
        return sorted({int(port) for host, _, port in found if not host.startswith(("127.", "[::1"))})


def _ports_that_answer_unauthenticated(network: Network, hosts: dict[str, Host]) -> Iterator[str]:
    """Return the ports that send an unauthenticated client more than a TLS alert."""
    for host in hosts.values():
        for port in host.listening():
            for said in (b"GET /v1/agent/self HTTP/1.1\r\nHost: x\r\n\r\n", b"\0\0\0\x02\x81\xa1"):
                line = network.socket_of("c2" if host.name != "c2" else "c1")
                heard = b""
                line.settimeout(10)
                with line, contextlib.suppress(OSError):
                    line.connect((host.address, port))
                    line.sendall(said)
                    line.shutdown(socket.SHUT_WR)
                    while more := line.recv(4096):
                        heard += more
                if heard[:1] not in (b"", b"\x15"):
                    yield f"{host.name}:{port}"


def run(root: Path) -> dict[str, Any]:
    prepare_namespace()
    network = Network(HOSTS)
    hosts = {name: Host(name, network.addresses[name], root) for name in HOSTS}
    capture = Capture(network)
    try:
        first = hosts["s1"]
        management, invitation = re.findall(r"^    (\S+)$", first.init(), re.MULTILINE)[:2]
        first.start()
        eventually("the first server has a leader", lambda: first.rostra("members", token=management), 40)
        invitations = {"c1": invitation}
        for name, role in list(HOSTS.items())[1:]:
            if name not in invitations:
                flags = ("-role=server",) if role == "server" else ()
                invitations[name] = first.rostra("join-token", "create", *flags, token=management).strip()
            hosts[name].init("-join=-", stdin=invitations[name])
            hosts[name].start()
        everybody = re.compile("|".join(HOSTS))

        def are_members() -> bool:
            rows = [line for line in first.rostra("members", token=management).splitlines() if " alive " in line]
            return len(rows) == len(HOSTS) and all(everybody.match(row) for row in rows)

        eventually("all are members", are_members, 60)
        eventually(
            "their agents answer", lambda: all(h.rostra("members", token=management) for h in hosts.values()), 40
        )
        file = root / "web.json"
        file.write_text(json.dumps({"service": {"name": "web", "meta": {"m": META}, "check": {"ttl": "1h"}}}))
        hosts["c1"].rostra("services", "register", str(file), token=management)
        hosts["c1"].rostra("kv", "put", "a", VALUE, token=management)
        hosts["c1"].rostra("maint", "-enable", f"-reason={NOTE}", token=management)
        eventually("a read at another host", lambda: hosts["c2"].rostra("kv", "get", "a", token=management), 20)

        def is_known() -> bool:
            explained = hosts["c2"].rostra("catalog", "services", token=management)
            return "web" in explained

        eventually("the service is known", is_known, 20)
        own = [json.loads((host.root / "data" / "acl-tokens.json").read_text()) for host in hosts.values()]
        secrets = {value for tokens in own for value in tokens.values() if isinstance(value, str) and len(value) > 30}
        capture.wanted = {text.encode() for text in (management, *invitations.values(), VALUE, NOTE, META, *secrets)}
        assert secrets
        talkative = sorted(_ports_that_answer_unauthenticated(network, hosts))
        ports = {name: host.listening() for name, host in hosts.items()}
        clear = capture.stop()
        return {
            "frames": capture.frames,
            "bytes": capture.bytes,
            "clear": clear,
            "ports": ports,
            "talkative": talkative,
        }
    finally:
        capture.stop()
        for host in hosts.values():
            if host.agent is not None:
                host.agent.terminate()
        for host in hosts.values():
            if host.agent is not None:
                host.agent.wait(20)


if __name__ == "__main__":
    print(json.dumps(run(Path(sys.argv[1]))))
