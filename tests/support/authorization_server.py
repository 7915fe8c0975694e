"""A server for Envoy's external authorization, over HTTP or gRPC, whose verdict a test sets."""

import asyncio
import socket

from aiohttp import web
from google.protobuf.wrappers_pb2 import BytesValue, Int32Value
from grpclib.const import Cardinality, Handler, Status
from grpclib.exceptions import GRPCError
from grpclib.server import Server

from tests.support.isolation import background_loop
from tests.support.processes import free_port


class AuthorizationServer:
    """`verdict` is "allow", "deny", "hang" or "fail". `requests` has the path and the headers of each check."""

    host = "127.0.0.1"

    def __init__(self, protocol):
        self.protocol = protocol
        self.name = f"authz-{protocol}"
        self.port = free_port(self.host)
        self.verdict = "allow"
        self.requests = []
        self.attributes = b""  # of the last gRPC check, encoded
        listener = socket.create_server((self.host, self.port))  # the loop's thread may be in another namespace
        asyncio.run_coroutine_threadsafe(self._start(listener), background_loop()).result(60)

    def config(self, target=None, **more):
        """Return the extension's `Config` for this server."""
        target = target or {"URI": f"{self.host}:{self.port}", "Timeout": "300ms"}
        return {f"{self.protocol.capitalize()}Service": {"Target": target, **more}}

    def close(self):
        asyncio.run_coroutine_threadsafe(self._stop(), background_loop()).result(60)

    async def _start(self, listener):
        if self.protocol == "grpc":
            self._server = Server([self])
            await self._server.start(sock=listener)
        else:
            self._server = web.ServerRunner(
                web.Server(self._over_http, handler_cancellation=True), shutdown_timeout=0.1
            )
            await self._server.setup()
            await web.SockSite(self._server, listener).start()

    async def _stop(self):
        self.verdict = "fail"  # grpclib keeps its connections open
        if self.protocol == "grpc":
            self._server.close()
        else:
            await self._server.cleanup()

    async def _decide(self, path, headers):
        self.requests.append((path, headers))
        if self.verdict == "hang":
            await asyncio.Event().wait()
        return self.verdict

    async def _over_http(self, request):
        verdict = await self._decide(request.path, request.headers)
        return web.Response(status={"allow": 200, "deny": 401, "fail": 500}[verdict], headers={"x-user": "ada"})

    def __mapping__(self):
        # Only field 1 of a CheckResponse is needed, a status whose field 1 is its code. Two wrappers encode that.
        handler = Handler(self._over_grpc, Cardinality.UNARY_UNARY, BytesValue, BytesValue)
        return {"/envoy.service.auth.v3.Authorization/Check": handler}

    async def _over_grpc(self, stream):
        self.attributes = (await stream.recv_message()).value
        verdict = await self._decide("", stream.metadata)
        if verdict == "fail":
            raise GRPCError(Status.INTERNAL)
        code = Status.OK if verdict == "allow" else Status.PERMISSION_DENIED
        await stream.send_message(BytesValue(value=Int32Value(value=code.value).SerializeToString()))
