"""An application for gunicorn that registers itself, and deregisters on SIGTERM. It is also gunicorn's config file."""

import json
import os
import time
from urllib.request import Request, urlopen

SERVICE = os.environ["SERVICE"]
ID = json.loads(SERVICE)["ID"]


def tell_agent(path, body=""):
    urlopen(Request(f"{os.environ['AGENT']}/v1/agent/service/{path}", body.encode(), method="PUT")).close()


def when_ready(server):
    stop = server.handle_term

    def deregister_and_stop():
        tell_agent(f"deregister/{ID}")
        stop()

    server.handle_term = deregister_and_stop
    tell_agent("register", SERVICE)


def wsgi(environ, start_response):
    if "slow" in environ["PATH_INFO"]:
        time.sleep(2)
    if "upstream" in environ["PATH_INFO"]:
        with urlopen(os.environ["UPSTREAM"], b"") as response:
            response.read()
    start_response("200 OK", [("x-app", ID), ("Content-Length", "0")])
    return []
