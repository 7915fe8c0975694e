"""Send a test request to a gRPC authorization server."""

#: An encoded CheckRequest whose `attributes.request.http` has the method GET and the path "/".
_GET_ROOT = b"\x0a\x0c\x22\x0a\x12\x08\x12\x03GET\x22\x01/"


async def check(host: str, port: int, timeout_s: float) -> None:
    """Return once the server has allowed or denied the request. Raises OSError."""
    from google.protobuf.empty_pb2 import Empty
    from grpclib.client import Channel, UnaryUnaryMethod
    from grpclib.exceptions import GRPCError, ProtocolError, StreamTerminatedError

    async with Channel(host, port) as channel:
        method = UnaryUnaryMethod(channel, "/envoy.service.auth.v3.Authorization/Check", Empty, Empty)
        try:
            await method(Empty.FromString(_GET_ROOT), timeout=timeout_s)  # protobuf keeps unknown fields
        except GRPCError as error:
            raise OSError(f"the gRPC status is {error.status.name}") from error
        except (ProtocolError, StreamTerminatedError) as error:
            raise OSError("it closes the connection, or does not speak gRPC") from error
