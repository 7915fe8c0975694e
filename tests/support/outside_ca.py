"""A root that is not Rostra's: `openssl` does its work, by hand or behind the calls of Vault that servers make."""

from __future__ import annotations

import json
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

TOKEN = "hvs.of-the-test"
A_CA = "basicConstraints=critical,CA:true\nkeyUsage=critical,keyCertSign,cRLSign\n"


class OutsideCa:
    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self._directory, self._roots = directory, 0
        self.renewals = 0  # of the token, which Vault says to last two seconds
        self.is_sealed = False
        self.new_root()

    def new_root(self) -> None:
        self._roots += 1
        self._openssl(f"req -x509 -newkey rsa:2048 -nodes -keyout key -out root -subj /CN=corp-{self._roots} -days 900")
        self.root_pem, self.key_pem = ((self._directory / name).read_text() for name in ("root", "key"))

    def sign(self, pem: str, extensions: str = A_CA, days: int = 365) -> str:
        """A request, or another's certificate."""
        if not (request := "-req" if "REQUEST" in pem else ""):
            own = self._openssl("x509 -noout -ext subjectKeyIdentifier", pem).split()[-1]
            extensions = f"subjectKeyIdentifier={own}\nauthorityKeyIdentifier=keyid:always\n"
        (self._directory / "extensions").write_text(extensions)
        return self._openssl(f"x509 {request} -extfile extensions -CA root -CAkey key -days {days}", pem)

    def _openssl(self, words: str, given: str = "") -> str:
        argv = ["openssl", *words.split()]
        return subprocess.run(argv, input=given, cwd=self._directory, capture_output=True, text=True, check=True).stdout

    @contextmanager
    def as_vault(self) -> Iterator[str]:
        """Its address. The root is at `pki/`."""
        ca = self

        class Calls(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                if (self.path, self.headers["X-Vault-Token"]) == ("/v1/auth/token/lookup-self", TOKEN):
                    self._answer(200, '{"data": {"ttl": 1, "creation_ttl": 2, "renewable": true}}')
                else:
                    self._answer(*((200, ca.root_pem) if self.path == "/v1/pki/ca/pem" else (404, "")))

            def do_POST(self) -> None:
                asked = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                field = {"/v1/pki/root/sign-intermediate": "csr", "/v1/pki/root/sign-self-issued": "certificate"}
                if (self.path, self.headers["X-Vault-Token"]) == ("/v1/auth/token/renew-self", TOKEN):
                    ca.renewals += 1
                    self._answer(200, '{"auth": {"lease_duration": 2, "renewable": true}}')
                elif ca.is_sealed:
                    self._answer(503, '{"errors": ["Vault is sealed"]}')
                elif self.headers["X-Vault-Token"] != TOKEN or self.path not in field:
                    self._answer(403, '{"errors": ["permission denied"]}')
                else:
                    self._answer(200, json.dumps({"data": {"certificate": ca.sign(asked[field[self.path]]).strip()}}))

            def _answer(self, status: int, body: str) -> None:
                self.send_response(status)
                self.end_headers()
                self.wfile.write(body.encode())

            def log_message(self, format: str, *args: object) -> None:
                pass

        with HTTPServer(("127.0.0.1", 0), Calls) as server:
            threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
            try:
                yield f"http://127.0.0.1:{server.server_port}"
            finally:
                server.shutdown()
