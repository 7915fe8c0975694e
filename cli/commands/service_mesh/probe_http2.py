"""A minimal HTTP/2 client, for the test requests of `rostra mesh check`."""

import socket
import time
from http.client import HTTPException


class NotHttp2(HTTPException):
    """The server's reply is not valid HTTP/2. The message says why."""


def exchange(connection: socket.socket, headers: dict[str, str], body: bytes, within_s: float) -> dict[str, str]:
    """Return the response's headers, and for gRPC its trailers too. Raises OSError or HTTPException."""
    from h2 import events
    from h2.connection import H2Connection
    from h2.exceptions import H2Error

    deadline = time.monotonic() + within_s
    client = H2Connection()
    client.initiate_connection()
    client.send_headers(1, list(headers.items()), end_stream=not body)
    if body:
        client.send_data(1, body, end_stream=True)
    found: dict[str, str] = {}
    while (left_s := deadline - time.monotonic()) > 0:
        connection.settimeout(left_s)
        connection.sendall(client.data_to_send())
        try:
            received = client.receive_data(_receive(connection))
        except H2Error as error:
            raise NotHttp2(f"it is not valid HTTP/2 ({type(error).__name__})") from None
        for event in received:
            if isinstance(event, events.ResponseReceived | events.TrailersReceived):
                found |= {name.decode("latin-1"): value.decode("latin-1") for name, value in event.headers}
                if "grpc-status" in found or not found.get("content-type", "").startswith("application/grpc"):
                    return found
            elif isinstance(event, events.DataReceived):
                client.acknowledge_received_data(event.flow_controlled_length, 1)
            elif isinstance(event, events.StreamEnded):
                return found
            elif isinstance(event, events.StreamReset):
                raise HTTPException("the stream was reset")
    raise TimeoutError("timed out")


def _receive(connection: socket.socket) -> bytes:
    data = connection.recv(65536)
    if not data:
        raise HTTPException("the connection was closed without a response")
    if data.startswith(b"HTTP/1."):
        raise NotHttp2("it is HTTP/1, but the service's protocol needs HTTP/2")
    return data
