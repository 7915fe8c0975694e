"""Runs cloud lookups against stubs on loopback.

`tests/e2e/agent/test_cloud_discovery.py` starts it in a network namespace.

Its arguments are a directory and entries of `retry_join`, in which $URL and $DIR are replaced. It prints, as JSON, the
addresses or the failure of each. The stubs accept the credential `right-s3cret`, and quote any other in their errors.
"""

import asyncio
import json
import os
import socket
import ssl
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

from rostra.agent.cluster.membership.discovery import LookupFailed, look_up
from rostra.agent.config import load

RIGHT = "right-s3cret"
REGION = "eu-west-1"
#: The stub's metadata name these zones at the next lookups without a region, and then none.
ZONES = [f"{REGION}a", f"{REGION}-dub-2a", f"{REGION}-wl1-dub-wlz-1"]


class Stub(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def answer(self, body, status=200):
        data = (body if isinstance(body, str) else json.dumps(body)).encode()
        self.send_response(status)
        self.send_header("Content-Type", "text/xml" if isinstance(body, str) else "application/json")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def do_POST(self):
        form = dict(parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode()))
        if form.get("Action") == "DescribeInstances":
            return self.ec2(form)
        token = form.get("client_secret", RIGHT)
        return self.answer({"access_token": token, "token_type": "Bearer", "expires_in": 3600})

    def do_PUT(self):
        return self.answer("metadata-token")

    def ec2(self, form):
        if RIGHT not in (given := self.headers["Authorization"]):
            error = f"<Error><Code>AuthFailure</Code><Message>{given}</Message></Error>"
            return self.answer(f"<Response><Errors>{error}</Errors></Response>", 401)
        assert f"/{REGION}/ec2/" in given
        filters = {form[f"Filter.{n}.Name"]: form[f"Filter.{n}.Value.1"] for n in (1, 2)}
        assert filters == {"tag:role": "server", "instance-state-name": "running"}
        n, more = (2, "") if "NextToken" in form else (1, "<nextToken>2</nextToken>")
        public = "<ipAddress>192.0.2.2</ipAddress>" * (n == 2)
        instances = f"<instancesSet><item><privateIpAddress>10.0.0.{n}</privateIpAddress>{public}</item></instancesSet>"
        body = f"<reservationSet><item>{instances}</item></reservationSet>{more}"
        return self.answer(f"<DescribeInstancesResponse>{body}</DescribeInstancesResponse>")

    def gce(self, project, query):
        assert query["returnPartialSuccess"] == "true"
        if project != "unfiltered":
            assert query["filter"].startswith('(tags.items:"')
        elif "filter" in query:
            return self.answer({"error": {"message": "Invalid list filter expression."}}, 400)
        page = query.get("pageToken", "1")
        if (project, page) == ("failing", "2"):
            return self.answer({}, 503)
        tags = {"tags": {"items": ["server"]}, "labels": {"page": page}}
        server = {"networkInterfaces": [{"networkIP": f"10.0.{int(project == 'host')}.{page}"}]}
        other = {"networkInterfaces": [{"networkIP": "10.9.9.9"}]}
        zones = {
            "zones/eu-a": {"instances": [server | tags, other]},
            "zones/eu-b": {"warning": {"code": "UNREACHABLE"}},
            "zones/not-eu-a": {"instances": [other | tags]},
        }
        return self.answer({"items": zones} | ({"nextPageToken": "2"} if page == "1" else {}))

    def do_GET(self):
        url = urlsplit(self.path)
        own = f"https://{self.headers['Host']}"
        query = dict(parse_qsl(url.query))
        if url.path == "/computeMetadata/v1/project/project-id" and self.headers["Metadata-Flavor"] == "Google":
            return self.answer("host")
        if url.path == "/latest/meta-data/placement/availability-zone/":
            return self.answer(ZONES.pop()) if ZONES else self.answer("", 404)
        if url.path.endswith("openid-configuration"):
            endpoints = {"authorization_endpoint": f"{own}/t/authorize", "token_endpoint": f"{own}/t/token"}
            return self.answer({**endpoints, "issuer": f"{own}/t/v2.0"})
        if (given := self.headers["Authorization"]) != f"Bearer {RIGHT}" or "/projects/other/" in url.path:
            return self.answer({"error": {"code": "Forbidden", "message": given}}, 403)
        if url.path.endswith("/aggregated/instances"):
            return self.gce(url.path.split("/")[-3], query)
        interfaces = [
            {"tags": tags, "properties": {"ipConfigurations": [{"properties": {"privateIPAddress": address}}]}}
            for tags, address in (({"role": "server"}, "10.0.0.1"), (None, "10.0.0.2"))
        ]
        return self.answer({"value": interfaces[1:] if "/virtualMachineScaleSets/set/" in url.path else interfaces})


async def outcome(entry):
    try:
        return await look_up(*load(["-dev", f"-retry-join={entry}"]).join_sources)
    except LookupFailed as e:
        return str(e)


def main(directory, *entries):
    assert [name for _, name in socket.if_nameindex() if name.startswith(("e", "w"))] == [], "not in a namespace"
    cert = f"{directory}/cert.pem"
    key = f"{directory}/key.pem"
    names = ["-subj", "/CN=stub", "-addext", "subjectAltName=IP:127.0.0.1"]
    request = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-keyout", key, "-out", cert, *names]
    subprocess.run(request, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(cert, key)
    server = ThreadingHTTPServer(("127.0.0.1", 0), Stub)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    url = f"https://127.0.0.1:{server.server_port}"
    os.environ["SSL_CERT_FILE"] = cert
    os.environ |= {"AZURE_AUTHORITY_HOST": url, "HOME": directory}
    metadata = ThreadingHTTPServer(("127.0.0.1", 0), Stub)
    threading.Thread(target=metadata.serve_forever, daemon=True).start()
    os.environ |= dict.fromkeys(("GCE_METADATA_HOST", "GCE_METADATA_IP"), f"127.0.0.1:{metadata.server_port}")
    os.environ["AWS_EC2_METADATA_SERVICE_ENDPOINT"] = f"http://127.0.0.1:{metadata.server_port}"
    account = {"project_id": "shop", "client_email": "a@shop.example", "token_uri": f"{url}/token"}
    Path(directory, "gce.json").write_text(json.dumps({**account, "private_key": Path(key).read_text()}))
    filled = [entry.replace("$URL", url).replace("$DIR", directory) for entry in entries]
    print(json.dumps([asyncio.run(outcome(entry)) for entry in filled]))


if __name__ == "__main__":
    main(*sys.argv[1:])
