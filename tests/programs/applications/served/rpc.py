"""A server and a client of grpcio. Usage: rpc.py serve|call HOST:PORT

The client prints what it saw as JSON. It has its own process, because grpcio's threads stay in one network namespace.
"""

import hashlib
import json
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue

import grpc

TIMEOUT_S = 60
METADATA = [("tag", "a"), ("tag", "b"), ("empty", ""), ("trace_id", "1"), ("blob-bin", bytes(range(256)))]


def serve(address):
    cancelled = threading.Semaphore(0)

    def echo(messages, context):
        context.set_trailing_metadata(METADATA)
        for message in messages:
            if message.startswith(b"fail "):
                context.abort(grpc.StatusCode[message[5:].decode()], "100% défaut")
            elif message == b"describe":
                context.send_initial_metadata(METADATA)
                message = json.dumps(fields("request header", context.invocation_metadata())).encode()
            elif message == b"has deadline?":
                message = str(context.time_remaining() < 2 * TIMEOUT_S).encode()
            elif message == b"await cancellation":
                context.add_callback(cancelled.release)
            elif message == b"was cancelled?":
                message = str(cancelled.acquire(timeout=TIMEOUT_S)).encode()
            yield message

    handler = grpc.method_handlers_generic_handler("shop.Shop", {"Echo": grpc.stream_stream_rpc_method_handler(echo)})
    server = grpc.server(ThreadPoolExecutor(8), [handler])
    server.add_insecure_port(address)
    server.start()
    server.wait_for_termination()


def fields(prefix, metadata):
    return {f"{prefix} {name}": [str(value) for key, value in metadata if key == name] for name, _ in metadata}


def outcome(stream):
    received = []
    try:
        received.extend(hashlib.sha256(message).hexdigest()[:8] for message in stream)
    except grpc.RpcError:
        pass
    # In a response without messages, the trailers include the headers that a proxy adds.
    trailers = [(name, value) for name, value in stream.trailing_metadata() if name in dict(METADATA)]
    return [stream.code().name, stream.details(), received, fields("trailer", trailers)]


def call(address):
    channel = grpc.insecure_channel(address, [("grpc.default_authority", "shop.example.com")])

    def send(*messages, method="Echo", **options):
        return channel.stream_stream(f"/shop.Shop/{method}")(iter(messages), TIMEOUT_S, **options)

    described = send(b"describe", metadata=METADATA)
    seen = json.loads(next(described)) | fields("response header", described.initial_metadata())
    seen["no messages"] = outcome(send())
    seen["100 messages"] = outcome(send(*[bytes(size) for size in range(100)]))
    seen["3 MB message"] = outcome(send(bytes(3_000_000)))
    seen["compression"] = outcome(send(bytes(10_000), compression=grpc.Compression.Gzip))
    seen["110 metadata keys"] = outcome(send(b"", metadata=[(f"k{n}", "v") for n in range(110)]))
    seen["unknown method"] = outcome(send(method="Missing"))
    seen["error after a message"] = outcome(send(b"", b"fail DATA_LOSS"))
    for code in ("NOT_FOUND", "UNAVAILABLE", "RESOURCE_EXHAUSTED"):
        seen[code] = outcome(send(f"fail {code}".encode()))
    seen["deadline"] = outcome(send(b"has deadline?"))
    messages = SimpleQueue()
    messages.put(b"await cancellation")
    held = channel.stream_stream("/shop.Shop/Echo")(iter(messages.get, None), TIMEOUT_S)
    next(held)
    held.cancel()
    seen["cancellation"] = outcome(send(b"was cancelled?"))
    channel.close()
    print(json.dumps(seen))


if __name__ == "__main__":
    {"serve": serve, "call": call}[sys.argv[1]](sys.argv[2])
