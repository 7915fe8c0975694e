"""An application that knows only Consul, through py-consul at its defaults. Usage: NAME, with CONSUL_HTTP_TOKEN.

It loads its settings from keys, registers under a new ID, and keeps calling its peer. It prints each round's outcome.
"""

import sys
import threading
import time
import uuid
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from urllib.request import urlopen

import consul


def call_peers(client, settings):
    _, instances = client.health.service(settings["peer"], passing=True)
    peer = f"{instances[0]['Node']['Address']}:{instances[0]['Service']['Port']}"
    for address in (peer, *settings.get("upstreams", "").split()):
        with urlopen(f"http://{address}/hostname", timeout=30) as response:
            response.read()


def main(name):
    client = consul.Consul()
    _, keys = client.kv.get(f"config/{name}/", recurse=True)
    settings = {one["Key"].rpartition("/")[2]: one["Value"].decode() for one in keys}
    port = int(settings["port"])
    server = ThreadingHTTPServer(("", port), partial(SimpleHTTPRequestHandler, directory="/etc"))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    instance = f"{name}-{uuid.uuid4()}"
    assert client.agent.service.register(name, instance, port=port, check=consul.Check.ttl("15s"))
    while True:
        try:
            assert client.agent.check.ttl_pass(f"service:{instance}")
            call_peers(client, settings)
        except Exception as error:
            print(time.strftime("%X"), repr(error), flush=True)
        else:
            print("ok", flush=True)
        time.sleep(0.1)  # the pace of the traffic


if __name__ == "__main__":
    main(sys.argv[1])
