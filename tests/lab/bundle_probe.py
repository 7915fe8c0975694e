"""Run by a bundle's Python, alone in a network namespace: start that bundle's agent, and print results as JSON.

bundle_probe.py agent   a key that was written and read, and the architecture
bundle_probe.py https   the status of two HTTPS checks, with a CA that the host trusts and with another
"""

import json
import os
import platform
import shutil
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path
from urllib.request import Request, urlopen

ROSTRA = Path(sys.executable).with_name("rostra")
PATIENCE_S = 300


def api(path: str, body: bytes | None = None) -> bytes:
    with urlopen(Request(f"http://127.0.0.1:8500/v1/{path}", body, method="PUT" if body else "GET")) as response:
        return response.read()


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while time.monotonic() < deadline:
        with suppress(OSError):
            if condition():
                return
        time.sleep(0.2)
    sys.exit(f"no result within {PATIENCE_S} s")


def serve_https(domain: str) -> int:
    """Serve with a certificate of a new CA, and return the port."""
    for words in (["ca", "create"], ["cert", "create", "-server"]):
        subprocess.run([ROSTRA, "tls", *words, f"-domain={domain}"], stdout=sys.stderr, check=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(f"dc1-server-{domain}-0.pem", f"dc1-server-{domain}-0-key.pem")
    server = HTTPServer(("127.0.0.1", 0), SimpleHTTPRequestHandler)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server.server_port


def check_statuses(ports: dict[str, int]) -> dict[str, list[str]]:
    for name, port in ports.items():
        check = {"Name": name, "HTTP": f"https://127.0.0.1:{port}/", "Interval": "1s", "Timeout": "60s"}
        api("agent/check/register", json.dumps(check).encode())
    wait_until(lambda: all(check["Output"] for check in json.loads(api("agent/checks")).values()))
    return {name: [check["Status"], check["Output"]] for name, check in json.loads(api("agent/checks")).items()}


def main(what: str) -> None:
    ports = {}
    if what == "https":
        assert not {"SSL_CERT_FILE", "SSL_CERT_DIR"} & os.environ.keys()
        ports = {domain: serve_https(domain) for domain in ("trusted", "other")}
        shutil.copy("trusted-agent-ca.pem", "/usr/local/share/ca-certificates/trusted.crt")
        subprocess.run(["update-ca-certificates"], stdout=sys.stderr, check=True)
    with subprocess.Popen([ROSTRA, "agent", "-dev", "-node=probe"], stdout=sys.stderr) as agent:
        try:
            wait_until(lambda: api("kv/probe", b"written"))
            found = {"key": api("kv/probe?raw").decode(), "machine": platform.machine()}
            print(json.dumps(check_statuses(ports) if ports else found))
        finally:
            agent.terminate()


if __name__ == "__main__":
    main(sys.argv[1])
