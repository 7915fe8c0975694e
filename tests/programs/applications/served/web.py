"""One application for gunicorn (`wsgi`) and uvicorn (`asgi`). `web.cjs` is the same for Node.js.

/reply/NAME  the response NAME of replies.json, without reading the request's body
/events      an event stream that lasts until the client leaves
/order/ID    logs the ID, then responds like any other path
/git/...     the repositories in the directory `git`, through git's CGI program (gunicorn only)
other paths  describe the request in JSON
"""

import hashlib
import json
import os
import select
import subprocess
from pathlib import Path

REPLIES = json.loads(Path("replies.json").read_text())
EVENTS = [("Content-Type", "text/event-stream"), ("X-Accel-Buffering", "no")]
TICK = b"data: tick\n\n"


def describe(body, **request):
    if request["target"].startswith("/order/"):
        os.write(1, f"received {request['target']}\n".encode())
    text = json.dumps(request | {"body": hashlib.sha256(body).hexdigest()})
    headers = [("Content-Type", "application/x-request"), ("Content-Length", str(len(text)))]
    return {"status": 200, "reason": "OK", "headers": headers, "body": text, "repeat": 1}


def git(environ, start_response):
    variables = {name: value for name, value in environ.items() if name.isupper()}
    variables |= {"PATH": os.environ["PATH"], "GIT_PROJECT_ROOT": os.getcwd(), "GIT_HTTP_EXPORT_ALL": "1"}
    body = environ["wsgi.input"].read()
    done = subprocess.run(["git", "http-backend"], input=body, env=variables, stdout=subprocess.PIPE, check=False)
    head, _, body = done.stdout.partition(b"\r\n\r\n")
    headers = dict(line.split(": ", 1) for line in head.decode().splitlines())
    start_response(headers.pop("Status", "200 OK"), list(headers.items()))
    yield body


def wsgi(environ, start_response):
    target = environ["RAW_URI"]
    if target.startswith("/git/"):
        yield from git(environ, start_response)
        return
    if target == "/events":
        start_response("200 OK", EVENTS)
        has_left = False
        while not has_left:
            yield TICK
            has_left, _, _ = select.select([environ["gunicorn.socket"]], [], [], 0.1)
        return
    names = [name for name in environ if name.startswith(("HTTP_", "CONTENT_"))]
    reply = REPLIES.get(target) or describe(
        environ["wsgi.input"].read(),
        method=environ["REQUEST_METHOD"],
        target=target,
        version=environ["SERVER_PROTOCOL"].removeprefix("HTTP/"),
        headers=[(name.removeprefix("HTTP_").replace("_", "-").lower(), environ[name]) for name in names],
    )
    start_response(f"{reply['status']} {reply['reason']}", [tuple(header) for header in reply["headers"]])
    if reply["body"] and environ["REQUEST_METHOD"] != "HEAD":
        yield reply["body"].encode("latin-1") * reply["repeat"]


async def echo_messages(scope, receive, send):
    await receive()
    await send({"type": "websocket.accept", "subprotocol": scope["subprotocols"][-1]})
    while (message := await receive())["type"] == "websocket.receive":
        is_last = message.get("text") == "bye"
        await send({"type": "websocket.close", "code": 4001} if is_last else message | {"type": "websocket.send"})


async def respond(scope, receive, send):
    async def start(status, headers):
        encoded = [(name.encode(), value.encode("latin-1")) for name, value in headers]
        await send({"type": "http.response.start", "status": status, "headers": encoded})

    async def read():
        messages = [await receive()]
        while messages[-1].get("more_body"):
            messages.append(await receive())
        return b"".join(message.get("body", b"") for message in messages)

    target = b"?".join(filter(None, (scope["raw_path"], scope["query_string"]))).decode("latin-1")
    if target == "/events":
        await start(200, EVENTS)
        await send({"type": "http.response.body", "body": TICK, "more_body": True})
        while (await receive())["type"] != "http.disconnect":
            pass
        return
    reply = REPLIES.get(target) or describe(
        await read(),
        method=scope["method"],
        target=target,
        version=scope["http_version"],
        headers=[(name.decode(), value.decode("latin-1")) for name, value in scope["headers"]],
    )
    await start(reply["status"], reply["headers"])
    await send({"type": "http.response.body", "body": reply["body"].encode("latin-1") * reply["repeat"]})


async def asgi(scope, receive, send):
    if scope["type"] == "websocket":
        await echo_messages(scope, receive, send)
    elif scope["type"] == "http":
        await respond(scope, receive, send)
