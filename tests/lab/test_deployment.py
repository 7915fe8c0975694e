"""The unit of docs/guides/deployments.md, with real systemd, gunicorn and ACLs: restarts under load fail no call."""

import json
import re
import shutil
import textwrap
from collections import Counter

import pytest

from tests.lab.checkout import checkout_layer, start_cluster, write_files
from tests.programs.applications.servers import PREFIX, needs_servers
from tests.support.lab.builds import built
from tests.support.processes import REPO, eventually

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(900), needs_servers]

MANAGEMENT = "0e3b4f6a-6d0c-4b4e-8f57-0d5a3c1f9b21"
ROUNDS = 3
#: It cannot start without its upstream, and calls that upstream at the end of each POST.
APPLICATION = """
import socket, time, urllib.request

def call_upstream():
    urllib.request.urlopen("http://127.0.0.1:9191/").read()

def application(environ, start_response):
    if environ["REQUEST_METHOD"] == "POST":
        time.sleep(float(environ["wsgi.input"].read()))
        call_upstream()
    start_response("200 OK", [])
    return [socket.gethostname().encode()]

call_upstream()
"""
CALLER = """
import sys, urllib.request

while True:
    try:
        result = urllib.request.urlopen("http://127.0.0.1:9000/", sys.argv[1].encode()).read().decode()
    except Exception as error:
        result = repr((error, dict(getattr(error, "headers", {}))))
    with open("/opt/calls.log", "a") as log:
        print(result, file=log)
"""
OTHER_SERVICES = """
services { name = "api" port = 8000 connect { sidecar_service {} } }
services {
  name = "front"
  connect { sidecar_service { proxy { upstreams = [{ destination_name = "web", local_bind_port = 9000 }] } } }
}
"""


def from_guide(language):
    guide = (REPO / "docs/guides/deployments.md").read_text()
    return textwrap.dedent(re.search(rf"```{language}\n(.*?) *```", guide, re.DOTALL)[1])


def test_documented_unit_restarts_without_failed_calls(lab):
    layer = checkout_layer(lab, built("wheelhouse", "ENVOY=1"))
    shutil.copytree(next(PREFIX.glob("python/lib/*/site-packages/gunicorn")), layer / "opt/packages/gunicorn")
    files = {
        "etc/systemd/system/web.service": from_guide("ini"),
        "etc/web/service.hcl": from_guide("hcl"),
        "opt/web/bin/gunicorn": '#!/bin/sh\nPYTHONPATH=/opt/packages exec python3 -m gunicorn "$@"',
        "opt/web/app.py": APPLICATION,
        "opt/caller.py": CALLER,
        "opt/services.hcl": OTHER_SERVICES,
        "opt/defaults.hcl": 'Kind = "proxy-defaults"\nName = "global"\nConfig { protocol = "http" }',
    }
    write_files(layer, files)
    tokens = {"initial_management": MANAGEMENT, "agent": MANAGEMENT}
    acl = {"enabled": True, "default_policy": "deny", "tokens": tokens}
    server, *hosts = start_cluster(lab, layer, ["s1"], ["a", "b"], acl=acl)

    def manage(command):
        return server.said("env", f"CONSUL_HTTP_TOKEN={MANAGEMENT}", "rostra", *command.split())

    def calls():
        return Counter((server.directory / "root/opt/calls.log").read_text().splitlines())

    manage("config write /opt/defaults.hcl")
    manage("intention create front web")
    manage("intention create web api")
    token = json.loads(manage("acl token create -service-identity=web -format=json"))["SecretID"]
    for host in hosts:  # they start before their upstream exists
        host.said("sh", "-ec", f"useradd --system web; echo {token} > /etc/web/token; systemctl start --no-block web")
    server.said("systemd-run", "python3", "-m", "http.server", "--bind=127.0.0.1", "--directory=/srv", "8000")
    manage("services register /opt/services.hcl")
    for host in hosts:
        eventually("it is started", lambda h=host: not h.call("systemctl", "is-active", "web").returncode, 60, 1)
    manage("mesh wait front")
    for duration in ("0.05", "0.05", "3", "3"):
        server.said("systemd-run", "python3", "/opt/caller.py", duration)
    eventually("both serve", lambda: {"a", "b"} <= calls().keys(), 30, 0.5)

    for host in hosts * ROUNDS:
        host.said("sh", "-ec", from_guide("sh"))

    before = calls()
    eventually("both serve again", lambda: {"a", "b"} <= (calls() - before).keys(), 30, 0.5)
    print(calls())
    assert calls().keys() == {"a", "b"}
    for host in hosts:
        assert "Traceback" not in host.said("journalctl", "--unit=web")
