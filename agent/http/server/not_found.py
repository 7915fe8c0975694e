"""Responses for requests that match no handler: redirects, 405 and 404."""

import posixpath
from urllib.parse import quote

from rostra.agent.http.routing import TEXT_TYPE, Match, Response, text_response

PATH_CHARS_SHOWN = 200
#: As `html.escape`, whose module loads the names of all entities: 0.4 MB.
_IN_HTML = str.maketrans({"&": "&amp;", "<": "&lt;", ">": "&gt;", '"': "&quot;", "'": "&#x27;"})


def clean_path(path: str) -> str:
    clean = posixpath.normpath("/" + path.lstrip("/"))
    return clean + "/" if path.endswith("/") and clean != "/" else clean


def origin_form(target: str) -> str:
    """Reduce an absolute target (`http://host/path`) to `/path`. Any other becomes `/*`, which matches no route."""
    host, _, path = target.partition("://")[2].partition("/")
    return "/" + path if host else "/*"


def moved(method: str, path: str, target: str) -> Response:
    _, mark, query = target.partition("?")
    location = quote(path, safe="/:@!$&'()*+,;=~") + mark + query
    if method not in ("GET", "HEAD"):
        return Response(301, b"", {"Location": location})
    body = f'<a href="{location.translate(_IN_HTML)}">Moved Permanently</a>.\n\n'.encode()
    return Response(301, body, {"Content-Type": "text/html; charset=utf-8", "Location": location})


def other_method(method: str, match: Match) -> Response:
    if method == "OPTIONS":
        return Response(200, b"", {"Allow": match.allow})
    headers = {"Allow": match.allow, "Content-Type": TEXT_TYPE}
    return Response(405, f"method {method} not allowed".encode(), headers)


def no_endpoint(method: str, path: str) -> Response:
    if path == "/":
        return text_response("Consul Agent")  # as Consul where its UI is off
    if method in ("GET", "HEAD") and path.split("/")[1] == "ui":
        return text_response("the web UI is disabled on this agent: set ui_config.enabled, or use a server", status=404)
    shown = path[:PATH_CHARS_SHOWN] if path.isprintable() else ascii(path[:PATH_CHARS_SHOWN])[1:-1]
    return text_response(f"there is no endpoint {method} {shown}", status=404)
