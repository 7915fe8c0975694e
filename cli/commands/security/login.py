"""`rostra login`: obtains an ACL token with a JWT, or with an OIDC login in the browser."""

import json
import time

from rostra.cli.api import ApiError, is_port, path
from rostra.cli.command import Call, Command, Flag, unsupported
from rostra.cli.errors import Failed, failing, failing_on_os_error
from rostra.cli.output import note
from rostra.runtime.clients.client_settings import read_token_file

#: How long the browser may take.
BROWSER_S = 300.0


def _login(call: Call) -> None:
    if not call["method"]:
        raise Failed("Missing required '-method' flag")
    if not call["token-sink-file"]:
        raise Failed("Missing required '-token-sink-file' flag")
    is_oidc = call["type"] == "oidc"
    if not is_oidc and not call["bearer-token-file"]:
        raise Failed("Missing required '-bearer-token-file' flag")
    with failing("Error logging in"):
        try:
            secret = _with_browser(call) if is_oidc else _with_file(call)
        except ApiError as e:  # the usual hint asks for another ACL token, which a login does not use
            raise ApiError(e.code, e.text, _hint(e.text, is_oidc)) from None
        from rostra.cli.streams import output_file

        sink = call["token-sink-file"]
        with failing_on_os_error(f"cannot write {sink}"), output_file(sink) as file:
            file.write(secret.encode())


def _hint(error: str, is_oidc: bool) -> str:
    if "binding rule" not in error:
        return "check -method, and log in again"
    return "to log in as another user, add -oidc-fresh-login" if is_oidc else "see 'rostra acl binding-rule list'"


def _with_file(call: Call) -> str:
    bearer = read_token_file(call["bearer-token-file"])
    if not bearer:
        raise Failed(f"No bearer token found in {call['bearer-token-file']}")
    body = {"AuthMethod": call["method"], "BearerToken": bearer, "Meta": call["meta"]}
    return str(json.loads(call.client.put(path("acl", "login"), body, method="POST").body)["SecretID"])


def _with_browser(call: Call) -> str:
    """Log in with OIDC: serve the callback on this host until the identity provider redirects the browser to it."""
    import secrets
    from http.server import BaseHTTPRequestHandler, HTTPServer
    from urllib.parse import parse_qs, urlsplit

    found: dict[str, str] = {}
    state = ""

    class Page(BaseHTTPRequestHandler):
        timeout = 5.0  # browsers open connections that they may never use

        def do_GET(self) -> None:
            at = urlsplit(self.path)
            said = {name: values[0] for name, values in parse_qs(at.query).items()}
            is_it = at.path == "/oidc/callback" and said.get("state") == state  # any page can send a browser here
            if is_it:
                found.update(said)
            self.send_response(200 if is_it else 404)
            self.send_header("Content-Type", "text/plain")
            self.end_headers()
            self.wfile.write(b"You may close this page, and go back to your terminal.\n" if is_it else b"")

        def log_message(self, format: str, *args: object) -> None:
            pass

    host, _, port = call["oidc-callback-listen-addr"].rpartition(":")
    if not host or not is_port(port):
        raise Failed("-oidc-callback-listen-addr must have the form HOST:PORT")
    with HTTPServer((host, int(port)), Page) as server:
        nonce = secrets.token_urlsafe(24)
        redirect = f"http://{host}:{server.server_port}/oidc/callback"
        body = {"AuthMethod": call["method"], "RedirectURI": redirect, "ClientNonce": nonce, "Meta": call["meta"]}
        url = json.loads(call.client.put(path("acl", "oidc", "auth-url"), body, method="POST").body)["AuthURL"]
        state = parse_qs(urlsplit(url).query)["state"][0]
        if call["oidc-fresh-login"]:
            url += "&prompt=login"  # OpenID Connect Core 1.0, 3.1.2.1
        note("Log in with your browser:", "", f"    {url}", "")
        if not call["oidc-skip-browser"]:
            import webbrowser

            webbrowser.open(url)
        until = time.monotonic() + BROWSER_S
        while not found:
            server.timeout = until - time.monotonic()
            if server.timeout <= 0:
                raise Failed(f"the browser login was not completed within {BROWSER_S:.0f} s")
            server.handle_request()
    if "code" not in found:
        raise Failed(f"the identity provider says: {found.get('error_description') or found.get('error') or 'nothing'}")
    body = {"AuthMethod": call["method"], "State": found.get("state", ""), "Code": found["code"], "ClientNonce": nonce}
    return str(json.loads(call.client.put(path("acl", "oidc", "callback"), body, method="POST").body)["SecretID"])


_NO_AWS = "there is no aws-iam auth method; use a jwt method and -bearer-token-file"

COMMANDS = {
    "": Command(
        "login -method NAME -token-sink-file FILE [options]",
        "Log in with an auth method to get an ACL token",
        _login,
        (
            Flag("method", "Name of the auth method. Required."),
            Flag(
                "type", "Type of the auth method. oidc logs in with a browser.", default="", values=("", "jwt", "oidc")
            ),
            Flag("bearer-token-file", "File that holds the JWT to log in with. Required unless -type=oidc."),
            Flag("token-sink-file", "File to write the new token's SecretID to, readable only by you. Required."),
            Flag("meta", "Metadata to add to the token's description.", "pairs"),
            Flag(
                "oidc-callback-listen-addr",
                "Local address that the browser is redirected to after the login.",
                default="localhost:8550",
            ),
            Flag("oidc-fresh-login", "Make the provider ask for credentials, even if you are logged in.", "switch"),
            Flag("oidc-skip-browser", "Print the login URL without opening a browser.", "switch"),
            *unsupported("aws-auto-bearer-token aws-include-entity", _NO_AWS, "switch"),
            *unsupported("aws-access-key-id aws-secret-access-key aws-session-token aws-region", _NO_AWS),
            *unsupported("aws-iam-endpoint aws-sts-endpoint aws-server-id-header-value", _NO_AWS),
        ),
        http_flags="server",
        text="Use the token with -token-file=FILE or CONSUL_HTTP_TOKEN_FILE. 'rostra logout' deletes it.",
        example="rostra login -method=ci -bearer-token-file=job.jwt -token-sink-file=token\n"
        "rostra login -method=sso -type=oidc -token-sink-file=token",
    )
}
