"""Hold a WebSocket conversation, and print what the client saw as JSON. Usage: websocket_client.py HOST PORT"""

import json
import os
import socket
import sys

from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

connection = socket.create_connection((sys.argv[1], int(sys.argv[2])))
with connect("ws://shop.example.com/", sock=connection, subprotocols=["v1", "v2"], open_timeout=60) as client:
    seen = {"subprotocol": client.subprotocol, "extensions": client.response.headers["Sec-WebSocket-Extensions"]}
    for name, message in {"text": "grüße", "empty": "", "binary": os.urandom(100_000)}.items():
        client.send(message)
        seen[name] = client.recv(60) == message
    client.send(["frag", "ments"])
    seen["fragments"] = client.recv(60)
    seen["pong"] = client.ping().wait(60)
    client.send("bye")
    try:
        client.recv(60)
    except ConnectionClosed as error:
        seen["close"] = str(error)
print(json.dumps(seen))
