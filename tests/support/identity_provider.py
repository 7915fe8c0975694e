"""An OpenID provider on loopback, with real keys, whose endpoints a test can make strict, slow or broken."""

import base64
import http.server
import json
import threading
import time
from contextlib import contextmanager
from urllib.parse import parse_qsl, unquote_plus

import jwt
from cryptography.hazmat.primitives.asymmetric import ec

CLIENT_ID = "rostra:ui"
CLIENT_SECRET = "s3cr+t %2F:é"


class Provider:
    def __init__(self):
        self.url = ""
        self.keys = {}
        self.add_key("1")
        #: (path, headers) of each request.
        self.requests = []
        #: By path: (status, body) to send instead of the normal response.
        self.responses = {}
        #: The client authentication that it requires.
        self.authentication = "client_secret_basic"
        #: More members of the discovery document.
        self.discovery = {}
        self.userinfo = {"sub": "ann", "groups": ["ops"]}
        self.token_delay_s = 0.0

    def add_key(self, key_id):
        self.keys[key_id] = ec.generate_private_key(ec.SECP256R1())

    def signed(self, key_id="1", **claims):
        claims = {"sub": "ann", "exp": time.time() + 60, **claims}
        return jwt.encode(claims, self.keys[key_id], "ES256", {"kid": key_id})

    def count(self, path):
        return sum(requested == path for requested, _ in self.requests)

    def respond(self, path, headers, form):
        self.requests.append((path, headers))
        if path in self.responses:
            return self.responses[path]
        if path.endswith("/.well-known/openid-configuration"):
            endpoints = {f"{name}_endpoint": f"{self.url}/{name}" for name in ("authorization", "token", "userinfo")}
            issuer = self.url + path.removesuffix("/.well-known/openid-configuration")
            return 200, {"issuer": issuer, "jwks_uri": f"{self.url}/jwks", **endpoints, **self.discovery}
        if path == "/token":
            return self._token(headers, form)
        if path == "/userinfo":
            return (200, self.userinfo) if headers["Authorization"] == "Bearer access" else (401, b"")
        as_jwk = jwt.algorithms.ECAlgorithm.to_jwk
        return 200, {"keys": [{**as_jwk(key.public_key(), True), "kid": name} for name, key in self.keys.items()]}

    def _token(self, headers, form):
        """The authorization code is the nonce that the ID token gets."""
        time.sleep(self.token_delay_s)
        if basic := headers["Authorization"]:
            method = "both" if "client_secret" in form else "client_secret_basic"
            client = [*map(unquote_plus, base64.b64decode(basic.removeprefix("Basic ")).decode().split(":"))]
        else:
            method = "client_secret_post" if "client_secret" in form else "none"
            client = [form.get("client_id"), form.get("client_secret", CLIENT_SECRET)]
        if (method, client) != (self.authentication, [CLIENT_ID, CLIENT_SECRET]):
            return 401, {"error": "invalid_client", "error_description": f"not with {client[-1]}"}
        return 200, {"access_token": "access", "id_token": self.signed(iss=self.url, aud=CLIENT_ID, nonce=form["code"])}


@contextmanager
def running_provider():
    provider = Provider()

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            form = dict(parse_qsl(self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()))
            status, body = provider.respond(self.path, self.headers, form)
            body = body if isinstance(body, bytes) else json.dumps(body).encode()
            self.send_response(status)
            self.send_header("Location", "/jwks")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        do_POST = do_GET

        def log_message(self, *args):
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket.listen(128)  # Envoy fetches for all listeners at once, which overflows the default backlog of 5
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        provider.url = f"http://127.0.0.1:{server.server_port}"
        try:
            yield provider
        finally:
            server.shutdown()
