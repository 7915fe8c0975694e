"""The application of docs/get-started/tutorial.md: two versions of an API, each of which responds with its name."""

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

ADDRESS = "127.0.7.22"
VERSIONS = {9001: "v1", 9002: "v2"}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = f"api {VERSIONS[self.connection.getsockname()[1]]}\n".encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        """Keep the terminal free of the health checks' requests."""


if __name__ == "__main__":
    for port in VERSIONS:
        threading.Thread(target=ThreadingHTTPServer((ADDRESS, port), Handler).serve_forever).start()
